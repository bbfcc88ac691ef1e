"""The probe for queues in a leader whose delays are random.

Under such delays only a long queue shows: writes reach the followers far later than any delay explains. The leader's
sends may have queued, or the requests to it, or the machine was busy. So each of the two defects, queued sends and
queued requests, needs evidence of its own.
"""

import asyncio
import math
from collections.abc import Sequence

from retinue.lab.grader.probes import defects, recipes
from retinue.lab.grader.probes.delays import CLEAR_DELAY_MS, FEWEST_WRITES, MARGIN_MS, SingleWrites
from retinue.lab.grader.probes.findings import ProbeOutcome
from retinue.lab.grader.probes.queues import FEWEST_LATE, QUEUE_DEFECTS, READ_THE_CODE, WRITES, burst
from retinue.lab.grader.probes.subject import WRITE_TIMEOUT_MS, Subject
from retinue.lab.grader.probes.tracking import LEADER_POLL_S, Tracked, by_follower, ran_between, tracking

MOST_PAIRS = 16


async def probe_random_burst(subject: Subject, singles: SingleWrites, longest_ms: float) -> None:
    """Send a burst of concurrent writes, and judge whether sends or requests queue in the leader.

    `singles` are the writes that were sent one at a time before. `longest_ms` is the leader's largest delay.
    """
    late_ms, now_ms = 1.5 * longest_ms + 1000, subject.target.now_ms
    async with tracking(subject) as tracker:
        reads = await burst(tracker)
        writes, begun_ms = tracker.writes, now_ms()
        polled_ms = begun_ms + longest_ms
        await tracker.wait(lambda: False, polled_ms)
        stored = [read.done() and bool(read.result()) for read in reads]
        tracker.poll(writes)
        await tracker.wait(lambda: all(write.is_complete for write in writes), begun_ms + 2 * late_ms)
        ended_ms = now_ms()
    late = sum(copy.has_arrived and copy.absent_ms > begun_ms + late_ms for copy in tracker.copies)
    evidence = (
        f"largest delay {longest_ms:g} ms, {WRITES} writes at once: {late} of {len(tracker.copies)} copies "
        f"took more than {late_ms / 1000:.1f} s"
    )
    if not late:
        why = f"{evidence}, so there is no small pool; a larger one shows only with the project's folder"
        return subject.conclude(ProbeOutcome.SKIPPED, why, defects.POOL)
    if late >= FEWEST_LATE and ran_between(tracker.follower_reads_ms, polled_ms, ended_ms):
        picture = by_follower(writes, "When the copies of concurrent writes arrived.")
        taken_ms = [polled_ms if has else _first_sign_ms(write) for write, has in zip(writes, stored, strict=True)]
        sends_waited = _sends_waited(writes, taken_ms, longest_ms)
        serves_reads = ran_between(tracker.leader_reads_ms, polled_ms, ended_ms)
        is_prompt = serves_reads and writes[-1].stall_ms < (ended_ms - polled_ms) / 4
        if is_prompt and (sends_waited or await _writes_overlap(subject, longest_ms)):
            return subject.found(defects.POOL, evidence, picture, recipes.burst(WRITES))
        if not sends_waited and not serves_reads and _block_reads(singles, longest_ms):
            evidence += "; even during a single write, the followers served reads and the leader did not"
            subject.found(defects.REQUESTS_QUEUE, evidence, picture, recipes.burst(WRITES))
            return subject.conclude(ProbeOutcome.SKIPPED, "requests queue before their sends can", defects.POOL)
    why = f"{evidence}, which a queue of requests, a queue of sends or a busy machine may explain"
    return subject.conclude(ProbeOutcome.UNDECIDED, why, *QUEUE_DEFECTS, advice=READ_THE_CODE)


def _first_sign_ms(write: Tracked) -> float:
    """When a write's response, or its arrival at a follower, first showed that the leader had taken the write."""
    return min(write.acknowledged_ms, *(copy.present_ms for copy in write.copies))


async def _writes_overlap(subject: Subject, longest_ms: float) -> bool:
    """Whether the leader works on a second write before it has acknowledged the first, which a lock prevents.

    It must do so twice, because a busy machine can reorder two requests.
    """
    now_ms, overlaps = subject.target.now_ms, 0
    ends_ms = now_ms() + WRITE_TIMEOUT_MS + WRITES * longest_ms
    async with tracking(subject) as tracker:
        while overlaps < 2 and len(tracker.writes) < 2 * MOST_PAIRS and now_ms() < ends_ms:
            first = tracker.write()
            await asyncio.sleep(MARGIN_MS / 1000)
            second = tracker.write()
            tracker.poll([first, second], reads_leader=False)
            await tracker.wait(lambda: all(write.put for write in tracker.writes), ends_ms)
            overlaps += _first_sign_ms(second) + MARGIN_MS < first.acknowledged_ms < math.inf
            await tracker.wait_for_copies(second, longest_ms)
    return overlaps >= 2


def _sends_waited(writes: Sequence[Tracked], taken_ms: Sequence[float], longest_ms: float) -> bool:
    """Whether sends queued: many took longer than any delay, even counted from when the leader had taken their write.

    `taken_ms` has that time for each of the `writes`.
    """
    waits_ms = [
        copy.absent_ms - ms
        for write, ms in zip(writes, taken_ms, strict=True)
        for copy in write.copies
        if copy.has_arrived
    ]
    return sum(ms > longest_ms + CLEAR_DELAY_MS for ms in waits_ms) >= FEWEST_LATE


def _block_reads(singles: SingleWrites, longest_ms: float) -> bool:
    """Whether the leader served no reads for the whole of each slow write, even while it only waited for followers.

    A leader that is merely short of CPU time serves reads between its sends, or takes longer than its delays.
    """
    waiting = 0
    for write in singles.writes:
        latency_ms = write.acknowledged_ms - write.begun_ms
        if latency_ms > CLEAR_DELAY_MS + 2 * max(singles.idle_ms, write.follower_read_ms):
            if write.leader_read_ms < latency_ms - 1000 * LEADER_POLL_S - MARGIN_MS:
                return False
            waiting += latency_ms < longest_ms and _first_sign_ms(write) + MARGIN_MS < write.acknowledged_ms
    return waiting >= FEWEST_WRITES
