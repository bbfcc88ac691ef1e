"""Size benchmark: longest pause, memory, start time and time to fill a new follower, beside Redis.

    python bench/size.py --keys 100000,1000000,10000000

Each system is one server that logs to disk without syncing each write, with 16-byte keys and 100-byte values. A pause
is the longest wait of a client that sends `PING` every 2 ms, while the server is filled, scanned, searched with `KEYS`,
and replicated to an empty follower. Memory is the resident set above that of the empty server.
"""

import argparse
import asyncio
import shutil
import sys
import time
from abc import ABC, abstractmethod
from collections.abc import Sequence
from contextlib import closing, suppress
from pathlib import Path

if __name__ == "__main__":
    sys.path[:0] = [str(Path(__file__).resolve().parents[1] / "src"), str(Path(__file__).resolve().parents[1])]

import msgspec

from bench.harness.probes import longest_pause, memory_bytes
from bench.harness.running import at_least, console, new_table, run_command
from bench.load.generator import Load
from bench.load.generator import run as run_load
from bench.systems.contract import HOST, Tools
from bench.systems.retinue import resp_port
from retinue.client.redis_connection import RedisConnection
from retinue.cluster.local.cluster import Cluster
from retinue.errors import EXIT_DONE, ClusterError
from retinue.lab.targets.engines.programs import program
from retinue.lab.targets.engines.servers import Servers
from retinue.plumbing.ports import free_ports

SIZES = (100_000, 1_000_000, 10_000_000)
TIMEOUT_S = 1200.0


class Measured(msgspec.Struct, kw_only=True):
    """One system at one size."""

    system: str
    keys: int
    pauses_ms: dict[str, float]
    """The longest pause in each phase."""
    key_bytes: float
    start_s: float
    start_peak: float
    """The peak memory of a start, as a multiple of the memory before the stop."""
    copy_s: float
    copy_peak: float
    """The peak memory of the new follower, as a multiple of the same."""


class Subject(ABC):
    """A server, and a follower that is started later. `ports` are those of the Redis protocol."""

    name: str
    ports: list[int]

    @abstractmethod
    async def launch_node(self, number: int) -> None:
        """Start the server (0) or the follower (1), without waiting for it."""

    @abstractmethod
    async def stop_server(self) -> None:
        """Stop the server cleanly, with its data saved."""

    @abstractmethod
    def pid(self, number: int) -> int:
        """The process of the server or the follower."""


class Retinue(Subject):
    """A leader with write quorum 0."""

    name = "retinue"

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        follower = cluster.names[1]
        self.ports = [resp_port(cluster), cluster.request(follower, "GET", "/config").json()["resp_port"]]
        cluster.stop([follower])
        shutil.rmtree(cluster.node_dir(follower))

    async def launch_node(self, number: int) -> None:
        """Start a node."""
        self._cluster.launch([self._cluster.names[number]])

    async def stop_server(self) -> None:
        """Stop the leader."""
        self._cluster.stop(["leader"], TIMEOUT_S)

    def pid(self, number: int) -> int:
        """The process of a node."""
        return self._cluster.process(self._cluster.names[number]).pid


class Redis(Servers, Subject):
    """A primary with an append-only file that is synced every second."""

    name = "Redis"

    async def start(self) -> None:
        """Start the primary."""
        await self.launch_node(0)
        await wait_for_keys(self.ports[0], 0)

    async def launch_node(self, number: int) -> None:
        """Start a server."""
        name = self.names[number]
        options = f"--port {self.ports[number]} --bind {HOST} --appendonly yes --repl-diskless-sync-delay 0"
        options += f" --logfile {name}.log --dbfilename {name}.rdb --appenddirname {name}.aof"
        options += f" --replicaof {HOST} {self.ports[0]}" if number else ""
        self.launch(name, [await program("redis-server"), "--dir", self.folder, "--save", "", *options.split()])

    async def stop_server(self) -> None:
        """Shut the primary down."""
        process = self.processes.pop(self.names[0])
        self._keeper.release(process)
        process.terminate()
        await asyncio.to_thread(process.wait)

    def pid(self, number: int) -> int:
        """The process of a server."""
        return self.processes[self.names[number]].pid


async def wait_for_keys(port: int, keys: int) -> None:
    """Wait until the server at `port` serves exactly so many keys. Raises `ClusterError` on timeout."""
    deadline_s = time.monotonic() + TIMEOUT_S
    while time.monotonic() < deadline_s:
        with suppress(ClusterError), closing(await RedisConnection.dial(HOST, port)) as connection:
            if await connection.execute("DBSIZE") == keys:
                return
        await asyncio.sleep(0.02)
    raise ClusterError(f"The server on port {port} did not serve {keys} keys within {TIMEOUT_S:.0f} s.")


async def scan_all(connection: RedisConnection, keys: int) -> None:
    """Iterate over all keys with `SCAN`. Raises `ClusterError` if some are missing."""
    cursor, seen = "", 0
    while cursor != "0":
        reply = await connection.execute("SCAN", cursor or "0", "COUNT", "1000")
        assert isinstance(reply, list)
        cursor, seen = reply[0].decode(), seen + len(reply[1])
    if seen < keys:
        raise ClusterError(f"SCAN returned {seen} of {keys} keys.")


async def measure(tools: Tools, subject: Subject, keys: int, passes: int) -> Measured:
    """Take an empty server through all phases. Raises `ClusterError`."""
    port, pauses_ms, empty_bytes = subject.ports[0], dict[str, float](), memory_bytes(subject.pid(0))
    load = Load(mode="resp-set", port=port, connections=16, pipeline=64, keys=keys, seconds=TIMEOUT_S, fill=True)
    with longest_pause(port, pauses_ms, "fill"):
        for _ in range(passes):
            if errors := (await asyncio.to_thread(run_load, tools.generator, load)).errors:
                raise ClusterError(f"{subject.name} could not be filled with {keys} keys: {errors}.")
    full_bytes = memory_bytes(subject.pid(0))
    with closing(await RedisConnection.dial(HOST, port)) as connection:
        with longest_pause(port, pauses_ms, "SCAN"):
            await scan_all(connection, keys)
        with longest_pause(port, pauses_ms, "KEYS"):
            await connection.execute("KEYS", "*000")
    began_s = time.monotonic()
    with longest_pause(port, pauses_ms, "copy"):
        await subject.launch_node(1)
        await wait_for_keys(subject.ports[1], keys)
    copy_s, copy_bytes = time.monotonic() - began_s, memory_bytes(subject.pid(1), "VmHWM")
    await subject.stop_server()
    began_s = time.monotonic()
    await subject.launch_node(0)
    await wait_for_keys(port, keys)
    return Measured(
        system=subject.name,
        keys=keys,
        pauses_ms=pauses_ms,
        key_bytes=(full_bytes - empty_bytes) / keys,
        start_s=time.monotonic() - began_s,
        start_peak=memory_bytes(subject.pid(0), "VmHWM") / full_bytes,
        copy_s=copy_s,
        copy_peak=copy_bytes / full_bytes,
    )


async def measure_both(tools: Tools, keys: int, passes: int) -> list[Measured]:
    """Measure retinue, then Redis."""
    settings = {"write_quorum": "0", "min_free_bytes": "0", "failover_ms": "0", "synchronous": "NORMAL"}
    with Cluster(tools.data / f"size-{keys}", free_ports(2), settings) as cluster:
        ours = await measure(tools, Retinue(cluster), keys, passes)
    async with Redis(1, parent=tools.data) as redis:
        return [ours, await measure(tools, redis, keys, passes)]


def main(argv: Sequence[str]) -> int:
    """Run the script, and return its exit code."""
    parser = argparse.ArgumentParser(prog="bench/size.py", description="measure pauses, memory and start time by size")
    size = at_least(1000)
    parser.add_argument(
        "--keys", type=lambda text: [size(each) for each in text.split(",")], default=SIZES, help="sizes, with commas"
    )
    passes = "how often each key is written (1); from 3 on the log is compacted, and the follower gets a snapshot"
    parser.add_argument("--passes", type=at_least(1), default=1, help=passes)
    arguments = parser.parse_args(argv)

    def body(tools: Tools) -> int:
        _show([each for keys in arguments.keys for each in asyncio.run(measure_both(tools, keys, arguments.passes))])
        return EXIT_DONE

    return run_command(body)


def _show(results: Sequence[Measured]) -> None:
    pauses = [f"pause, {phase}" for phase in results[0].pauses_ms]
    columns = ["keys", *pauses, "memory a key", "start", "its peak", "new follower", "its peak"]
    table = new_table("system", *columns, right=columns)
    for each in results:
        table.add_row(
            each.system,
            f"{each.keys:,}",
            *(f"{pause_ms:.0f} ms" for pause_ms in each.pauses_ms.values()),
            f"{each.key_bytes:.0f} B",
            *(f"{each.start_s:.1f} s", f"{each.start_peak:.2f}", f"{each.copy_s:.1f} s", f"{each.copy_peak:.2f}"),
        )
    console().print(table)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
