"""The probe for responses that come before the quorum, on nodes that cannot be stopped.

It counts the copies of a write right after its acknowledgement. A busy machine can only raise that count. Too few
copies alone prove nothing, though, because a follower may confirm a write before its reads return it, and the user may
not have listed every follower. So a defect needs one of two patterns that neither explains:

- Most writes have the same count above 0, none has less, and some stay there for a while. The leader then waits for
  that many followers. Followers that show writes late would scatter the counts, since their delays are random.
- The responses come much sooner than the stated delays let a quorum confirm. Measured delays alone will not do,
  because they include the time that a follower takes to show a write.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from statistics import mean
from typing import NamedTuple

from retinue.checking.diagnosis import counted
from retinue.exercise.probes import defects
from retinue.exercise.probes.findings import Grid, Tone, Verdict
from retinue.exercise.probes.subject import WRITE_TIMEOUT_MS, Subject
from retinue.lab.loads import closed_loop

DEFECTS = (defects.LEADER_COUNTED, defects.SUCCESS_WITHOUT_QUORUM)
EXERCISE_FOLLOWERS = 5
CONCURRENCY = 3
FIRST_WRITES = 12
"""The probe ends after so many writes if all of them had their quorum."""
MOST_WRITES = 36
FEWEST_WRITES, FEWEST_SHORT = 24, 5
"""A pattern must hold in so many writes, and so many must still show it after the grace period."""
GRACE_MS = 150.0
"""A follower has this long to show a write that it has confirmed, and longer if reads are slow."""
HASTY_SHARE = 1 / 3
"""Responses that take this share of the time that the quorum needs on average have not waited for it."""
LIMIT_MS = 25_000.0
SHOWN_WRITES = 12


class Acknowledged(NamedTuple):
    """An acknowledged write. A follower that could not be read counts as having it."""

    latency_ms: float
    copies: int
    """Right after the response."""
    holders: Sequence[str]
    """The followers that had it after the grace period, or at once if they were enough."""


async def probe_early_responses(subject: Subject, slowest_ms: float) -> None:
    """Write, and count the copies. `slowest_ms` is the longest that a single write took to reach all followers."""
    quorum, now_ms = subject.quorum, subject.target.now_ms
    if not quorum:
        return subject.conclude(Verdict.SKIPPED, "needs --write-quorum", *DEFECTS)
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
        held = await asyncio.gather(*(subject.holds(node, put.key, put.value) for node in subject.followers))
        return [node for node, has in zip(subject.followers, held, strict=True) if has is not False]

    first = holders = await read_holders()
    if len(first) < quorum:
        read_ms = subject.target.now_ms() - put.written.ended_ms
        await asyncio.sleep(max(GRACE_MS, read_ms) / 1000)
        holders = await read_holders()
    return Acknowledged(put.written.latency_ms, len(first), holders)


def judge_early_responses(subject: Subject, writes: Sequence[Acknowledged], quorum: int, delay_ms: float) -> None:
    """Judge writes under delays of up to `delay_ms`. Only dead followers could show an `ok`, so none is given."""
    early = sum(write.copies < quorum for write in writes)
    if not early:
        return None
    floor, latency_ms = min(write.copies for write in writes), mean(write.latency_ms for write in writes)
    knows_all = len(subject.followers) >= EXERCISE_FOLLOWERS
    if floor:
        short = [write for write in writes if len(write.holders) == floor]
        is_clear = knows_all and sum(write.copies == floor for write in writes) >= FEWEST_WRITES
        seen = f"were on only {counted(floor, 'follower')}"
    else:
        short = [write for write in writes if len(write.holders) < quorum]
        quorum_ms = delay_ms * quorum / (max(len(subject.followers), EXERCISE_FOLLOWERS) + 1)
        is_clear = subject.max_delay_ms is not None and latency_ms < HASTY_SHARE * quorum_ms
        seen = "still lacked their quorum"
    if is_clear and len(short) >= FEWEST_SHORT and len(writes) >= FEWEST_WRITES:
        evidence = (
            f"quorum {quorum}: {len(writes)} writes were acknowledged after {latency_ms:.0f} ms on average, and "
            f"{GRACE_MS:g} ms later {len(short)} of them {seen}"
        )
        defect = defects.LEADER_COUNTED if 0 < floor == quorum - 1 else defects.SUCCESS_WITHOUT_QUORUM
        lines = [subject.curl_write("a", "1"), *subject.curl_read_all("a")]
        return subject.found(defect, evidence, _grid(subject.followers, short[:SHOWN_WRITES]), *lines)
    why = f"quorum {quorum}: {early} of {len(writes)} writes had too few copies right after their acknowledgement, but "
    if knows_all:
        why += "a follower may confirm a write before its reads return it"
        advice = "let followers store before they confirm, and check with delays of 0 to 1000 ms on an idle machine"
    else:
        why += "followers that are not listed may have confirmed them"
        advice = f"list all {EXERCISE_FOLLOWERS} followers in --followers"
    if subject.max_delay_ms is None:
        advice = f"state the leader's largest delay in --max-delay-ms, {advice}"
    return subject.conclude(Verdict.UNDECIDED, why, *DEFECTS, advice=f"{advice}, or give the project's folder")


def _grid(followers: Sequence[str], writes: Sequence[Acknowledged]) -> Grid:
    rows: dict[str, list[tuple[str, Tone]]] = {
        node: [("A", "good") if node in write.holders else ("none", "bad") for write in writes] for node in followers
    }
    columns = [f"key {number}" for number in range(1, len(writes) + 1)]
    return Grid(f"Writes with too few copies, at least {GRACE_MS:g} ms after their acknowledgement.", columns, rows)
