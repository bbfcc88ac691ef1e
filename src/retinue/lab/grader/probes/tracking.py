"""Tracked writes: polling the followers bounds the time at which each copy arrived.

A read that lacks a value began before its arrival, and one that has it ended after. A busy machine widens these bounds,
but cannot make them wrong. It can make a copy late, though, so the latency of reads at the leader is measured as a
control.
"""

import asyncio
import math
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import Any

from retinue.lab.grader.probes.findings import Mark, Timeline
from retinue.lab.grader.probes.subject import Put, Subject

POLL_S = 0.03
POLL_SHARE = 0.04
"""The pause between polls grows to this share of a write's age, which spares the nodes."""
LONGEST_POLL_S = 0.2
LEADER_POLL_S = 0.07
STALL_MS = 120.0
"""The latency above which a read at the leader counts as a stall: the leader was blocked, or the machine busy."""
LAST_READ_MS = 2000.0
"""The longest wait for one more read of a missing copy. It is limited because the follower may be dead."""
WRITE_TIMEOUT_S = 60.0
IDLE_READS = 6


@dataclass
class Copy:
    """The arrival of one write at one follower, between two times on the target's clock.

    The follower still lacked the write at `absent_ms`, and had it at `present_ms`.
    """

    node: str
    absent_ms: float
    present_ms: float = math.inf

    @property
    def has_arrived(self) -> bool:
        """Whether a read at the follower has returned the write."""
        return self.present_ms < math.inf


@dataclass
class Tracked:
    """A write and its copies."""

    key: str
    value: str
    begun_ms: float
    copies: list[Copy]
    put: Put | None = None
    """The result of the write; `None` while there is no response."""
    stall_ms: float = 0.0
    """For how long the leader served no reads, while this was the newest write of its `Tracker`."""
    leader_read_ms: float = 0.0
    """The longest read at the leader while this was the latest write. `follower_read_ms` is the longest at a follower.
    """
    follower_read_ms: float = 0.0

    @property
    def noise_ms(self) -> float:
        """The machine's timing noise during this write.

        It is how long a leader that got no CPU time may have held a send back.
        """
        return max(self.stall_ms, self.leader_read_ms)

    @property
    def delayed_ms(self) -> float:
        """A lower bound of the time that this write took to reach the slowest of the followers that have it."""
        return max((copy.absent_ms - self.begun_ms for copy in self.copies if copy.has_arrived), default=0.0)

    @property
    def arrived_ms(self) -> float:
        """When all copies had arrived at the latest; infinite while one is missing, or none is tracked."""
        return max((copy.present_ms for copy in self.copies), default=math.inf)

    @property
    def is_complete(self) -> bool:
        """Whether the write has its response and all its copies."""
        return self.put is not None and all(copy.has_arrived for copy in self.copies)

    @property
    def acknowledged_ms(self) -> float:
        """When the write was acknowledged; infinite if it was not."""
        return self.put.written.ended_ms if self.put and self.put.is_acknowledged else math.inf


@dataclass
class Tracker:
    """Sends writes, and polls each follower for those that it lacks."""

    subject: Subject
    writes: list[Tracked] = field(default_factory=list)
    follower_reads_ms: list[float] = field(default_factory=list)
    """When reads at the followers ended, which shows that they ran then. `leader_reads_ms` shows that for the leader.
    """
    leader_reads_ms: list[float] = field(default_factory=list)
    _polled: Sequence[Tracked] = ()
    _tasks: list[asyncio.Task[Any]] = field(default_factory=list)

    @property
    def copies(self) -> list[Copy]:
        """The copies of all writes."""
        return [copy for write in self.writes for copy in write.copies]

    def write(self, followers: Sequence[str] | None = None) -> Tracked:
        """Begin a write to a new key, and track its arrival at these followers, by default at all.

        No arrival is tracked if the followers cannot be read.
        """
        subject = self.subject
        now_ms = subject.target.now_ms()
        nodes = subject.followers if followers is None else followers
        copies = [Copy(node, now_ms) for node in nodes if subject.target.api.follower_reader is not None]
        write = Tracked(subject.new_name(), subject.new_name(), now_ms, copies)

        async def send() -> None:
            written = await subject.target.write_at(subject.leader, write.key, write.value, WRITE_TIMEOUT_S)
            write.put = Put(write.key, write.value, written)

        self.writes.append(write)
        self.run(send())
        return write

    def run[T](self, coroutine: Coroutine[None, None, T]) -> asyncio.Task[T]:
        """Run a coroutine until the tracker is closed."""
        self._tasks.append(task := asyncio.create_task(coroutine))
        return task

    def poll(self, writes: Sequence[Tracked], *, reads_leader: bool = True) -> None:
        """Begin to poll the followers for the arrival of these writes, and stop polling for earlier writes."""
        is_first, self._polled = not self._polled, writes
        if is_first:
            for index in range(len(writes[0].copies)):
                self.run(self._poll(index))
            if reads_leader:
                self.run(self._poll_leader())

    async def wait(self, condition: Callable[[], bool], until_ms: float) -> bool:
        """Wait for a condition, at most until a time. Return whether it holds."""
        target = self.subject.target
        return await target.polls(POLL_S, until_ms - target.now_ms()).until(condition)

    async def wait_for_copies(self, write: Tracked, grace_ms: float) -> None:
        """Wait up to `grace_ms` for a write to reach the followers that still lack it.

        On a busy machine, also wait until each of them has been read once more.
        """
        begun_ms = self.subject.target.now_ms()
        await self.wait(lambda: write.is_complete, begun_ms + grace_ms)
        await self.wait(
            lambda: all(copy.has_arrived or copy.absent_ms > begun_ms for copy in write.copies), begun_ms + LAST_READ_MS
        )

    async def _poll(self, index: int) -> None:
        async def read(write: Tracked) -> None:
            copy = write.copies[index]
            seen = await self.subject.target.read(copy.node, write.key)
            write.follower_read_ms = max(write.follower_read_ms, seen.ended_ms - seen.begun_ms)
            if seen.cell is not None and seen.cell.value == write.value:
                copy.present_ms = seen.ended_ms
            elif seen.responded:
                copy.absent_ms = seen.begun_ms
                self.follower_reads_ms.append(seen.ended_ms)

        while True:
            lacking = [write for write in self._polled if not write.copies[index].has_arrived]
            # Reading them all would slow a small server down. Most queues are served in order, so the first two show a
            # change; the others take turns.
            chosen = [*lacking[:2], *sorted(lacking[2:], key=lambda write: write.copies[index].absent_ms)[:1]]
            await asyncio.gather(*map(read, chosen))
            if not any(write.copies[index].has_arrived for write in chosen):
                age_s = (self.subject.target.now_ms() - self._polled[0].begun_ms) / 1000
                await asyncio.sleep(min(max(POLL_S, POLL_SHARE * age_s), LONGEST_POLL_S))

    async def _poll_leader(self) -> None:
        key = self.subject.new_name()
        while True:
            seen = await self.subject.target.read(self.subject.leader, key)
            write, took_ms = self.writes[-1], seen.ended_ms - seen.begun_ms
            if seen.responded:
                self.leader_reads_ms.append(seen.ended_ms)
            write.leader_read_ms = max(write.leader_read_ms, took_ms)
            write.stall_ms += took_ms if took_ms > STALL_MS else 0.0
            await asyncio.sleep(LEADER_POLL_S)

    async def close(self) -> None:
        """Stop polling, and abandon the writes in flight."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)


@asynccontextmanager
async def tracking(subject: Subject) -> AsyncIterator[Tracker]:
    """Yield a new `Tracker`, and close it after the block."""
    tracker = Tracker(subject)
    try:
        yield tracker
    finally:
        await tracker.close()


async def idle_noise_ms(subject: Subject) -> float:
    """The control measurement: the longest of a few reads at a leader that has nothing else to do."""
    key, longest_ms = subject.new_name(), 0.0
    for _ in range(IDLE_READS):
        seen = await subject.target.read(subject.leader, key)
        longest_ms = max(longest_ms, seen.ended_ms - seen.begun_ms)
        await asyncio.sleep(POLL_S)
    return longest_ms


def ran_between(reads_ms: Iterable[float], begun_ms: float, ended_ms: float) -> bool:
    """Whether nodes kept serving reads from `begun_ms` to `ended_ms`, so that the machine was not stalled.

    `reads_ms` has the times at which reads ended. At least three of the span's four quarters must contain one.
    """
    quarter_ms = (ended_ms - begun_ms) / 4
    return len({int((ms - begun_ms) / quarter_ms) for ms in reads_ms if begun_ms <= ms < ended_ms}) >= 3


def by_follower(writes: Sequence[Tracked], caption: str) -> Timeline:
    """A timeline with a row for each follower, which shows when these writes arrived there.

    Times count from the start of the first write.
    """
    begun_ms = writes[0].begun_ms
    rows: dict[str, list[Mark]] = {"writes sent": [Mark(write.begun_ms - begun_ms, "neutral") for write in writes]}
    for write in writes:
        for copy in write.copies:
            rows.setdefault(copy.node, []).extend([Mark(copy.present_ms - begun_ms, "good")] * copy.has_arrived)
    return Timeline(f"{caption} Each blue dot is a copy.", rows)


def by_write(writes: Sequence[Tracked], caption: str) -> Timeline:
    """A timeline with a row for each write, which shows its arrivals and its response from its own beginning."""
    rows = {}
    for number, write in enumerate(writes, 1):
        marks = [Mark(copy.present_ms - write.begun_ms, "good") for copy in write.copies if copy.has_arrived]
        if write.acknowledged_ms < math.inf:
            marks.append(Mark(write.acknowledged_ms - write.begun_ms, "bad", is_response=True))
        rows[f"write {number}"] = marks
    return Timeline(f"{caption} Each dot is a copy, and a bar is the response.", rows)
