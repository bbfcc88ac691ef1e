"""The program of an application's machine: clients with default settings, which print a report of each operation.

    python -m tests.system.liveness.clients MACHINE KIND:NODE ...

Each argument starts a client whose URL begins with that node. All of them write or read one key. The program runs on
the same release as the nodes.
"""

import asyncio
import itertools
import os
import socket
import subprocess
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

import msgspec

from retinue import AsyncClient, Client, KeyValue
from retinue.client.cluster_url import parse_cluster_url
from retinue.errors import NOT_WRITTEN, LockLost, RetinueError
from retinue.lab.histories.history import Level, Operation, OperationKind, OperationOutcome

KEY = "news"
PAUSE_S = 0.5
PROXY_PORT = 6390
WRITES, READS, WATCHES, LOCKS = "writes", "reads", "watches", "locks"
ACTIVITIES = {
    "Client": (WRITES, READS),
    "AsyncClient": (WRITES, READS),
    "redis-py": (WRITES, READS),
    "reader": (READS,),
    "watch": (WATCHES,),
    "lock": (LOCKS,),
}


class Report(msgspec.Struct):
    operation: Operation
    error: str = ""


def probe_name(machine: str, client: str, activity: str) -> str:
    return f"{machine}/{client} {activity}"


class Recorder:
    """Reports the operations of one client."""

    def __init__(self, machine: str, client: str) -> None:
        self.machine, self.client = machine, client
        self.errors: tuple[type[Exception], ...] = (RetinueError,)
        self._numbers = itertools.count()

    @contextmanager
    def operation(self, activity: str, **given: object) -> Iterator[dict]:
        """Report the block as one operation, with the fields that it sets. A write is first reported as unknown."""
        kind = OperationKind.PUT if activity in (WRITES, LOCKS) else OperationKind.READ
        fields, problem = {"key": KEY, "invoked_ms": time.monotonic() * 1000, **given}, ""
        name = probe_name(self.machine, self.client, activity)
        if kind is OperationKind.PUT:
            fields["value"] = f"{self.machine}/{self.client}/{next(self._numbers)}"
            _report(Operation(client=name, kind=kind, outcome=OperationOutcome.UNKNOWN, **fields))
        try:
            yield fields
        except self.errors as error:
            is_open = kind is OperationKind.PUT and getattr(error, "outcome", "") != NOT_WRITTEN
            fields["outcome"], problem = OperationOutcome.UNKNOWN if is_open else OperationOutcome.FAILED, repr(error)
        if fields.get("outcome") is not OperationOutcome.UNKNOWN:
            fields["completed_ms"] = time.monotonic() * 1000
        _report(Operation(client=name, kind=kind, **fields), problem)


def _report(operation: Operation, error: str = "") -> None:
    os.write(sys.stdout.fileno(), msgspec.json.encode(Report(operation, error)) + b"\n")


def _seen(found: KeyValue, level: Level = Level.COMMITTED) -> dict:
    return {"observed": found.value, "version": found.version, "level": level}


def _repeat(step: Callable[[], None]) -> None:
    def run() -> None:
        while True:
            step()
            time.sleep(PAUSE_S)

    threading.Thread(target=run).start()


def start_reader(url: str, recorder: Recorder) -> Client:
    client = Client(url)

    def read() -> None:
        with recorder.operation(READS) as fields:
            fields |= _seen(found) if (found := client.get(KEY)) else {}

    _repeat(read)
    return client


def start_client(url: str, recorder: Recorder) -> None:
    client = start_reader(url, recorder)

    def write() -> None:
        with recorder.operation(WRITES) as fields:
            fields["version"] = client.put(KEY, fields["value"]).version

    _repeat(write)


def start_async_client(url: str, recorder: Recorder) -> None:
    async def write(client: AsyncClient) -> None:
        while True:
            with recorder.operation(WRITES) as fields:
                fields["version"] = (await client.put(KEY, fields["value"])).version
            await asyncio.sleep(PAUSE_S)

    async def read(client: AsyncClient) -> None:
        while True:
            with recorder.operation(READS) as fields:
                fields |= _seen(found) if (found := await client.get(KEY)) else {}
            await asyncio.sleep(PAUSE_S)

    async def run() -> None:
        async with AsyncClient(url) as client:
            await asyncio.gather(write(client), read(client))

    threading.Thread(target=asyncio.run, args=(run(),)).start()


def start_watch(url: str, recorder: Recorder) -> None:
    """After an error, the watch resumes at the last change, as an application's would. It may repeat that version."""
    client, since = Client(url), None

    def watch() -> None:
        nonlocal since
        resumed = since
        with recorder.operation(WATCHES):
            for change in client.watch(KEY, since=resumed):
                if change.version != resumed:
                    with recorder.operation(WATCHES, **_seen(change, Level.SESSION)):
                        since = change.version

    _repeat(watch)


def start_lock(url: str, recorder: Recorder) -> None:
    """Two clients take turns. Acquisitions and releases are writes, and a fencing token is the version of one."""
    name, holders = f"lock/{recorder.machine}", set()

    def take_turn(lock) -> None:
        with recorder.operation(LOCKS, key=name) as fields:
            lock.acquire()
            fields["version"] = lock.fencing_token
        if "version" in fields:
            assert lock.lost or all(other.lost for other in set(holders)), "two clients hold the lock"
            holders.add(lock)
            time.sleep(PAUSE_S)
            holders.remove(lock)
            with recorder.operation(LOCKS, key=f"{name}/released"), suppress(LockLost):
                lock.release()

    for _ in range(2):
        _repeat(partial(take_turn, Client(url).lock(name)))


def start_redis(url: str, recorder: Recorder) -> None:
    """The proxy starts again when it exits, as under systemd. Only this kind of client pays for importing redis."""
    import redis

    proxy = [sys.executable, "-Pm", "retinue", "proxy", "--port", str(PROXY_PORT)]
    _repeat(lambda: subprocess.run(proxy, env=os.environ | {"RETINUE_URL": url}, stdout=sys.stderr, check=False))
    client = redis.from_url(f"redis://127.0.0.1:{PROXY_PORT}/0", password=parse_cluster_url(url).token)
    recorder.errors = (redis.RedisError,)
    while not _is_listening(PROXY_PORT):
        time.sleep(0.1)

    def write() -> None:
        with recorder.operation(WRITES) as fields:
            client.set(KEY, fields["value"])

    def read() -> None:
        with recorder.operation(READS, level=Level.COMMITTED) as fields:
            fields["observed"] = client.get(KEY).decode()

    _repeat(write)
    _repeat(read)


def _is_listening(port: int) -> bool:
    with socket.socket() as trial:
        return trial.connect_ex(("127.0.0.1", port)) == 0


def _crash(failure: threading.ExceptHookArgs) -> None:
    traceback.print_exception(failure.exc_value)
    os._exit(1)


def main(machine: str, *clients: str) -> None:
    starts = {"Client": start_client, "AsyncClient": start_async_client, "redis-py": start_redis}
    starts |= {"reader": start_reader, "watch": start_watch, "lock": start_lock}
    threading.excepthook = _crash
    url = parse_cluster_url(os.environ["RETINUE_URL"])
    for client in clients:
        kind, _, node = client.partition(":")
        nodes = sorted(url.nodes, key=lambda each, node=node: f"//{node}." not in each)
        starts[kind](replace(url, nodes=tuple(nodes)).with_token(), Recorder(machine, client))
    Path("started").touch()
    threading.Event().wait()


if __name__ == "__main__":
    main(*sys.argv[1:])
