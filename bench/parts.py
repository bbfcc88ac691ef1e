"""Microbenchmarks of the write path: a follower's core, a leader's core, and the store.

    python bench/parts.py

Each part runs alone and warm in this process. Unconditional puts of 100 bytes are batched in groups of 1, 16 and 64,
one entry per group. The result is the best of five rounds, in microseconds per write. In a cluster the same work takes
longer, because six processes share the CPU caches.
"""

import argparse
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path

if __name__ == "__main__":
    sys.path[:0] = [str(Path(__file__).resolve().parents[1] / "src"), str(Path(__file__).resolve().parents[1])]

from rich import box
from rich.table import Table

from bench.harness.running import console
from retinue.core.entries import Change, Entry, HardState, Image, merge_changes
from retinue.core.events import Event, LinkUp, Proposed, Received, SaveEntries, Started, Write
from retinue.core.messages import Ack, Append, Promise, Seal
from retinue.core.quorum import founder_names
from retinue.core.replica import Replica
from retinue.node.storage.store import Store

NAMES = founder_names(6)
GROUPS = (1, 16, 64)
WRITES, ROUNDS, KEYS = 12_800, 5, 1000
PUT, VALUE = 1, b"x" * 100


def _groups(size: int) -> list[Change]:
    """All writes, in groups of this size."""
    puts = [Change(PUT, f"key{number % KEYS}", VALUE) for number in range(WRITES)]
    return [merge_changes(puts[first : first + size]) for first in range(0, WRITES, size)]


def _entries(size: int) -> list[Entry]:
    return [change.at(version, 1, "") for version, change in enumerate(_groups(size), 1)]


def _node(name: str) -> Replica:
    return Replica(name, NAMES, Image(HardState(name, name=name), {}, []), write_quorum=3)


def _time_events(node: Replica, events: list[Event]) -> float:
    began_s = time.perf_counter()
    for event in events:
        node.handle(event, 1.0)
    return time.perf_counter() - began_s


def follower_s(group: int) -> float:
    """A follower accepts and trusts all writes; seconds."""
    node = _node("follower1")
    node.handle(Received("leader", Seal(1, "c", node.node_id, False, 3)), 0)
    return _time_events(node, [Received("leader", Append(1, 1, each.version - 1, [each])) for each in _entries(group)])


def leader_s(group: int) -> float:
    """A leader proposes all writes, and five followers acknowledge them; seconds."""
    node = _node("leader")
    node.handle(Started(True, "c"), 0)
    for name in NAMES[1:]:
        node.handle(LinkUp(name, name, "", 0), 0)
    for _ in range(2):  # The take-over ends with the third promise, and the leader requests promises again.
        for name in NAMES[1:]:
            node.handle(Received(name, Promise(1, name, True, 0, 0, 0, 0, {}, None, [])), 0)
    for name in NAMES[1:]:
        node.handle(Received(name, Ack(1, [], node.log.last, 0)), 0)
    assert node.serving
    events: list[Event] = []
    for version, change in enumerate(_groups(group), node.log.last + 1):
        events.append(Proposed([Write(version, change, 1e9)]))
        events += [Received(name, Ack(1, [], version, version - 1)) for name in NAMES[1:]]
    return _time_events(node, events)


def store_s(group: int) -> float:
    """A store commits all writes without syncs, group by group; seconds."""
    folder = tempfile.TemporaryDirectory()
    store = Store(Path(folder.name), synchronous="OFF")
    store.load()
    saves = [[SaveEntries([entry])] for entry in _entries(group)]
    began_s = time.perf_counter()
    for save in saves:
        store.commit(save)
    taken_s = time.perf_counter() - began_s
    store.close()
    folder.cleanup()
    return taken_s


PARTS: tuple[tuple[str, Callable[[int], float]], ...] = (
    ("core of a follower", follower_s),
    ("core of the leader, five followers", leader_s),
    ("store, without syncs", store_s),
)


def main(argv: Sequence[str] = ()) -> None:
    """Measure and print."""
    argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter).parse_args(argv)
    table = Table("µs a write", *(f"groups of {group}" for group in GROUPS), box=box.SIMPLE_HEAD)
    for name, measure in PARTS:
        best_s = [min(measure(group) for _ in range(ROUNDS)) for group in GROUPS]
        table.add_row(name, *(f"{taken_s / WRITES * 1e6:.2f}" for taken_s in best_s))
    console().print(table)


if __name__ == "__main__":
    main(sys.argv[1:])
