"""The probe for a leader that acknowledges writes before their quorum has them, when its nodes cannot be stopped."""

import asyncio
from collections.abc import Sequence
from statistics import mean

from retinue.lab.early_responses import (
    EXERCISE_FOLLOWERS,
    FEWEST_WRITES,
    GRACE_MS,
    MOST_WRITES,
    Acknowledged,
    proof_of_early_responses,
)
from retinue.lab.grader.probes import defects, recipes
from retinue.lab.grader.probes.findings import Grid, ProbeOutcome, Tone
from retinue.lab.grader.probes.subject import WRITE_TIMEOUT_MS, Subject
from retinue.lab.histories.diagnosis import counted
from retinue.lab.loads import closed_loop

DEFECTS = (defects.LEADER_COUNTED, defects.SUCCESS_WITHOUT_QUORUM)
CONCURRENCY = 3
FIRST_WRITES = 12
"""How many writes the probe makes if each of them is on a quorum of followers right after its response."""
LIMIT_MS = 25_000.0
SHOWN_WRITES = 12


async def probe_early_responses(subject: Subject, slowest_ms: float) -> None:
    """Write, and count the copies. `slowest_ms` is the longest that a single write took to reach all followers."""
    quorum, now_ms = subject.quorum, subject.target.now_ms
    if not quorum:
        why = "needs --write-quorum to find the defect, and the project's folder to rule it out"
        return subject.conclude(ProbeOutcome.SKIPPED, why, *DEFECTS)
    subject.progress("counting the copies of acknowledged writes")
    delay_ms = slowest_ms if subject.max_delay_ms is None else min(slowest_ms, subject.max_delay_ms)
    ends_ms = now_ms() + max(LIMIT_MS, FEWEST_WRITES * delay_ms)
    writes: list[Acknowledged] = []

    async def add_write(number: int) -> None:
        is_needed = number < FIRST_WRITES or any(write.copies < quorum for write in writes)
        if is_needed and now_ms() < ends_ms and (write := await _write(subject, quorum, slowest_ms)):
            writes.append(write)

    await closed_loop(range(MOST_WRITES), CONCURRENCY, add_write)
    return judge_early_responses(subject, writes, quorum, delay_ms)


async def _write(subject: Subject, quorum: int, slowest_ms: float) -> Acknowledged | None:
    put = await subject.put(timeout_ms=WRITE_TIMEOUT_MS + CONCURRENCY * slowest_ms)
    if not put.is_acknowledged:
        return None

    async def read_holders() -> list[str]:
        """The followers that have the value of `put`. A follower that cannot be read counts as having it."""
        held = await asyncio.gather(*(subject.holds(node, put.key, put.value) for node in subject.followers))
        return [node for node, has in zip(subject.followers, held, strict=True) if has is not False]

    first = later = await read_holders()
    if len(first) < quorum:
        read_ms = subject.target.now_ms() - put.written.ended_ms
        await asyncio.sleep(max(GRACE_MS, read_ms) / 1000)
        later = await read_holders()
    return Acknowledged(put.written.latency_ms, first, len(later))


def judge_early_responses(subject: Subject, writes: Sequence[Acknowledged], quorum: int, delay_ms: float) -> None:
    """Judge whether the leader responds before its quorum, from writes under delays of up to `delay_ms`.

    The verdict is never `ok`, because only a probe that kills followers could rule the defect out.
    """
    early = sum(write.copies < quorum for write in writes)
    if not early:
        return None
    stated_delay_ms = 0.0 if subject.max_delay_ms is None else delay_ms
    if short := proof_of_early_responses(writes, quorum, len(subject.followers), stated_delay_ms):
        most = max(write.later_copies for write in short)
        evidence = (
            f"quorum {quorum}: {len(writes)} writes were acknowledged after "
            f"{mean(write.latency_ms for write in writes):.0f} ms on average, and {GRACE_MS:g} ms later {len(short)} "
            f"of them were on no more than {counted(most, 'follower')}"
        )
        is_one_short = 0 < min(write.copies for write in writes) == quorum - 1
        defect = defects.LEADER_COUNTED if is_one_short else defects.SUCCESS_WITHOUT_QUORUM
        return subject.found(defect, evidence, _grid(subject.followers, short), recipes.early_response(quorum))
    why = f"quorum {quorum}: {early} of {len(writes)} writes had too few copies right after their acknowledgement. "
    why += "Either the leader does not wait for its quorum, or "
    if len(subject.followers) >= EXERCISE_FOLLOWERS:
        why += "followers confirm a write before their reads return it"
        advice = "let followers store before they confirm, and check with delays of 0 to 1000 ms on an idle machine"
    else:
        why += "followers that are not listed have confirmed them"
        advice = f"list all {EXERCISE_FOLLOWERS} followers in --followers"
    if subject.max_delay_ms is None:
        advice = f"state the leader's largest delay in --max-delay-ms, {advice}"
    return subject.conclude(ProbeOutcome.UNDECIDED, why, *DEFECTS, advice=f"{advice}, or give the project's folder")


def _grid(followers: Sequence[str], writes: Sequence[Acknowledged]) -> Grid:
    rows: dict[str, list[tuple[str, Tone]]] = {
        node: [("A", "good") if node in write.holders else ("none", "bad") for write in writes] for node in followers
    }
    columns = [f"key {number}" for number in range(1, len(writes) + 1)]
    caption = "Writes with too few copies, right after their acknowledgement."
    return Grid(caption, columns, rows).last(SHOWN_WRITES, "writes")
