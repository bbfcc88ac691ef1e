"""Fixed workloads on six nodes in one thread, with clocks and timers stopped, so that their cost repeats exactly.

    python bench/lockstep.py [--sharded] [WORKLOAD ...]      # Python calls per operation, as JSON

`bench/instructions.py` runs this under callgrind, also on other commits. So it uses only what all since a018815 have.
Clients take turns in rounds: all send a request, then all read their reply.
"""

from __future__ import annotations

import argparse
import asyncio
import contextvars
import gc
import hashlib
import itertools
import json
import os
import socket
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from pathlib import Path
from types import FrameType
from typing import Any, NamedTuple

import uvloop

import retinue
from retinue.cluster.ports import free_ports
from retinue.core import entries
from retinue.node.node import Node
from retinue.server import NodeServer, open_store
from retinue.settings import load

FOLLOWERS, KEYS, SHARDED_KEYS, EXPIRING_KEYS = 5, 256, 20_000, 2000
VALUE = "v" * 100
SCRIPT = "local n = redis.call('incr', KEYS[1]) redis.call('expire', KEYS[1], 1000) return n"
EXPIRY = "expiry"

_ROLE = contextvars.ContextVar("role", default="")
_LINGER_S = 0.01

Measure = Callable[[str, int], AbstractContextManager[None]]
"""Wraps the measured part of a workload, given its name and its number of operations."""


def command(*words: object) -> bytes:
    """A request of the Redis protocol."""
    return "".join([f"*{len(words)}\r\n", *(f"${len(str(word))}\r\n{word}\r\n" for word in words)]).encode()


def _key(number: int, prefix: str = "key") -> str:
    return f"{prefix}:{number % KEYS:012}"


def _set(number: int, *options: object) -> bytes:
    return command("SET", _key(number), VALUE, *options)


def _put(number: int) -> bytes:
    return f"PUT /kv/{_key(number)} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {len(VALUE)}\r\n\r\n{VALUE}".encode()


class Workload(NamedTuple):
    """`request` gives the n-th request, which has `operations` of them. Each reply begins with `reply`."""

    clients: int
    request: Callable[[int], bytes]
    reply: bytes = b"+OK"
    operations: int = 1


_SHA = hashlib.sha1(SCRIPT.encode(), usedforsecurity=False).hexdigest()
WORKLOADS = {
    "SET, one client": Workload(1, _set),
    "SET, pipelines of 16": Workload(1, lambda n: b"".join(_set(16 * n + each) for each in range(16)), operations=16),
    "SET": Workload(64, _set),
    "GET": Workload(64, lambda n: command("GET", _key(n)), b"$100"),
    "SET EX": Workload(64, lambda n: command("SET", _key(n, "ttl"), VALUE, "EX", 1000)),
    "SET NX": Workload(64, lambda n: command("SET", f"new:{n:012}", VALUE, "NX")),
    "INCR": Workload(64, lambda n: command("INCR", _key(n, "num")), b":"),
    "script": Workload(64, lambda n: command("EVALSHA", _SHA, 1, _key(n, "lua")), b":"),
    "HSET": Workload(64, lambda n: command("HSET", "hash", _key(n), VALUE), b":"),
    "HTTP PUT": Workload(64, _put, b"HTTP/1.1 200"),
}


class StoppableLoop(uvloop.Loop):
    """An event loop whose timers can be kept from firing."""

    def __init__(self) -> None:
        super().__init__()
        self.longest_s = float("inf")
        """A longer timer never fires."""
        self._timers: list[asyncio.TimerHandle] | None = []

    def call_later(self, delay: float, callback: Callable[..., Any], *args: Any, context: Any = None) -> Any:  # type: ignore[override]
        """Set a timer."""
        timer = super().call_later(delay if delay <= self.longest_s else 86_400, callback, *args, context=context)
        if self._timers is not None:
            self._timers.append(timer)
        return timer

    def stop_time(self) -> None:
        """Cancel all timers, and stop the clocks that decide how much work is done at once."""
        for timer in self._timers or ():
            timer.cancel()
        self._timers, self.longest_s = None, _LINGER_S
        stopped = itertools.repeat(time.monotonic()).__next__
        vars(time).update(monotonic=stopped, perf_counter=stopped, thread_time=stopped)


class Lockstep:
    """Six nodes in memory, with write quorum 3, and their clients."""

    def __init__(self, loop: StoppableLoop) -> None:
        self._loop = loop
        self._servers: list[NodeServer] = []

    async def start(self, keys: int) -> None:
        """Start the nodes, write so many keys, and stop the time."""
        vars(entries)["CACHED_BATCHES"] *= FOLLOWERS + 1  # In processes of their own, each would have this cache.
        first, *others = free_ports(FOLLOWERS + 1)
        shared = {"memory": True, "failover_ms": 0, "peer_timeout_ms": 600_000, "write_timeout_ms": 60_000}
        followers = ",".join(f"http://127.0.0.1:{port}" for port in others)
        for own in (*({"role": "follower", "port": port} for port in others), {"port": first, "followers": followers}):
            context = contextvars.copy_context()
            context.run(_ROLE.set, str(own.get("role", "leader")))
            await self._loop.create_task(self._start_node(shared | own), context=context)
        replicas = [server.node.replica for server in self._servers]
        while not replicas[-1].serving or any(replica.leader is None for replica in replicas):  # noqa: ASYNC110
            await asyncio.sleep(0.05)
        await asyncio.sleep(0.2)
        await self._send(command("SCRIPT", "LOAD", SCRIPT), *map(_set, range(KEYS)))
        await self._send(*(command("SET", f"old:{number:012}", VALUE) for number in range(keys)))
        self._loop.stop_time()
        gc.disable()

    async def _start_node(self, flags: dict[str, Any]) -> None:
        settings = load(flags, {})
        self._servers.append(NodeServer(Node(settings, open_store(settings), b"")))
        await self._servers[-1].start(sys.exit)  # type: ignore[arg-type]

    async def _send(self, *requests: bytes) -> None:
        """Send a pipeline, and wait for its replies."""
        reader, writer = await asyncio.open_connection("127.0.0.1", self._servers[-1].resp.port, limit=1 << 24)
        writer.write(b"".join((*requests, command("PING"))))
        await reader.readuntil(b"+PONG")
        writer.close()

    async def run(self, name: str, measure: Measure) -> None:
        """Warm a workload up, and measure it."""
        if name == EXPIRY:
            await self._expire(measure)
            return
        workload, leader = WORKLOADS[name], self._servers[-1]
        port = leader.http.port if name.startswith("HTTP") else leader.resp.port
        clients = [socket.create_connection(("127.0.0.1", port)) for _ in range(workload.clients)]
        await asyncio.sleep(_LINGER_S)
        requests = map(workload.request, itertools.count())

        def rounds(operations: int) -> list[list[bytes]]:
            count = operations // (len(clients) * workload.operations)
            return [list(itertools.islice(requests, len(clients))) for _ in range(count)]

        await self._play(clients, rounds(2 * KEYS), workload.reply)
        measured = rounds(2 * KEYS if len(clients) * workload.operations > 1 else 64)
        self._loop.longest_s = 0
        await self._play(clients, rounds(64), workload.reply)
        with measure(name, len(measured) * len(clients) * workload.operations):
            await self._play(clients, measured, workload.reply)
        self._loop.longest_s = _LINGER_S  # Else the next workload would wait for these clients.
        await self._play(clients, rounds(64), workload.reply)
        for client in clients:
            client.close()

    async def _play(self, clients: Sequence[socket.socket], rounds: list[list[bytes]], reply: bytes) -> None:
        """The leader replies in order, so a round is usually over when its last client has a reply."""
        loop, ended, remaining = self._loop, self._loop.create_future(), iter(rounds)
        unanswered: list[socket.socket] = []

        def play() -> None:
            try:
                while unanswered:
                    if not (received := unanswered[-1].recv(4096, socket.MSG_DONTWAIT)).startswith(reply):
                        sys.exit(f"Unexpected reply: {received!r}")
                    unanswered.pop()
            except BlockingIOError:  # The last client is still readable, so this is called again.
                return
            if requests := next(remaining, None):
                list(map(socket.socket.send, clients, requests))
                unanswered.extend(reversed(clients))
            else:
                loop.remove_reader(clients[-1])
                ended.set_result(None)

        loop.add_reader(clients[-1], play)
        play()
        await ended

    async def _expire(self, measure: Measure) -> None:
        leader = self._servers[-1].node
        for is_measured in (False, True):
            await self._send(*(command("SET", f"exp:{each:012}", VALUE, "PXAT", 1) for each in range(EXPIRING_KEYS)))
            await self._send(_set(0))  # Followers apply an entry when the next one arrives.
            remaining = len(leader.replica.log.rows) - EXPIRING_KEYS
            with measure(EXPIRY, EXPIRING_KEYS) if is_measured else nullcontext():
                token = _ROLE.set("leader")
                leader.expiry.tick()
                _ROLE.reset(token)
                while len(leader.replica.log.rows) > remaining:  # noqa: ASYNC110
                    await asyncio.sleep(0)
                await self._send(_set(0))


class CallCounter:
    """Counts the calls of functions in `retinue`, on the leader and on one follower."""

    def __init__(self) -> None:
        self.calls: dict[str, dict[str, float]] = {}
        self.by_function: dict[str, dict[str, float]] = {}

    @contextmanager
    def measure(self, name: str, operations: int) -> Iterator[None]:
        """See `Measure`."""
        package, counts = str(Path(retinue.__file__).parent), Counter[tuple[str, str]]()

        def count(frame: FrameType, event: str, argument: object) -> None:
            if event == "call" and frame.f_code.co_filename.startswith(package):
                counts[_ROLE.get(), frame.f_code.co_qualname] += 1

        sys.setprofile(count)
        yield
        sys.setprofile(None)
        for role, nodes in (("leader", 1), ("follower", FOLLOWERS)):
            each = {function: n / operations / nodes for (own, function), n in counts.most_common() if own == role}
            self.calls.setdefault(name, {})[role] = round(sum(each.values()), 2)
            self.by_function[f"{name}: {role}"] = {function: round(n, 2) for function, n in each.items() if n >= 0.1}


def start_callgrind() -> None:
    """Switch its instrumentation on: the start ran several times as fast without it."""
    vgdb = subprocess.Popen(["vgdb", f"--pid={os.getpid()}", "instrumentation", "on"], stdout=2)
    while vgdb.poll() is None:
        pass


@contextmanager
def dumped(name: str, operations: int) -> Iterator[None]:
    """Callgrind writes its counts before each call of `getppid`."""
    os.getppid()
    yield
    os.getppid()
    print(json.dumps([name, operations]), flush=True)


async def _run(loop: StoppableLoop, parsed: argparse.Namespace) -> None:
    nodes, counter = Lockstep(loop), CallCounter()
    await nodes.start(SHARDED_KEYS if parsed.sharded else 0)
    if parsed.callgrind:
        start_callgrind()
    for name in parsed.workloads or (*WORKLOADS, EXPIRY):
        await nodes.run(name, dumped if parsed.callgrind else counter.measure)
    if not parsed.callgrind:
        print(json.dumps(counter.by_function if parsed.functions else counter.calls, indent=1), flush=True)


def main() -> None:
    """Run the workloads. The process then ends at once: without timers, the nodes cannot stop in order."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("workloads", nargs="*", metavar="WORKLOAD", help=", ".join(map(repr, (*WORKLOADS, EXPIRY))))
    parser.add_argument("--sharded", action="store_true", help="with so many other keys that the table is split")
    parser.add_argument("--functions", action="store_true", help="list the calls by function")
    parser.add_argument("--callgrind", action="store_true", help=argparse.SUPPRESS)
    loop = StoppableLoop()
    loop.run_until_complete(_run(loop, parser.parse_args()))
    os._exit(0)


if __name__ == "__main__":
    main()
