"""Probes for sends that wait for each other.

If every send is delayed by the same long time, concurrent sends arrive in one wave, and sends that queue for a
sleeping worker in several. A busy machine smears a wave, but does not fall silent between two while it serves reads.
Nor does it stop twice at the same count.
"""

import asyncio
import itertools
import math
from collections.abc import Sequence
from contextlib import suppress
from typing import NamedTuple

from retinue.lab.grader.probes import defects, recipes
from retinue.lab.grader.probes.findings import RUN_AGAIN, ProbeOutcome
from retinue.lab.grader.probes.subject import Subject
from retinue.lab.grader.probes.tracking import Copy, Tracked, Tracker, by_follower, by_write, ran_between, tracking
from retinue.lab.histories.diagnosis import counted

DELAY_MS = 3000.0
"""The fixed delay of each send: longer than a retransmitted SYN takes, and shorter than the usual timeout of 5 s."""
DELAY_RANGE_MS = 20.0
"""The width of the fixed delay's range. It is not 0, because some programs cannot draw from an empty range."""
WRITES = 24
STAGGER_S = 0.02
"""The pause between the writes of a burst, so that they do not overflow a small listen backlog."""
SECOND_WAVE = 1.65
"""The multiple of the fixed delay after which a write that a follower still lacks has waited for another send."""
SILENCE_SHARE = 0.2
"""The shortest time without any arrival at a follower that separates two waves, as a share of the fixed delay."""
OVERTIME_MS = 2500.0
ARRIVAL_GRACE_MS = 1000.0
"""The extra time to wait for a write that is overdue at a follower.

A leader that was blocked may have sent it just before.
"""
EXERCISE_CONCURRENCY = 10
FEWEST_LATE = 8
"""How many arrivals of a burst's writes at followers must be late to show that the leader's sends queue.

With five followers, a pool of more than 112 workers goes unnoticed.
"""

QUEUE_DEFECTS = (defects.POOL, defects.REQUESTS_QUEUE)
READ_THE_CODE = f"look in the leader for a thread pool, semaphore or lock around its sends, or {RUN_AGAIN}"


class Waves(NamedTuple):
    """The arrivals of a burst's writes at the followers, split at a silence: a time in which nothing arrived.

    `first` came before the silence, and `rest` are known to have come after it.
    """

    first: list[Copy]
    rest: list[Copy]
    silence_ms: tuple[float, float]


def _second_wave_ms(tracker: Tracker, delay_ms: float) -> float:
    """The earliest time at which a send can reach its follower if it has first waited for the delay of another send."""
    return tracker.writes[0].begun_ms + 2 * (delay_ms - DELAY_RANGE_MS)


def _arrivals(tracker: Tracker, delay_ms: float) -> list[tuple[float, Copy]]:
    """The arrivals of the tracked writes at the followers, in order, each with an upper bound of its time.

    At the full quorum, a response that has waited for the followers proves that they have the write. On a busy machine,
    it does so sooner than the polls.
    """
    waits = not any(map(tracker.subject.has, (defects.SUCCESS_WITHOUT_QUORUM, defects.QUORUM_IGNORED)))

    def arrival_ms(write: Tracked, copy: Copy) -> float:
        has_waited = max(copy.absent_ms, write.begun_ms + delay_ms - DELAY_RANGE_MS) < write.acknowledged_ms
        return min(copy.present_ms, write.acknowledged_ms) if waits and has_waited else copy.present_ms

    found = [(arrival_ms(write, copy), copy) for write in tracker.writes for copy in write.copies if copy.has_arrived]
    return sorted(found, key=lambda each: each[0])


def _waves(tracker: Tracker, delay_ms: float) -> Waves | None:
    """Split the copies into two waves; `None` if there are no clear waves.

    The waves are separated by a silence in which the followers served reads but got no copy, and which lasted until a
    second delay could have ended.
    """
    arrivals = _arrivals(tracker, delay_ms)
    for size, ((silent_ms, _), (next_ms, _)) in enumerate(itertools.pairwise(arrivals), 1):
        late_ms = max(tracker.writes[0].begun_ms + SECOND_WAVE * delay_ms, silent_ms + SILENCE_SHARE * delay_ms)
        if silent_ms < arrivals[0][0] + delay_ms and next_ms >= max(late_ms, _second_wave_ms(tracker, delay_ms)):
            rest = [copy for copy in tracker.copies if copy.absent_ms > late_ms]
            if any(copy.has_arrived for copy in rest) and ran_between(tracker.follower_reads_ms, silent_ms, next_ms):
                return Waves([copy for _, copy in arrivals[:size]], rest, (silent_ms, next_ms))
    return None


# --- one write ---


async def single_write(subject: Subject, delay_ms: float) -> Tracker:
    """Make one write under a fixed delay, and track it until its response and copies have arrived or are overdue."""
    async with tracking(subject) as tracker:
        write = tracker.write()
        tracker.poll([write])

        def is_over() -> bool:
            last_ms = max([write.begun_ms, *(copy.present_ms for copy in write.copies if copy.has_arrived)])
            # A blocked leader sends its copies only when it runs again, so measure up to the last read it served.
            is_overdue = max(tracker.leader_reads_ms, default=0.0) > last_ms + SECOND_WAVE * delay_ms + OVERTIME_MS
            return write.is_complete or (is_overdue and write.put is not None)

        await tracker.wait(is_over, write.begun_ms + (len(write.copies) + 1) * delay_ms + OVERTIME_MS)
        await tracker.wait_for_copies(write, ARRIVAL_GRACE_MS)
    return tracker


def found_delay_in_follower(subject: Subject, undelayed: Tracked, delayed: Tracked, delay_ms: float) -> None:
    """Report that only the followers' variables delay a write."""
    quick_ms = max(copy.present_ms for copy in undelayed.copies if copy.has_arrived) - undelayed.begun_ms
    evidence = (
        f"a delay of {delay_ms / 1000:g} s has its effect when the followers have it; when only the leader has it, the "
        f"copies arrive within {quick_ms:.0f} ms"
    )
    picture = by_write([undelayed, delayed], "Write 1: only the leader has the delay. Write 2: the followers too.")
    subject.found(defects.DELAY_IN_FOLLOWER, evidence, picture, recipes.DELAY_IN_FOLLOWER)


def judge_single_write(subject: Subject, tracker: Tracker, delay_ms: float) -> None:
    """Judge whether the sends of one write are concurrent.

    The defect is reported only once two writes have shown it.
    """
    [write], waves = tracker.writes, _waves(tracker, delay_ms)
    arrived = sorted(copy.present_ms - write.begun_ms for copy in write.copies if copy.has_arrived)
    times = ", ".join(f"{ms / 1000:.1f}" for ms in arrived)
    evidence = f"{subject.at_quorum}every delay {delay_ms / 1000:g} s, one write: its copies arrived after {times} s"
    # Sends that sleep in an event loop without yielding go out together, after the sum of their delays.
    adds_up = len(write.copies) > 2 and write.delayed_ms > (len(write.copies) - 0.5) * delay_ms
    if waves is not None or adds_up:
        defect = defects.POOL if waves is not None and len(waves.first) > 1 else defects.ONE_BY_ONE
        if defect in subject.suspected:
            lacking = len(write.copies) - len(arrived)
            evidence += f", and {lacking} later still" if lacking else ""
            picture = by_follower([write], "When the copies of one write arrived.")
            subject.found(defect, evidence, picture, recipes.SENDS_QUEUE)
            why = "the sends of a single write queue already"
            return subject.conclude(ProbeOutcome.SKIPPED, why, defects.ONE_BY_ONE, *QUEUE_DEFECTS)
        subject.suspected.add(defect)
    elif len(write.copies) < 2:
        return subject.conclude(ProbeOutcome.SKIPPED, "needs at least two followers", defects.ONE_BY_ONE)
    elif len(arrived) >= 2 and arrived[-1] < 2 * delay_ms * 0.95:
        return subject.conclude(ProbeOutcome.OK, evidence, defects.ONE_BY_ONE)
    return subject.conclude(ProbeOutcome.UNDECIDED, evidence, defects.ONE_BY_ONE, advice=READ_THE_CODE)


# --- concurrent writes ---


async def burst(tracker: Tracker) -> list[asyncio.Task[bool | None]]:
    """Begin `WRITES` concurrent writes, each followed by a read at the leader, and return the tasks of the reads.

    The reads that finish show how many requests the leader handles at once.
    """
    subject, reads = tracker.subject, []
    for _ in range(WRITES):
        write = tracker.write()
        await asyncio.sleep(STAGGER_S)
        reads.append(tracker.run(subject.holds(subject.leader, write.key, write.value)))
    return reads


async def _keys_at_leader(subject: Subject, writes: Sequence[Tracked], until_ms: float) -> int | None:
    """How many of these writes can be read at the leader by `until_ms`; `None` if it does not respond in time."""
    lacking, count = list(writes), None
    with suppress(TimeoutError):
        async with asyncio.timeout((until_ms - subject.target.now_ms()) / 1000):
            while lacking:
                await asyncio.sleep(0.5)
                lacking = [w for w in lacking if not await subject.holds(subject.leader, w.key, w.value)]
                count = len(writes) - len(lacking)
    return count


class Bursts:
    """Judges whether the sends of concurrent writes wait for each other, from one burst of writes or several.

    `holds_lock` says that a write which waits for its quorum is known to hold up other writes. Otherwise the keys that
    can be read at the leader show how many writes it has begun.
    """

    def __init__(self, subject: Subject, *, holds_lock: bool) -> None:
        self.is_drained = True
        """Whether all responses and copies of the latest burst have arrived."""
        self.had_waves = False
        """Whether the latest burst of writes reached the followers in separate waves.

        If that gave no verdict, another burst may confirm the waves.
        """
        self._subject = subject
        self._holds_lock = holds_lock
        self._sizes: list[int] = []

    async def probe(self, delay_ms: float) -> None:
        """Send one burst of concurrent writes under this fixed delay, and judge whether their sends queued."""
        subject = self._subject
        async with tracking(subject) as tracker:
            reads = await burst(tracker)
            begun_ms = tracker.writes[0].begun_ms
            at_leader = await _keys_at_leader(subject, tracker.writes, begun_ms + 0.95 * delay_ms)
            served = sum(read.done() and read.result() is not None for read in reads)
            await tracker.wait(lambda: False, begun_ms + delay_ms + 1000 * WRITES * STAGGER_S)
            tracker.poll(tracker.writes)
            await self._await_second_wave(tracker, delay_ms)
        copies, waves = tracker.copies, _waves(tracker, delay_ms)
        self.is_drained = all(write.is_complete for write in tracker.writes)
        self.had_waves = waves is not None and len(waves.rest) >= FEWEST_LATE
        setting = f"{subject.at_quorum}every delay {delay_ms / 1000:g} s, {WRITES} writes at once"
        if waves is not None and self.had_waves:
            # A leader whose threads are all busy has begun about as many writes as it has served reads.
            begun = 1 if self._holds_lock else max(served, 1) if at_leader is None else at_leader
            return self._judge_waves(tracker, waves, begun, setting, is_long=delay_ms >= DELAY_MS)
        in_time = sum(ms < _second_wave_ms(tracker, delay_ms) for ms, _ in _arrivals(tracker, delay_ms))
        evidence = f"{setting}: {in_time} of {len(copies)} copies arrived before a second delay could end"
        if in_time > len(copies) - FEWEST_LATE:
            return subject.conclude(ProbeOutcome.OK, evidence, *QUEUE_DEFECTS)
        why = f"{evidence}, but not in waves: the leader or the machine is too slow to tell"
        return subject.conclude(ProbeOutcome.UNDECIDED, why, *QUEUE_DEFECTS, advice=READ_THE_CODE)

    async def _await_second_wave(self, tracker: Tracker, delay_ms: float) -> None:
        """Wait until all copies have arrived, or a second wave is over."""
        copies, now_ms = tracker.copies, self._subject.target.now_ms

        def is_complete() -> bool:
            return all(copy.has_arrived for copy in copies)

        await tracker.wait(lambda: any(c.has_arrived for c in copies), now_ms() + delay_ms + OVERTIME_MS)
        await tracker.wait(lambda: is_complete() or bool(_waves(tracker, delay_ms)), now_ms() + delay_ms + OVERTIME_MS)
        await tracker.wait(is_complete, now_ms() + min(delay_ms / 2, 2000))

    def _judge_waves(self, tracker: Tracker, waves: Waves, at_leader: int, setting: str, *, is_long: bool) -> None:
        subject, copies, size = self._subject, tracker.copies, len(waves.first)
        silent_s = (waves.silence_ms[1] - waves.silence_ms[0]) / 1000
        evidence = f"{setting}: the copies stood still at {size} of {len(copies)} for {silent_s:.1f} s"
        handled, arrived = math.ceil(size / len(subject.followers)), sum(copy.has_arrived for copy in copies)
        picture = by_follower(tracker.writes, "When the copies of concurrent writes arrived, until the second wave.")
        serves_reads = ran_between(tracker.leader_reads_ms, *waves.silence_ms)
        is_repeated = any(abs(size - earlier) <= size // 10 for earlier in self._sizes)
        self._sizes.append(size)
        limits_requests = 0 < at_leader < WRITES and abs(at_leader - handled) <= min(handled // 2, 2)
        limits_requests &= size % len(subject.followers) == 0
        is_plain = is_long and serves_reads and 2 * size <= len(copies) and not limits_requests
        if arrived > max(4 * size, len(copies) - FEWEST_LATE):
            subject.conclude(
                ProbeOutcome.OK, f"{evidence}; the others followed together, as in a batch", *QUEUE_DEFECTS
            )
        elif arrived > 4 * size or not (is_plain or is_repeated):
            why = f"{evidence}, which a stall of the machine may explain"
            subject.conclude(ProbeOutcome.UNDECIDED, why, *QUEUE_DEFECTS, advice=READ_THE_CODE)
        elif limits_requests:
            evidence += f"; the leader handled {counted(handled, 'write')} at a time"
            if handled < EXERCISE_CONCURRENCY:
                subject.found(defects.REQUESTS_QUEUE, evidence, picture, recipes.burst(WRITES))
                subject.conclude(ProbeOutcome.SKIPPED, "requests queue before their sends can", defects.POOL)
            else:
                subject.conclude(ProbeOutcome.OK, evidence, *QUEUE_DEFECTS)
        elif serves_reads or handled < at_leader:
            subject.found(defects.POOL, evidence, picture, recipes.burst(WRITES))
            if at_leader >= EXERCISE_CONCURRENCY or (serves_reads and not at_leader):
                subject.conclude(
                    ProbeOutcome.OK, "the leader served requests while sends queued", defects.REQUESTS_QUEUE
                )
            else:
                why = f"the leader took only {counted(at_leader, 'write')}, perhaps because its sends queue"
                advice = "cure the pool, and check again"
                subject.conclude(ProbeOutcome.UNDECIDED, why, defects.REQUESTS_QUEUE, advice=advice)
        else:
            why = f"{evidence}, but the leader stood still too"
            subject.conclude(ProbeOutcome.UNDECIDED, why, *QUEUE_DEFECTS, advice=READ_THE_CODE)
