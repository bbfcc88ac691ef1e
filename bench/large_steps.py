"""Large steps benchmark: the CPU time and the memory of one step, at one size and at ten times that size.

    python bench/large_steps.py --count 100000

Each step runs on a new node that logs to disk without syncing each write. The time includes parsing and applying, and
the memory is the growth of the peak of the resident set.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path

if __name__ == "__main__":
    sys.path[:0] = [str(Path(__file__).resolve().parents[1] / "src"), str(Path(__file__).resolve().parents[1])]

from bench.elements import adding, started
from bench.harness.probes import memory_bytes
from bench.harness.running import at_least, console, new_table, run_command
from bench.systems.contract import Tools
from bench.workloads.commands import command
from retinue.errors import EXIT_DONE
from retinue.settings import MIB


def transaction(requests: Iterable[bytes]) -> bytes:
    """These requests between `MULTI` and `EXEC`."""
    return command("MULTI") + b"".join(requests) + command("EXEC")


STEPS: dict[str, Callable[[int], bytes]] = {
    "MSET": lambda count: command("MSET", *(word for number in range(count) for word in (f"key:{number}", number))),
    "LPUSH": lambda count: adding("list", "key:list", range(count)),
    "ZADD": lambda count: adding("zset", "key:zset", range(count)),
    "transaction of SETs": lambda count: transaction(command("SET", f"key:{n}", n, "EX", 999) for n in range(count)),
    "transaction of new hashes": lambda count: transaction(adding("hash", f"key:{n}", [n]) for n in range(count)),
    "script of SETs": lambda count: command(
        "EVAL", "for n = 1, ARGV[1] do redis.call('set', 'key:' .. n, n) end", 0, count
    ),
    "SET of 200 B times the count": lambda count: command("SET", "key:large", "x" * 200 * count),
}


def measure(folder: Path, request: bytes) -> tuple[float, float]:
    """The CPU seconds and the MiB of a step."""
    with started(folder) as server:
        server.send(command("EVAL", "redis.call('sadd', 'warm', 1)", 0))
        before_us, before_bytes = server.cpu_us(), memory_bytes(server.pid, "VmHWM")
        server.send(request)
        return (server.cpu_us() - before_us) / 1e6, (memory_bytes(server.pid, "VmHWM") - before_bytes) / MIB


def main(argv: Sequence[str]) -> int:
    """Run the script, and return its exit code."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--count", type=at_least(50_000), default=100_000, help="keys or elements of the larger step")
    count = parser.parse_args(argv).count

    def body(tools: Tools) -> int:
        columns = ["CPU", "ratio to a tenth", "memory", "its ratio"]
        table = new_table("step", *columns, right=columns)
        for number, (name, request) in enumerate(STEPS.items()):
            small_s, small_mib = measure(tools.data / f"small{number}", request(count // 10))
            cpu_s, mib = measure(tools.data / f"large{number}", request(count))
            table.add_row(name, f"{cpu_s:.2f} s", f"{cpu_s / small_s:.0f}", f"{mib:.0f} MiB", f"{mib / small_mib:.0f}")
        console().print(table)
        return EXIT_DONE

    return run_command(body)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
