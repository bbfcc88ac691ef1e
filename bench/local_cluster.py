"""`LocalCluster` beside Redis with three Sentinels: what a test suite waits for.

    python bench/local_cluster.py

Every round measures both, with the same client code. Each Sentinel gives up on a primary after 200 ms, as a follower
does on a leader whose link has closed; the default is 30 s.
"""

import argparse
import asyncio
import statistics
import sys
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

if __name__ == "__main__":
    sys.path[:0] = [str(Path(__file__).resolve().parents[1] / "src"), str(Path(__file__).resolve().parents[1])]

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from bench.harness.running import at_least, console, new_table, run_command
from bench.systems.contract import HOST, Tools
from retinue import LocalCluster
from retinue.errors import EXIT_DONE, ClusterError
from retinue.lab.targets.engines.programs import program
from retinue.lab.targets.engines.valkey import ValkeyServers
from retinue.plumbing.ports import free_ports

RESETS = 5
TIMEOUT_S = 60.0
POLL_S = 0.01
SENTINEL_CONFIG = """bind {host}
port {port}
dir {folder}
sentinel monitor mymaster {host} {primary} 2
sentinel down-after-milliseconds mymaster 200
"""

ONE_READY, ONE_EMPTIED = "one node: until ready", "one node: between two tests"
READY, EMPTIED = "three nodes: until ready", "three nodes: between two tests"
FAILOVER, REPAIRED = "a test with one failover", "after it, until ready again"

Address = tuple[str, int]


class Timings:
    """The durations of one system's steps, in seconds."""

    def __init__(self) -> None:
        self.seconds: defaultdict[str, list[float]] = defaultdict(list)

    @contextmanager
    def of(self, step: str) -> Iterator[None]:
        """Measure the block."""
        begun_s = time.perf_counter()
        yield
        self.seconds[step].append(time.perf_counter() - begun_s)

    def summary(self, step: str) -> str:
        """The median and the range, in milliseconds."""
        ms = sorted(each * 1000 for each in self.seconds[step])
        return f"{statistics.median(ms):,.0f} ({ms[0]:,.0f} to {ms[-1]:,.0f})"


def _connect(address: Address) -> redis.Redis:
    return redis.Redis(*address, retry=Retry(NoBackoff(), 0), socket_timeout=1)


def _until(succeeds: Callable[[], object]) -> None:
    deadline_s = time.monotonic() + TIMEOUT_S
    while time.monotonic() < deadline_s:
        with suppress(redis.RedisError):
            if succeeds():
                return
        time.sleep(POLL_S)
    raise ClusterError(f"A step took more than {TIMEOUT_S:g} s: run this on an idle machine.")


def _on_leader(sentinel: Address, *command: object) -> object:
    with _connect(sentinel) as asked:
        host, port = asked.execute_command("SENTINEL", "GET-MASTER-ADDR-BY-NAME", "mymaster") or (b"", 0)
    with _connect((host.decode(), int(port))) as leader:
        return leader.execute_command(*command)


def _failover_test(sentinel: Address, kill_leader: Callable[[], object]) -> None:
    _on_leader(sentinel, "SET", "a", 1)
    kill_leader()
    _until(lambda: _on_leader(sentinel, "SET", "b", 2))


def _measure_retinue(timings: Timings) -> None:
    for nodes, ready, emptied in ((1, ONE_READY, ONE_EMPTIED), (3, READY, EMPTIED)):
        with ExitStack() as stack:
            with timings.of(ready):
                cluster = stack.enter_context(LocalCluster(nodes))
            for _ in range(RESETS):
                _on_leader(cluster.sentinels[-1], "SET", "a", 1)
                with timings.of(emptied):
                    cluster.reset()
            if nodes > 1:
                with timings.of(FAILOVER):
                    _failover_test(cluster.sentinels[-1], cluster.leader.kill)
                with timings.of(REPAIRED):
                    cluster.reset()


class SentinelServers(ValkeyServers):
    """A primary, its replicas, and three Sentinels."""

    async def start(self) -> None:
        """Start all, and wait until each Sentinel knows the replicas and the other Sentinels."""
        await super().start()
        self.sentinels = [(HOST, port) for port in free_ports(3)]
        for _, port in self.sentinels:
            config = self.folder / f"sentinel{port}.conf"
            config.write_text(SENTINEL_CONFIG.format(host=HOST, port=port, folder=self.folder, primary=self.ports[0]))
            self.launch(config.stem, [await program(self._server), config, "--sentinel"])
        _until(lambda: all(map(self._knows_all, self.sentinels)))

    def _knows_all(self, sentinel: Address) -> bool:
        with _connect(sentinel) as asked:
            known = asked.info("sentinel")["master0"]
        return (known["slaves"], known["sentinels"]) == (2, 3)


def _measure_redis(timings: Timings, tools: Tools) -> None:
    """Sentinel has no quick way back to the first primary, so a broken cluster is replaced, as a fixture would do."""
    with asyncio.Runner() as runner, ExitStack() as stack:

        def start(servers: ValkeyServers, step: str) -> None:
            with timings.of(step):
                runner.run(servers.__aenter__())
            stack.callback(lambda: runner.run(servers.__aexit__(None, None, None)))

        one = ValkeyServers(0, server="redis-server", parent=tools.data)
        three = SentinelServers(2, server="redis-server", parent=tools.data)
        for servers, ready, emptied in ((one, ONE_READY, ONE_EMPTIED), (three, READY, EMPTIED)):
            start(servers, ready)
            for _ in range(RESETS):
                with timings.of(emptied), _connect((HOST, servers.ports[0])) as primary:
                    primary.flushall()
        with timings.of(FAILOVER):
            _failover_test(three.sentinels[-1], three.processes["primary"].kill)
        stack.close()
        start(SentinelServers(2, server="redis-server", parent=tools.data), REPAIRED)


def _run(tools: Tools, rounds: int) -> int:
    ours, peer = Timings(), Timings()
    for _ in range(rounds):
        _measure_retinue(ours)
        _measure_redis(peer, tools)
    columns = ("retinue, ms", "Redis, ms", "Redis / retinue")
    table = new_table("median (range)", *columns, right=columns)
    for step in ours.seconds:
        ratio = statistics.median(peer.seconds[step]) / statistics.median(ours.seconds[step])
        table.add_row(step, ours.summary(step), peer.summary(step), f"{ratio:.2f}")
    console().print(table)
    return EXIT_DONE


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the benchmark, and return the exit code."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=at_least(1), default=7)
    rounds = parser.parse_args(arguments).rounds
    return run_command(lambda tools: _run(tools, rounds))


if __name__ == "__main__":
    sys.exit(main())
