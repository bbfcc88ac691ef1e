"""Verdicts on the writes that have failed during any of the probes.

A write that fails with all nodes up rules out the verdict `ok`. It is reported as a defect only if a timeout on a busy
machine cannot explain it: if failures come much sooner than successes, or hit the writes of one key and spare other
keys under the same load.
"""

import asyncio
import math
from collections.abc import Sequence
from statistics import median

from retinue.lab.grader.probes import defects, recipes
from retinue.lab.grader.probes.findings import RUN_AGAIN, Grid, ProbeOutcome, Tone
from retinue.lab.grader.probes.subject import WRITE_TIMEOUT_MS, Put, Subject
from retinue.lab.grader.probes.waiting import MARGIN_MS

RACERS = 5
"""The number of concurrent writes to one key in each round of `probe_failed_writes`.

As many go to other keys, which makes ten at a time, as in the exercise.
"""
ROUNDS, FEWEST_ROUNDS = 20, 3
LIMIT_MS = 25_000.0
CHANCE = 1e-5
SHOWN_WRITES = 8

READ_THE_LOG = f"look for the failed writes in the leader's log and raise its timeouts, or {RUN_AGAIN}"


def _failed(subject: Subject) -> list[Put]:
    return [put for put in subject.healthy_writes if not put.is_acknowledged]


def _tally(subject: Subject) -> str:
    failed, count = _failed(subject), len(subject.healthy_writes)
    if not failed:
        return f"with all nodes up, {count} of {count} writes were acknowledged"
    return f"with all nodes up, {len(failed)} of {count} writes failed, the last with: {failed[-1].response_text}"


def statuses(puts: Sequence[Put]) -> Grid:
    """A grid for the report, with the HTTP status of each of the last `SHOWN_WRITES` of these failed writes."""
    row: list[tuple[str, Tone]] = [(str(put.written.status or "none"), "bad") for put in puts]
    columns = [f"write {number}" for number in range(1, len(row) + 1)]
    return Grid("The status of each failed write.", columns, {"leader": row}).last(SHOWN_WRITES, "writes")


async def probe_failed_writes(subject: Subject, longest_ms: float, *, has_raced: bool) -> None:
    """Find out why writes have failed. `has_raced`: an earlier probe has written to one key concurrently."""
    raced: list[Put] = []
    apart: list[Put] = []
    ends_ms, early_rounds = subject.target.now_ms() + LIMIT_MS, 0
    for number in range(ROUNDS):
        is_settled = (has_raced or number >= FEWEST_ROUNDS) and not any(put.reports_failure for put in _failed(subject))
        if is_settled or subject.target.now_ms() > ends_ms:
            return
        if not number:
            subject.progress("concurrent writes of one key, and of several")
        keys = ["", subject.new_name()] * RACERS
        puts = await asyncio.gather(*(subject.put(key, WRITE_TIMEOUT_MS + longest_ms) for key in keys))
        apart += puts[::2]
        raced += puts[1::2]
        early_rounds += _fails_early(puts, longest_ms)
        hit = sum(put.reports_failure and put.written.latency_ms < longest_ms + MARGIN_MS for put in raced)
        others = sum(not put.is_acknowledged for put in apart)
        if _chance(hit, others) < CHANCE:
            why = f"{hit} of {len(raced)} concurrent writes of one key failed, and {others} of as many to other keys"
        elif early_rounds >= FEWEST_ROUNDS:
            why = "they failed too soon for a timeout"
        else:
            continue
        subject.found(
            defects.WRITES_FAIL, f"{_tally(subject)}; {why}", statuses(_failed(subject)), recipes.RACING_WRITES_FAIL
        )
        return


def _fails_early(puts: Sequence[Put], longest_ms: float) -> bool:
    """Whether one of these concurrent writes failed in less than half the usual latency of the successful ones."""
    successes_ms = [put.written.latency_ms for put in puts if put.is_acknowledged]
    usual_ms = min(median(successes_ms or [0]), longest_ms)
    return any(put.reports_failure and put.written.latency_ms < usual_ms / 2 for put in puts)


def _chance(hit: int, others: int) -> float:
    """The probability that, by chance alone, at least `hit` of `hit + others` failures fall into one given group.

    The writes form two groups of equal size.
    """
    count = hit + others
    return sum(math.comb(count, fewer) for fewer in range(others + 1)) / (1 << count)


def judge_all_writes(subject: Subject) -> None:
    """Revise the verdicts on failed writes in the light of the writes of all probes."""
    if subject.verdict(defects.WRITES_FAIL) is ProbeOutcome.OK:
        if _failed(subject):
            subject.doubt(defects.WRITES_FAIL, _tally(subject), READ_THE_LOG)
        elif subject.healthy_writes:
            subject.conclude(ProbeOutcome.OK, _tally(subject), defects.WRITES_FAIL)
    if put := subject.failure_in_body:
        subject.found(
            defects.FAILURE_IN_BODY,
            f"a write got {put.response_text}",
            statuses([put]),
            recipes.RACING_WRITES_FAIL_IN_BODY,
        )
