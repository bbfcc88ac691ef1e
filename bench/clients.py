"""Client benchmark: what an `Idempotency-Key` costs, and the rate of puts that one Python process reaches.

    python bench/clients.py                      # six synced nodes, write quorum 3
    python bench/clients.py --cpu HEAD~1         # the CPU time of `Client`, beside redis-py and any commits
    python bench/clients.py --calls              # incr, update, get_many, batch and delete_prefix, beside redis-py
    python bench/clients.py --calls incr         # only the rows of `incr`

Every round measures all loads in turn, and each rate is compared with that of plain PUTs in its round. `--cpu` measures
the calling process instead, against one node of this checkout. It starts the callers anew `--rounds` times.
`--calls` compares each call with the Redis commands that do its work, on the same six nodes.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import statistics
import sys
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

if __name__ == "__main__":
    sys.path[:0] = [str(Path(__file__).resolve().parents[1] / "src"), str(Path(__file__).resolve().parents[1])]

from bench.harness import client_cpu, client_rates
from bench.harness.running import at_least, console, format_ratio, new_table, run_command
from bench.harness.sources import sources_beside
from bench.load.generator import Load
from bench.load.generator import run as run_load
from bench.systems.contract import HOST, Tools
from bench.systems.retinue import Retinue
from retinue import AsyncClient, Client
from retinue.errors import EXIT_DONE, ClusterError

CONNECTIONS, THREADS, KEYS = 64, 16, 10_000
VALUE = "v" * 100
PLAIN = f"plain PUT, {CONNECTIONS} connections"


def _generator_rate(tools: Tools, mode: str, port: int, seconds: float) -> float:
    result = run_load(tools.generator, Load(mode=mode, port=port, connections=CONNECTIONS, seconds=seconds, keys=KEYS))
    if result.errors or not result.count:
        raise ClusterError(f"Writes failed: {result.errors or 'no response'}.")
    return result.per_second


def _key() -> str:
    return f"key:{random.randrange(KEYS):012}"


def _client_rate(threads: int, port: int, seconds: float) -> float:
    with Client(f"{HOST}:{port}") as client:
        return client_rates.calls_per_second(lambda: client.put(_key(), VALUE), threads, seconds)


async def _async_client_rate(port: int, seconds: float) -> float:
    async def put_until(ends_s: float) -> int:
        count = 0
        while time.monotonic() < ends_s:
            await client.put(_key(), VALUE)
            count += 1
        return count

    async with AsyncClient(f"{HOST}:{port}", max_in_flight=CONNECTIONS) as client:
        begun_s = time.monotonic()
        counts = await asyncio.gather(*[put_until(begun_s + seconds) for _ in range(CONNECTIONS)])
        return sum(counts) / (time.monotonic() - begun_s)


def measure(tools: Tools, seconds: float, rounds: int) -> dict[str, list[float]]:
    """The puts per second of each load, by round. Raises `ClusterError`."""
    loads: dict[str, Callable[[int, float], float]] = {
        PLAIN: partial(_generator_rate, tools, "http-put"),
        f"PUT with an Idempotency-Key, {CONNECTIONS} connections": partial(_generator_rate, tools, "http-put-once"),
        f"AsyncClient.put, {CONNECTIONS} tasks": lambda port, seconds: asyncio.run(_async_client_rate(port, seconds)),
        f"Client.put, {THREADS} threads": partial(_client_rate, THREADS),
        "Client.put, 1 thread": partial(_client_rate, 1),
    }
    rates: dict[str, list[float]] = {name: [] for name in loads}
    system = Retinue(tools, synced=True, protocol="http")
    with system:
        for number in range(rounds):
            for name in reversed(loads) if number % 2 else loads:
                rates[name].append(loads[name](system.port, seconds))
    return rates


def _print_cpu_times(commits: Sequence[str], rounds: int, tools: Tools) -> int:
    console().print(client_cpu.table(client_cpu.measure(sources_beside(commits, tools.data), rounds)))
    return EXIT_DONE


def _print_call_rates(calls: Sequence[str], seconds: float, rounds: int, tools: Tools) -> int:
    console().print(client_rates.table(client_rates.measure(tools, calls, seconds, rounds)))
    return EXIT_DONE


def main(argv: Sequence[str]) -> int:
    """Measure and print."""
    parser = argparse.ArgumentParser(prog="bench/clients.py", description="measure the Python clients")
    parser.add_argument("--seconds", type=at_least(0.2), default=1.0, help="seconds of each measurement (1)")
    parser.add_argument("--rounds", type=at_least(1), default=9, help="measurements of each load, or starts (9)")
    instead = parser.add_mutually_exclusive_group()
    instead.add_argument("--cpu", nargs="*", metavar="COMMIT", help="measure the CPU time of Client instead")
    instead.add_argument(
        "--calls", nargs="*", choices=client_rates.CALLS, help="compare these calls with redis-py (all)"
    )
    arguments = parser.parse_args(argv)
    if arguments.cpu is not None:
        return run_command(partial(_print_cpu_times, arguments.cpu, arguments.rounds))
    if arguments.calls is not None:
        calls = arguments.calls or client_rates.CALLS
        return run_command(partial(_print_call_rates, calls, arguments.seconds, arguments.rounds))

    def body(tools: Tools) -> int:
        rates = measure(tools, arguments.seconds, arguments.rounds)
        table = new_table("load", "puts/s", "ratio (min-max)", right=())
        for name, own in rates.items():
            table.add_row(name, f"{statistics.median(own):,.0f}", format_ratio(own, rates[PLAIN]))
        console().print(table)
        return EXIT_DONE

    return run_command(body)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
