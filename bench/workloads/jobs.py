"""Whole jobs as workloads of `bench/lockstep.py`, from the producer's first request to the worker's last.

The requests are those that Celery 5.6 and RQ 3.1 (`SimpleWorker`) send through redis-py 8.1 with default settings, for
one job at a time that adds two numbers. Ids and timestamps are made from the job's number, and payloads are filler of
the real length.
"""

import itertools
import json
import uuid
from collections.abc import Callable, Sequence

from bench.workloads.commands import NUMBER, OK, STRING, Exchange, Round, Workload, call, transaction

ZERO, ONE, NULL = rb":0\r\n", rb":1\r\n", rb"_\r\n"
START_S = 1_800_000_000


def _id(number: int, kind: int = 0) -> str:
    return str(uuid.UUID(int=number << 8 | kind))


def _json(job_id: str, fields: int, size_bytes: int) -> str:
    content = {"id": job_id, "body": ""} | {f"field{number}": None for number in range(fields)}
    return json.dumps(content | {"body": "b" * (size_bytes - len(json.dumps(content)))})


def _celery_job(number: int) -> list[Round]:
    producer, subscriber, consumer, channel, child = range(5)
    key, tag = f"celery-task-meta-{_id(number)}", _id(number, 1)
    message, result = _json(_id(number), 45, 937), _json(_id(number), 5, 170)
    queues = ["celery", *(f"celery\x06\x16{priority}" for priority in (3, 6, 9))]
    push = rb">3\r\n" + STRING * 2
    record = (
        call("ZADD", "unacked_index", START_S + number + 0.4375935, tag, reply=ONE),
        call("HSET", "unacked", tag, f'[{message}, "", "celery"]', reply=ONE),
    )
    acknowledge = call("ZREM", "unacked_index", tag, reply=ONE), call("HDEL", "unacked", tag, reply=ONE)
    store = call("SETEX", key, 86400, result, reply=OK), call("PUBLISH", key, result, reply=ONE)
    pop = call("BRPOP", *queues, 1, reply=b"", client=consumer)
    return [
        [pop, call("SUBSCRIBE", key, reply=push + ONE, client=subscriber)],
        [call("LPUSH", "celery", message, client=producer), Exchange(b"", rb"\*2\r\n" + STRING * 2, consumer)],
        [transaction(*record, client=channel)],
        [call("GET", key, reply=NULL, client=producer)],
        [transaction(*acknowledge, client=channel)],
        [call("GET", key, reply=NULL, client=child)],
        [transaction(*store, client=child), Exchange(b"", push + STRING, subscriber)],
        [call("UNSUBSCRIBE", key, reply=push + ZERO, client=subscriber)],
        [call("UNSUBSCRIBE", key, reply=push + ZERO, client=subscriber)],
    ]


def _flat(**fields: object) -> list[object]:
    return list(itertools.chain.from_iterable(fields.items()))


class _RqJob:
    """The requests for one job. Each waits for the reply to the last, so one connection sends them all."""

    NAME = "9" * 32
    WORKER, QUEUE = f"rq:worker:{NAME}", "rq:queue:default"

    def __init__(self, number: int) -> None:
        self._id, self._execution = _id(number), f"{number:032}"
        self._key, self._both_ids = f"rq:job:{self._id}", f"{self._id}:{self._execution}"
        self._now_s = START_S + number
        self._microseconds = itertools.count(100 * number)
        self._created = self._now()

    def rounds(self) -> list[Round]:
        """One round for each request."""
        return [[each] for each in (*self._enqueue(), *self._dequeue(), *self._start(), *self._finish())]

    def _now(self) -> str:
        return f"2027-01-15T08:00:00.{next(self._microseconds):06}Z"

    def _heartbeat(self, ttl_s: int = 480) -> list[Exchange]:
        return [
            call("HSET", self.WORKER, "last_heartbeat", self._now()),
            call("EXPIRE", self.WORKER, ttl_s, reply=ONE),
            call("EXPIRE", f"{self.WORKER}:executions", ttl_s),
        ]

    def _save(self, status: str, now: str = "", worker: str = "") -> list[Exchange]:
        fields = _flat(created_at=self._created, data="d" * 45, success_callback_name="", failure_callback_name="")
        fields += _flat(stopped_callback_name="", started_at=now, ended_at=now, last_heartbeat=now, worker_name=worker)
        fields += _flat(group_id="", origin="default", description="operator.add(1, 2)", enqueued_at=self._created)
        fields += _flat(timeout=180, status=status)
        return [call("HSET", self._key, "status", status), call("HSET", self._key, *fields)]

    def _enqueue(self) -> list[Exchange]:
        return [
            transaction(call("SADD", "rq:queues", self.QUEUE)),
            transaction(*self._save("queued"), call("RPUSH", self.QUEUE, self._id, reply=ONE)),
        ]

    def _dequeue(self) -> list[Exchange]:
        return [
            transaction(*self._heartbeat(), call("EXISTS", "rq:suspended", reply=ZERO)),
            call("HSET", self.WORKER, "state", "idle"),
            *self._heartbeat(),
            call("BLMOVE", self.QUEUE, f"{self.QUEUE}:intermediate", "LEFT", "RIGHT", 405, reply=STRING),
            call("HGETALL", self._key, reply=rb"%15\r\n" + STRING * 30),
            *self._heartbeat(),
        ]

    def _start(self) -> list[Exchange]:
        now, now_s = self._now(), self._now_s + 0.580058
        execution = _flat(id=self._execution, job_id=self._id, created_at=now_s, last_heartbeat=now_s)
        started = _flat(last_heartbeat=now, status="started", started_at=now, worker_name=self.NAME)
        return [
            transaction(
                call("HSET", f"rq:execution:{self._both_ids}", *execution, "worker_name", self.NAME),
                call("EXPIRE", f"rq:execution:{self._both_ids}", 240, reply=ONE),
                call("ZADD", f"rq:executions:{self._id}", self._now_s + 300, self._execution, reply=ONE),
                call("EXPIRE", f"rq:executions:{self._id}", 300, reply=ONE),
                call("ZADD", "rq:wip:default", self._now_s + 240, self._both_ids, reply=ONE),
                call("SADD", f"{self.WORKER}:executions", self._both_ids, reply=ONE),
                call("EXPIRE", f"{self.WORKER}:executions", 300, reply=ONE),
                call("HSET", self.WORKER, "state", "busy", reply=ZERO),
            ),
            transaction(
                *self._heartbeat(240),
                call("HSET", self._key, "last_heartbeat", self._now(), reply=ZERO),
                call("HSET", self._key, *started, reply=ZERO),
                call("PERSIST", self._key, reply=ZERO),
                call("LREM", f"{self.QUEUE}:intermediate", 1, self._id, reply=ONE),
            ),
        ]

    def _finish(self) -> list[Exchange]:
        result = _flat(type=1, worker_name=self.NAME, return_value="gAVLAy4=", execution_id=self._execution)
        result += _flat(execution_started_at=self._now_s + 0.580058, execution_ended_at=self._now_s + 0.581734)
        return [
            call("HSET", self._key, "last_heartbeat", self._now(), reply=ZERO),
            call("WATCH", f"{self._key}:dependents", reply=OK),
            call("SMEMBERS", f"{self._key}:dependents", reply=rb"~0\r\n"),
            transaction(
                call("HINCRBY", self.WORKER, "successful_job_count", 1, reply=NUMBER),
                call("HINCRBYFLOAT", self.WORKER, "total_working_time", 0.000156, reply=STRING),
                *self._save("finished", self._now(), self.NAME),
                call("XADD", f"rq:results:{self._id}", "MAXLEN", "~", 10, "*", *result, reply=STRING),
                call("EXPIRE", f"rq:results:{self._id}", 500, reply=ONE),
                call("ZADD", "rq:finished:default", self._now_s + 500, self._id, reply=ONE),
                call("EXPIRE", self._key, 500, reply=ONE),
                call("EXPIRE", f"{self._key}:dependents", 500, reply=ZERO),
                call("EXPIRE", f"rq:job::{self._id}:dependencies", 500, reply=ZERO),
                call("DEL", f"rq:execution:{self._both_ids}", reply=ONE),
                call("ZREM", "rq:wip:default", self._both_ids, reply=ONE),
                call("ZREM", f"rq:executions:{self._id}", self._execution, reply=ONE),
                call("SREM", f"{self.WORKER}:executions", self._both_ids, reply=ONE),
            ),
            call("HSET", self.WORKER, "state", "idle", reply=ZERO),
            *self._heartbeat(),
        ]


def _jobs(clients: int, job: Callable[[int], Sequence[Round]], repetitions: int) -> Workload:
    """Jobs on connections that begin with `HELLO 3`."""
    hello = [call("HELLO", 3, reply=rb"%\d+\r\n", client=client) for client in range(clients)]
    return Workload(clients, lambda number: job(number) if number else [hello], 1, repetitions)


JOBS = {"Celery job": _jobs(5, _celery_job, 8), "RQ job": _jobs(1, lambda number: _RqJob(number).rounds(), 4)}
