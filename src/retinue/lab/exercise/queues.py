"""Probes for sends that wait for each other.

If every send is delayed by the same long time, concurrent sends arrive in one wave, and sends that queue for a
sleeping worker in several. A busy machine smears a wave, but does not fall silent between two while it serves reads.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Sequence
from typing import NamedTuple

from retinue.checking.diagnosis import counted
from retinue.lab.exercise import faults
from retinue.lab.exercise.findings import Verdict
from retinue.lab.exercise.subject import Subject
from retinue.lab.exercise.tracking import Copy, Tracked, Tracker, by_follower, by_write, ran_between, tracking

DELAY_MS = 3000.0
"""Longer than a retransmitted SYN takes, and shorter than the usual timeout of 5 s."""
DELAY_RANGE_MS = 20.0
"""Some programs cannot draw from an empty range."""
WRITES = 24
STAGGER_S = 0.02
"""Between the writes of the burst, so that they do not overflow a small listen backlog."""
SECOND_WAVE = 1.65
"""A copy that is still absent after so many delays has waited for another send."""
SILENCE_MS = 600.0
OVERTIME_MS = 2500.0
EXERCISE_CONCURRENCY = 10
FEWEST_LATE = 8

QUEUE_FAULTS = (faults.POOL, faults.REQUESTS_QUEUE)


class Waves(NamedTuple):
    """The copies that arrived before a silence, and those that are known to have arrived after it."""

    first: list[Copy]
    rest: list[Copy]
    silence_ms: tuple[float, float]


def _second_wave_ms(tracker: Tracker) -> float:
    """The earliest that a send can arrive which has waited for another."""
    return tracker.writes[0].begun_ms + 2 * (DELAY_MS - DELAY_RANGE_MS)


def _arrival_ms(write: Tracked, copy: Copy) -> float:
    """At the full quorum, a response that has waited shows the copies sooner than the polls of a busy machine do."""
    has_waited = max(copy.absent_ms, write.begun_ms + DELAY_MS - DELAY_RANGE_MS) < write.acknowledged_ms
    return min(copy.present_ms, write.acknowledged_ms) if has_waited and copy.has_arrived else copy.present_ms


def _waves(tracker: Tracker) -> Waves | None:
    """Split the copies at a silence of running followers that lasted until a second delay could have ended."""
    begun_ms = tracker.writes[0].begun_ms
    second_ms = _second_wave_ms(tracker)
    arrivals = [(copy, _arrival_ms(write, copy)) for write in tracker.writes for copy in write.copies]
    first = [copy for copy, ms in arrivals if ms < second_ms]
    if not first:
        return None
    silent_ms = max(ms for _, ms in arrivals if ms < second_ms)
    late_ms = max(begun_ms + SECOND_WAVE * DELAY_MS, silent_ms + SILENCE_MS)
    rest = [copy for copy in tracker.copies if copy.absent_ms > late_ms]
    is_silent = late_ms < second_ms and ran_between(tracker.follower_reads_ms, silent_ms, second_ms)
    return Waves(first, rest, (silent_ms, second_ms)) if is_silent and any(c.has_arrived for c in rest) else None


async def _await_second_wave(tracker: Tracker) -> None:
    """Wait until all copies have arrived, or a second wave is over."""
    begun_ms, copies = tracker.writes[0].begun_ms, tracker.copies

    def is_late(copy: Copy) -> bool:
        return copy.has_arrived and copy.absent_ms > begun_ms + SECOND_WAVE * DELAY_MS

    def is_complete() -> bool:
        return all(copy.has_arrived for copy in copies)

    if not await tracker.wait(lambda: any(copy.has_arrived for copy in copies), begun_ms + SECOND_WAVE * DELAY_MS):
        return
    await tracker.wait(lambda: is_complete() or any(map(is_late, copies)), begun_ms + 2 * DELAY_MS + OVERTIME_MS)
    await tracker.wait(is_complete, tracker.subject.target.now_ms() + (1000 if len(tracker.writes) > 1 else 500))


async def single_write(subject: Subject) -> Tracker:
    """One write under the fixed delay."""
    async with tracking(subject) as tracker:
        write = tracker.write()
        tracker.poll([write])
        await _await_second_wave(tracker)
        if all(copy.has_arrived for copy in write.copies):
            await tracker.wait(lambda: write.put is not None, subject.target.now_ms() + 1000)
    return tracker


def delayed_share(write: Tracked) -> float:
    """A lower bound of the longest delay of a copy that arrived, as a share of the fixed delay."""
    return max((copy.absent_ms - write.begun_ms for copy in write.copies if copy.has_arrived), default=0.0) / DELAY_MS


def found_delay_in_follower(subject: Subject, undelayed: Tracked, delayed: Tracked) -> None:
    """Report that only the followers' variables delay a write."""
    quick_ms = max(copy.present_ms for copy in undelayed.copies if copy.has_arrived) - undelayed.begun_ms
    evidence = (
        f"a delay of {DELAY_MS / 1000:g} s has its effect when the followers have it; when only the leader has it, the "
        f"copies arrive within {quick_ms:.0f} ms"
    )
    picture = by_write([undelayed, delayed], "Write 1: only the leader has the delay. Write 2: the followers too.")
    lines = ["# but set the delays to 0 on the followers", f"time {subject.curl_write('a', '1')}"]
    subject.found(faults.DELAY_IN_FOLLOWER, evidence, picture, *lines)


def judge_single_write(subject: Subject, tracker: Tracker) -> None:
    """Judge whether the sends of one write are concurrent."""
    [write], waves = tracker.writes, _waves(tracker)
    arrived = sorted(copy.present_ms - write.begun_ms for copy in write.copies if copy.has_arrived)
    times = ", ".join(f"{ms / 1000:.1f}" for ms in arrived)
    evidence = f"{subject.at_quorum}every delay {DELAY_MS / 1000:g} s, one write: its copies arrived after {times} s"
    if waves is not None:
        lacking = len(write.copies) - len(arrived)
        evidence += f", and {lacking} later still" if lacking else ""
        picture = by_follower([write], "When the copies of one write arrived.")
        fault = faults.ONE_BY_ONE if len(waves.first) == 1 else faults.POOL
        subject.found(fault, evidence, picture, f"time {subject.curl_write('a', '1')}")
        subject.conclude(Verdict.SKIPPED, "the sends of a single write queue already", faults.ONE_BY_ONE, *QUEUE_FAULTS)
    elif len(arrived) >= min(2, len(write.copies)) and arrived[-1] < 2 * DELAY_MS * 0.95:
        subject.conclude(Verdict.OK, evidence, faults.ONE_BY_ONE)
    else:
        subject.conclude(Verdict.UNDECIDED, evidence, faults.ONE_BY_ONE)


async def _burst(tracker: Tracker) -> list[asyncio.Task[bool | None]]:
    """Begin the writes, and after each a read at the leader: those that return show how many requests it takes."""
    subject, reads = tracker.subject, []
    for _ in range(WRITES):
        write = tracker.write()
        await asyncio.sleep(STAGGER_S)
        reads.append(tracker.run(subject.holds(subject.leader, write.key, write.value)))
    return reads


def _burst_line(subject: Subject) -> str:
    return f"time (for i in $(seq {WRITES}); do {subject.curl_write('a$i', '1')} & done; wait)"


async def _keys_at_leader(subject: Subject, writes: Sequence[Tracked], until_ms: float) -> int | None:
    """How many of these writes the leader shows; `None` if it does not respond in time."""
    try:
        async with asyncio.timeout((until_ms - subject.target.now_ms()) / 1000):
            return sum([bool(await subject.holds(subject.leader, write.key, write.value)) for write in writes])
    except TimeoutError:
        return None


async def probe_burst(subject: Subject, *, holds_lock: bool) -> None:
    """Judge whether the sends of concurrent writes wait for each other, under the fixed delay.

    `holds_lock`: a write that waits is known to hold up others. Else the keys on the leader show how many it has begun.
    """
    async with tracking(subject) as tracker:
        reads = await _burst(tracker)
        begun_ms = tracker.writes[0].begun_ms
        await asyncio.sleep(0.5)
        at_leader = await _keys_at_leader(subject, tracker.writes, begun_ms + 0.95 * DELAY_MS)
        if at_leader is None:  # Its threads are all busy: with about as many writes as it served reads.
            at_leader = max(sum(read.done() for read in reads), 1)
        await tracker.wait(lambda: False, begun_ms + DELAY_MS + 1000 * WRITES * STAGGER_S)
        tracker.poll(tracker.writes)
        await _await_second_wave(tracker)
    copies, waves = tracker.copies, _waves(tracker)
    setting = f"{subject.at_quorum}every delay {DELAY_MS / 1000:g} s, {WRITES} writes at once"
    if waves is not None and len(waves.rest) >= FEWEST_LATE:
        return _judge_waves(subject, tracker, waves, 1 if holds_lock else at_leader, setting)
    in_time = sum(
        _arrival_ms(write, copy) < _second_wave_ms(tracker) for write in tracker.writes for copy in write.copies
    )
    evidence = f"{setting}: {in_time} of {len(copies)} copies arrived before a second delay could end"
    is_one_wave = in_time > len(copies) - FEWEST_LATE
    if is_one_wave:
        return subject.conclude(Verdict.OK, evidence, *QUEUE_FAULTS)
    why = "but not in waves: the leader or the machine is too slow to tell"
    return subject.conclude(Verdict.UNDECIDED, f"{evidence}, {why}", *QUEUE_FAULTS)


def _judge_waves(subject: Subject, tracker: Tracker, waves: Waves, at_leader: int, setting: str) -> None:
    followers, size = len(subject.followers), len(waves.first)
    silent_s = (waves.silence_ms[1] - waves.silence_ms[0]) / 1000
    evidence = f"{setting}: the copies stood still at {size} of {len(tracker.copies)} for {silent_s:.1f} s"
    handled = math.ceil(size / followers)
    is_batched = sum(copy.has_arrived for copy in tracker.copies) > 4 * size
    picture = by_follower(tracker.writes, "When the copies of concurrent writes arrived. Later waves are not shown.")
    lines = _burst_line(subject)
    if is_batched:
        subject.conclude(Verdict.OK, f"{evidence}; the others followed together, as in a batch", *QUEUE_FAULTS)
    elif size % followers == 0 and 0 < at_leader < WRITES and abs(at_leader - handled) <= min(handled // 2, 2):
        evidence += f"; the leader handled {counted(handled, 'write')} at a time"
        if handled < EXERCISE_CONCURRENCY:
            subject.found(faults.REQUESTS_QUEUE, evidence, picture, lines)
        subject.conclude(Verdict.OK, evidence, *QUEUE_FAULTS)
    elif handled < at_leader < WRITES or ran_between(tracker.leader_reads_ms, *waves.silence_ms):
        subject.found(faults.POOL, evidence, picture, lines)
        subject.conclude(Verdict.OK, "the leader took more writes than it sent", faults.REQUESTS_QUEUE)
    else:
        subject.conclude(Verdict.UNDECIDED, f"{evidence}, but the leader stood still too", *QUEUE_FAULTS)


async def probe_random_burst(subject: Subject, longest_ms: float) -> None:
    """The same under random delays, where only a small pool shows: copies come far later than any delay."""
    late_ms = 1.5 * longest_ms + 1000
    async with tracking(subject) as tracker:
        await _burst(tracker)
        begun_ms = subject.target.now_ms()
        await tracker.wait(lambda: False, begun_ms + longest_ms)
        tracker.poll(tracker.writes)
        await tracker.wait(lambda: all(write.is_complete for write in tracker.writes), begun_ms + 2 * late_ms)
    late = [copy for copy in tracker.copies if copy.has_arrived and copy.absent_ms > begun_ms + late_ms]
    evidence = (
        f"largest delay {longest_ms:g} ms, {WRITES} writes at once: {len(late)} of {len(tracker.copies)} copies "
        f"took more than {late_ms / 1000:.1f} s"
    )
    prompt_reads = tracker.writes[-1].stall_ms < (subject.target.now_ms() - begun_ms - longest_ms) / 4
    if len(late) >= FEWEST_LATE and prompt_reads:
        picture = by_follower(tracker.writes, "When the copies of concurrent writes arrived.")
        subject.found(faults.POOL, evidence, picture, _burst_line(subject))
    elif late:
        subject.conclude(Verdict.UNDECIDED, f"{evidence}, which a busy machine may explain", faults.POOL)
    else:
        subject.conclude(Verdict.OK, f"{evidence}; only a small pool would show", faults.POOL)
