"""Consumer groups benchmark: the cost of each command by the size of its stream.

    python bench/groups.py --entries 1000000

One node that logs to disk without syncing each write has two streams, one a tenth as long as the other. A tenth of each
is pending, for ten consumers. The cost is the node's CPU time, in pipelines of ten commands, the two streams in turn.
The commands of the second table pass over all pending entries. A pause is the longest wait of a client that sends
`PING` every 2 ms.
"""

from __future__ import annotations

import argparse
import sys
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

if __name__ == "__main__":
    sys.path[:0] = [str(Path(__file__).resolve().parents[1] / "src"), str(Path(__file__).resolve().parents[1])]

from bench.elements import PIPELINE, Server, started
from bench.harness.probes import longest_pause
from bench.harness.running import at_least, console, new_table, run_command
from bench.systems.contract import Tools
from bench.workloads.commands import command
from retinue.errors import EXIT_DONE

ROUNDS, CONSUMERS, FILL = 100, 10, 1000

# Each round adds, delivers and acknowledges as many entries as it removes, so the sizes stay.
COMMANDS = (
    "XADD {key} * job {number:032}",
    "XREADGROUP GROUP g c0 COUNT 1 STREAMS {key} >",
    "XREADGROUP GROUP g c5 COUNT 1 STREAMS {key} 0",
    "XCLAIM {key} g c1 0 {number}",
    "XAUTOCLAIM {key} g c2 0 {number} COUNT 1",
    "XACK {key} g {number}",
    "XDEL {key} {number}",
    "XPENDING {key} g",
    "XPENDING {key} g - + 10 c9",
    "XINFO STREAM {key}",
    "XINFO GROUPS {key}",
    "XINFO CONSUMERS {key} g",
)
LONG_COMMANDS = ("XPENDING {key} g IDLE 999999999 - + 10", "XGROUP DELCONSUMER {key} g c9", "XGROUP DESTROY {key} g")


def request(template: str, size: int, number: int = 0) -> bytes:
    """A command on the stream of this size."""
    return command(*template.format(key=f"stream:{size}", number=number).split())


def fill(server: Server, size: int) -> None:
    """Create the stream of this size."""
    server.send(request("XGROUP CREATE {key} g 0 MKSTREAM", size))
    for first in range(1, size, FILL):
        numbers = range(first, first + FILL)
        server.send(b"".join([request("XADD {key} {number} job {number:032}", size, each) for each in numbers]))
    for consumer in range(CONSUMERS):
        read = f"XREADGROUP GROUP g c{consumer} COUNT 100 STREAMS {{key}} >"
        server.send(request(read, size) * (size // 10 // CONSUMERS // 100))


def show_costs(server: Server, sizes: tuple[int, int]) -> None:
    """Print the CPU time of the commands that should not depend on the size."""
    spent_us: Counter[tuple[str, int]] = Counter()
    for first in range(1, ROUNDS * PIPELINE, PIPELINE):
        for template in COMMANDS:
            for size in sizes:
                requests = b"".join([request(template, size, first + offset) for offset in range(PIPELINE)])
                before_us = server.cpu_us()
                server.send(requests)
                spent_us[template, size] += round(server.cpu_us() - before_us)
    columns = [*(f"CPU at {size:,}" for size in sizes), "ratio"]
    table = new_table("command", *columns, right=columns)
    for template in COMMANDS:
        small_us, large_us = [spent_us[template, size] / (ROUNDS * PIPELINE) for size in sizes]
        name = template.replace("{key}", "s").replace("{number:032}", "v").replace("{number}", "id")
        table.add_row(name, f"{small_us:.0f} µs", f"{large_us:.0f} µs", f"{large_us / small_us:.2f}")
    console().print(table)


def show_pauses(server: Server, sizes: tuple[int, int]) -> None:
    """Print the pauses of the commands whose work grows with the pending entries."""
    columns = [f"pause at {size:,}" for size in sizes]
    table = new_table("command", *columns, right=columns)
    for template in LONG_COMMANDS:
        pauses_ms: dict[str, float] = {}
        for size in sizes:
            with longest_pause(server.port, pauses_ms, str(size)):
                server.send(request(template, size))
        table.add_row(template.replace("{key}", "s"), *(f"{pause_ms:.0f} ms" for pause_ms in pauses_ms.values()))
    console().print(table)


def main(argv: Sequence[str]) -> int:
    """Run the script, and return its exit code."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--entries", type=at_least(100_000), default=1_000_000, help="of the longer stream")
    count = parser.parse_args(argv).entries
    sizes = count // 10, count

    def body(tools: Tools) -> int:
        with started(tools.data / "groups") as server:
            for size in sizes:
                fill(server, size)
            show_costs(server, sizes)
            show_pauses(server, sizes)
        return EXIT_DONE

    return run_command(body)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
