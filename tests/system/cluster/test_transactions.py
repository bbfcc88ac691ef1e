"""Random pipelines, transactions, TTLs and HTTP conditions on real processes.

The history must be linearizable across keys, in each connection's order, and a watch must replay it exactly.
"""

import itertools
import random
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any, NamedTuple

import pytest
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from retinue import Client
from retinue.client.blocking import call
from retinue.errors import RetinueError
from retinue.lab.histories.transactions import KeyEvent, Transaction, check_transactions
from retinue.node.writes.commands import LARGE_BYTES
from retinue.plumbing.settings import RESP_PORT_OFFSET
from tests.system.cluster.verification import status
from tests.waiting import wait_until


def now_ms():
    return time.time() * 1000


class Request(NamedTuple):
    """Commands that form one operation. `judge` derives its reads and writes from the last reply."""

    commands: list
    wanted: dict
    judge: Any


class Workload:
    def __init__(self, cluster, prefix):
        self.cluster, self.prefix = cluster, prefix
        self.keys = [f"{prefix}{name}" for name in "abcd"]
        self.port = int(cluster.url("leader").rsplit(":", 1)[1])
        self.history, self.expiries_ms = [], {}
        self.stopped = threading.Event()
        self._numbers = itertools.count()

    def value(self, rng):
        return f"v{next(self._numbers)}" + "." * LARGE_BYTES * (rng.random() < 0.01)

    def draw(self, rng):
        (one, two), value, other = rng.sample(self.keys, 2), self.value(rng), self.value(rng)
        put, both, ttl = {one: value}, {one: value, two: other}, []
        if rng.random() < 0.4:
            self.expiries_ms[value] = int(now_ms()) + rng.randint(1, 60)
            ttl = ["PXAT", self.expiries_ms[value]]
        set_, gone = ["SET", one, value, *ttl], {one: None, two: None}

        def deleted(replies):
            found = dict(zip(gone, replies[0], strict=True))
            return found, {key: None for key, old in found.items() if old is not None}

        return rng.choice([
            Request([set_], put, lambda _: ({}, put)),
            Request([set_], put, lambda _: ({}, put)),
            Request([["MSET", one, value, two, other]], both, lambda _: ({}, both)),
            Request([[*set_, "GET"]], put, lambda old: ({one: old}, put)),
            Request([[*set_, "NX", "GET"]], put, lambda old: ({one: old}, put if old is None else {})),
            Request([[*set_, "XX", "GET"]], put, lambda old: ({one: old}, {} if old is None else put)),
            Request([["GETDEL", one]], {one: None}, lambda old: ({one: old}, {} if old is None else {one: None})),
            Request([["MULTI"], ["GET", two], set_, ["EXEC"]], put, lambda replies: ({two: replies[0]}, put)),
            Request([["MULTI"], ["MGET", one, two], ["DEL", one, two], ["EXEC"]], gone, deleted),
            Request([["MGET", *self.keys]], {}, lambda found: (dict(zip(self.keys, found, strict=True)), {})),
        ])  # fmt: skip

    def exchange(self, connection, name, requests):
        """Send a pipeline, and record each of its operations. Returns the last reply."""
        invoked_ms, waiting = now_ms(), list(requests)
        try:
            connection.send_packed_command(connection.pack_commands([c for each in requests for c in each.commands]))
            while waiting:
                reply = [read_reply(connection) for _ in waiting[0].commands][-1]
                request = waiting.pop(0)
                if not isinstance(reply, Exception):
                    self.history.append(Transaction(name, invoked_ms, now_ms(), *request.judge(reply)))
                elif str(reply).startswith("UNKNOWN"):
                    self.history.append(Transaction(name, invoked_ms, None, {}, request.wanted))
        finally:
            self.history += [Transaction(name, invoked_ms, None, {}, request.wanted) for request in waiting]
        return reply

    def watch_and_write(self, connection, name, rng):
        (one, two), value = rng.sample(self.keys, 2), self.value(rng)
        old = self.exchange(connection, name, [Request([["WATCH", one], ["GET", one]], {}, lambda v: ({one: v}, {}))])
        put = {two: value}
        commands = [["MULTI"], ["SET", two, value], ["EXEC"]]
        self.exchange(connection, name, [Request(commands, put, lambda ok: ({one: old}, put) if ok else ({}, {}))])

    def is_serving(self):
        try:
            return self.cluster.request("leader", "GET", "/leader").status == 200
        except RetinueError:
            return False

    def run_redis_client(self, seed):
        rng, port = random.Random(seed), self.port - RESP_PORT_OFFSET
        while not self.stopped.is_set():
            connection = redis.Connection(
                port=port, host="127.0.0.1", decode_responses=True, retry=Retry(NoBackoff(), 0)
            )
            name = f"redis{next(self._numbers)}"
            try:
                connection.connect()
                # A node that is still taking over serves reads as a follower does.
                wait_until(self.is_serving, "the leader serves", 60)
                while not self.stopped.is_set():
                    if rng.random() < 0.15:
                        self.watch_and_write(connection, name, rng)
                    else:
                        self.exchange(connection, name, [self.draw(rng) for _ in range(rng.choice((1, 1, 2, 5)))])
            except redis.ConnectionError:
                self.stopped.wait(0.05)
            finally:
                connection.disconnect()

    def run_http_client(self, seed):
        rng = random.Random(seed)
        while not self.stopped.is_set():
            try:
                self.compare_and_set(rng.choice(self.keys), self.value(rng))
            except RetinueError:
                self.stopped.wait(0.05)

    def compare_and_set(self, key, value):
        invoked_ms, name = now_ms(), f"http{next(self._numbers)}"
        found = self.cluster.request("leader", "GET", f"/kv/{key}?read=strong", timeout_s=30)
        if found.status != 404:
            found.checked()
        reads = {key: found.json_object.get("value")}
        self.history.append(Transaction("http", invoked_ms, now_ms(), reads))
        headers = {"If-None-Match": "*"} if found.status == 404 else {"If-Match": f'"{found.json_object["version"]}"'}
        invoked_ms, outcome = now_ms(), 504
        try:
            outcome = call(self.cluster.url("leader"), "PUT", f"/kv/{key}", {"value": value}, headers).status
        finally:
            if outcome in (200, 504):
                is_known = outcome == 200
                self.history.append(
                    Transaction(
                        "http" if is_known else name, invoked_ms, now_ms() if is_known else None, reads, {key: value}
                    )
                )

    def wait_for_writes(self, count):
        def acknowledged():
            return sum(bool(each.writes) and each.completed_ms is not None for each in self.history[:])

        wanted = acknowledged() + count
        wait_until(lambda: acknowledged() >= wanted, f"{count} more writes", 100)

    def watched(self, since):
        """The events of a watch on a follower."""
        events = []
        with Client(self.cluster.url("leader")) as leader, Client(self.cluster.url("follower3")) as follower:
            leader.put(f"{self.prefix}end", "")
            for change in follower.watch(self.prefix, since=since):
                if change.key not in self.keys:
                    break
                events.append(KeyEvent(change.version, change.key, change.value))
        return events


def read_reply(connection):
    try:
        return connection.read_response()
    except (redis.ResponseError, redis.BusyLoadingError) as refused:
        return refused


def run_and_check(cluster, prefix, max_delay_ms, faults, writes):
    workload = Workload(cluster, prefix)
    since = status(cluster, "leader")["trusted"]
    with ThreadPoolExecutor(5) as pool:
        clients = [pool.submit(workload.run_redis_client, seed) for seed in range(4)]
        clients.append(pool.submit(workload.run_http_client, 0))
        try:
            for _ in range(faults):
                cluster.configure(max_delay_ms=max_delay_ms)
                cluster.pause("follower1")
                workload.wait_for_writes(writes // 4)
                cluster.kill("follower2")
                workload.wait_for_writes(writes // 4)
                cluster.kill("leader")
                cluster.heal_all()
            cluster.configure(max_delay_ms=max_delay_ms)
            workload.wait_for_writes(writes)
        finally:
            workload.stopped.set()
        for client in clients:
            client.result()
    assert any(each.connection == "http" and each.writes for each in workload.history)
    judgement = check_transactions(workload.history, workload.watched(since), workload.expiries_ms)
    assert (list(judgement.violations), judgement.undecided) == ([], 0)


@pytest.mark.main
@pytest.mark.parametrize(
    ("max_delay_ms", "faults", "writes"),
    [
        pytest.param(0, 0, 1500, marks=pytest.mark.slow),
        (20, 1, 200),
        pytest.param(20, 0, 300, marks=pytest.mark.slow),
        pytest.param(0, 1, 400, marks=pytest.mark.slow),
    ],
)
def test_the_history_is_linearizable_across_keys_and_a_watch_replays_it(cluster, max_delay_ms, faults, writes):
    run_and_check(cluster, f"short{max_delay_ms}-{faults}/", max_delay_ms, faults, writes)


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize("max_delay_ms", [0, 5, 40])
def test_the_same_through_many_crashes(cluster, max_delay_ms):
    run_and_check(cluster, f"long{max_delay_ms}/", max_delay_ms, 8, 1000)
