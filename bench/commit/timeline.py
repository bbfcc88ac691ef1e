"""The timeline of one commit, from the system calls that `preload.c` records in all processes of a system."""

import mmap
import struct
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from itertools import groupby
from pathlib import Path
from typing import NamedTuple

import psutil
from rich.table import Table

from bench.commit.systems import Running
from bench.commit.workloads import hset
from bench.harness.running import new_table
from retinue.errors import ClusterError

COMMITS, CAPACITY = 500, 200_000

_HEAD, _CALL = struct.Struct("2q"), struct.Struct("5q8s")
_COLUMNS = {
    "poll": "loop iterations",
    "receive": "socket reads",
    "send": "socket writes",
    "write": "file writes",
    "fcntl": "fcntl calls",
    "sync": "syncs",
}


class Call(NamedTuple):
    """A system call."""

    begun_ns: int
    ended_ns: int
    role: str
    kind: str
    result: int


class Timeline(NamedTuple):
    """What the processes of a system did for `COMMITS` commits in a row."""

    calls: list[Call]
    commits: list[tuple[int, int]]
    """When the client sent each request, and when it had the reply."""
    wake_ups: dict[str, int]
    """How often the threads of each process have slept, also for the disk."""


def create(file: Path) -> None:
    """Create the file that the processes share."""
    file.write_bytes(bytes(_HEAD.size + CAPACITY * _CALL.size))


def record(system: Running, file: Path) -> Timeline:
    """Write `COMMITS` times. Raises `ClusterError`."""
    members = {role: psutil.Process(pid) for role, pid in system.pids.items()}
    before = {role: _wake_ups(process) for role, process in members.items()}
    commits = []
    with file.open("r+b") as opened, mmap.mmap(opened.fileno(), 0) as shared:
        _HEAD.pack_into(shared, 0, CAPACITY, 0)
        for _ in range(COMMITS):
            begun_ns = time.monotonic_ns()
            hset(system)
            commits.append((begun_ns, time.monotonic_ns()))
        _, count = _HEAD.unpack_from(shared)
        recorded = shared[_HEAD.size : _HEAD.size + count * _CALL.size]
        _HEAD.pack_into(shared, 0, 0, 0)
    if count > CAPACITY:
        raise ClusterError(f"The timeline holds only {CAPACITY} calls: use a shorter delay, or fewer systems.")
    wake_ups = {role: _wake_ups(process) - before[role] for role, process in members.items()}
    roles = {thread.id: role for role, process in members.items() for thread in process.threads()}
    calls = [
        Call(begun_ns, ended_ns, roles[thread], _kind(name.rstrip(b"\0").decode(), thread, descriptor), result)
        for begun_ns, ended_ns, thread, descriptor, result, name in _CALL.iter_unpack(recorded)
        if thread in roles
    ]
    return Timeline(calls, commits, wake_ups)


def _wake_ups(process: psutil.Process) -> int:
    return sum(psutil.Process(thread.id).num_ctx_switches().voluntary for thread in process.threads())


def _kind(name: str, thread: int, descriptor: int) -> str:
    """Tell the I/O on sockets from that on files."""
    with suppress(FileNotFoundError):  # The descriptor may be closed by now.
        if name in ("read", "write") and Path(f"/proc/{thread}/fd/{descriptor}").is_socket():
            return "receive" if name == "read" else "send"
    return name


def counts_table(timeline: Timeline) -> Table:
    """The mean counts for one commit, by process."""
    columns = ["wake-ups", *_COLUMNS.values()]
    table = new_table("for each commit", *columns, right=columns)
    counts = Counter((call.role, call.kind) for call in timeline.calls)
    for role, wake_ups in timeline.wake_ups.items():
        totals = [wake_ups, *(counts[role, kind] for kind in _COLUMNS)]
        table.add_row(role, *[f"{total / COMMITS:.1f}" for total in totals])
    return table


def calls_table(timeline: Timeline) -> Table:
    """The calls during the commit of median duration, each at the time of its return. Repeated calls share a row."""
    begun_ns, ended_ns = sorted(timeline.commits, key=lambda commit: commit[1] - commit[0])[COMMITS // 2]
    roles = ["client", *timeline.wake_ups]
    rows = [(begun_ns, "client", "request"), (ended_ns, "client", "reply")]
    for role in timeline.wake_ups:
        calls = [each for each in timeline.calls if each.role == role]
        calls = [each for each in calls if each.ended_ns >= begun_ns and each.begun_ns <= ended_ns]
        for _, group in groupby(calls, lambda each: each.kind):
            repeated = list(group)
            rows.append((repeated[-1].ended_ns, role, _describe(repeated)))
    table = new_table("µs", *roles, right=["µs"])
    for at_ns, role, text in sorted(rows):
        table.add_row(f"{(at_ns - begun_ns) // 1000}", *[text if each == role else "" for each in roles])
    return table


def _describe(calls: Sequence[Call]) -> str:
    text = calls[0].kind if len(calls) == 1 else f"{len(calls)} x {calls[0].kind}"
    if calls[0].kind in ("receive", "send", "write"):
        text += f" {sum(each.result for each in calls)} B"
    return f"{text}, {sum(each.ended_ns - each.begun_ns for each in calls) // 1000} µs"
