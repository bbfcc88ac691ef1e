"""Evidence that `--restart` set the write quorum: some writes after each restart, and the verdict on them.

Followers are read right after each acknowledgement. A slow machine can only raise the number of copies found, so too
many copies prove nothing by themselves. `lab/early_responses.py` says when too few refute a quorum.
"""

import asyncio
from collections.abc import Mapping, Sequence
from itertools import pairwise
from statistics import median
from typing import Any

import msgspec
from scipy import stats

from retinue.core.events import Outcome
from retinue.lab.early_responses import GRACE_MS, MOST_WRITES, Acknowledged, proof_of_early_responses
from retinue.lab.experiments.contract import Run, choose_quorum
from retinue.lab.histories.diagnosis import counted
from retinue.lab.loads import closed_loop, new_key_prefix
from retinue.lab.options import ExperimentSettings
from retinue.lab.results import NO, UNDECIDED, YES, QuorumProbe, RunSummary, Verdict, grouped, table
from retinue.lab.targets.contract import Target

WRITES = 20
CONCURRENCY = 5
MIN_WRITES = 10
MIN_SHORT_WRITES = 2
"""How many test writes after a restart must be on fewer followers than the quorum to put that quorum in doubt."""
SIGNIFICANCE = 0.001
MIN_RISE_MS = 50.0
READS_PER_RISE = 5
"""The factor by which a rise in write latency must exceed the latency of a read, to count as a quorum's effect.

Read latencies reflect the load of the machine. The rise must also exceed `MIN_RISE_MS`.
"""

Probes = Sequence[QuorumProbe]


async def switch_quorum(target: Target, settings: ExperimentSettings, quorum: int, run: Run[Any]) -> None:
    """Set the write quorum.

    If the user's `--restart` command does that, record writes in `run` that test its effect.
    """
    await choose_quorum(target, quorum)
    if target.settings is None or not settings.other_server:
        return
    prefix, failures = new_key_prefix(target), 0
    probes = run.probes = run.probes or []
    first_probe = len(probes)

    async def probe(number: int) -> None:
        nonlocal failures
        if failures >= MIN_WRITES or (number >= WRITES and not _short(probes[first_probe:])):
            return
        key, value = f"{prefix}restart{number}", f"write {number}"
        written = await target.write(key, value, quorum)
        if written.outcome is not Outcome.COMMITTED:
            failures += 1
            return
        first = later = await _holders(target, key, value)
        read_ms = target.now_ms() - written.ended_ms
        if first is not None and len(first) < quorum:
            await asyncio.sleep(max(GRACE_MS, read_ms) / 1000)
            later = await _holders(target, key, value)
        if first is None or later is None:
            probes.append(QuorumProbe(quorum, written.latency_ms, read_ms, None))
        else:
            probes.append(QuorumProbe(quorum, written.latency_ms, read_ms, len(first), first, len(later)))

    await closed_loop(range(MOST_WRITES), CONCURRENCY, probe)


async def _holders(target: Target, key: str, value: str) -> tuple[str, ...] | None:
    """The followers that have this value; `None` unless all nodes respond and the leader has it."""
    leader, *followers = target.nodes
    reads = await asyncio.gather(*(target.read(node, key) for node in target.nodes))
    holders = [node for node, seen in zip(target.nodes, reads, strict=True) if seen.cell and seen.cell.value == value]
    is_countable = leader in holders and followers and all(seen.responded for seen in reads)
    return tuple(holders[1:]) if is_countable else None


def with_restarts(summary: RunSummary, settings: ExperimentSettings, probes: Probes) -> RunSummary:
    """The summary with the verdict on the restarts, and its evidence."""
    verdict = restart_verdict(settings, probes)
    rows = [
        {
            "quorum": quorum,
            "writes": len(here),
            "fewest copies": min(_copies(here), default=None),
            "most copies": max(_copies(here), default=None),
            "p50 (ms)": _latency_ms(here),
            "read p50 (ms)": _read_ms(here),
        }
        for quorum, here in grouped(probes, "quorum").items()
    ]
    note = "Copies: followers that had a write when they were read, right after its acknowledgement."
    return msgspec.structs.replace(
        summary,
        tables=[*summary.tables, *([table("Writes after each restart", rows, note)] if rows else [])],
        verdicts={"restart_sets_quorum": verdict} | summary.verdicts,
    )


def restart_verdict(settings: ExperimentSettings, probes: Probes) -> Verdict:
    """Whether each restart put the requested quorum in force."""
    quorums: dict[int, list[QuorumProbe]] = grouped(probes, "quorum")
    if refuted := _too_few_copies(settings, quorums):
        return Verdict(NO, refuted)
    if any(len(_short(here)) >= MIN_SHORT_WRITES for here in quorums.values()):
        is_stated = settings.delay_stated or settings.distances_ms
        advice = "" if is_stated else " State the leader's largest delay in --max-delay-ms."
        return Verdict(
            UNDECIDED,
            "Writes were acknowledged with too few copies. The leader waits for too few followers, or followers show "
            f"writes late, or some are missing from --followers.{advice}",
        )
    if not quorums or any(len(here) < MIN_WRITES for here in quorums.values()):
        return Verdict(UNDECIDED, "Too few writes were acknowledged after a restart.")
    if _copies_confirm(quorums):
        fewest = ", ".join(f"{min(_copies(here))} at quorum {quorum}" for quorum, here in quorums.items())
        return Verdict(YES, f"The fewest copies right after an acknowledgement were {fewest}.")
    if len(quorums) == 1:
        return Verdict(UNDECIDED, "One quorum has nothing to be compared with: give several with --quorums.")
    low, high = min(quorums), max(quorums)
    seen = (
        f"write takes {_latency_ms(quorums[low]):,.0f} ms at quorum {low} and "
        f"{_latency_ms(quorums[high]):,.0f} ms at {high}"
    )
    if all(_slower(*pair) for pair in pairwise(quorums.values())):
        return Verdict(YES, f"Latency rises with every quorum: a {seen}.")
    if _unchanged(settings, quorums):
        awaited = "all" if min(_copies(quorums[low])) >= settings.followers else "too many"
        return Verdict(NO, f"The leader waits for {awaited} followers, or the restart had no effect: a {seen}.")
    copies = "copies do not tell every quorum from the next"
    if not any(map(_copies, quorums.values())):
        copies = "no copies could be counted (see --followers)"
    return Verdict(
        UNDECIDED,
        f"A {seen}, and {copies}. The quorum may not have changed, or the server's delays vary too little to show it.",
    )


def _copies(probes: Probes) -> list[int]:
    return [probe.copies for probe in probes if probe.copies is not None]


def _short(probes: Probes) -> Probes:
    """Those of these test writes that fewer followers had than their quorum requires."""
    return [probe for probe in probes if probe.copies is not None and probe.copies < probe.quorum]


def _latency_ms(probes: Probes) -> float:
    return median(probe.latency_ms for probe in probes)


def _read_ms(probes: Probes) -> float:
    return median(probe.read_ms for probe in probes)


def _noise_ms(one: Probes, other: Probes) -> float:
    """The difference in latency that the load of the machine could explain."""
    return max(MIN_RISE_MS, READS_PER_RISE * max(_read_ms(one), _read_ms(other)))


def _too_few_copies(settings: ExperimentSettings, quorums: Mapping[int, Probes]) -> str:
    """The evidence that writes were acknowledged below their quorum; empty if there is none."""
    stated_delay_ms = settings.max_delay_ms if settings.delay_stated else 0.0
    for quorum, here in reversed([*quorums.items()]):
        writes = [
            Acknowledged(probe.latency_ms, probe.holders, probe.later_copies)
            for probe in here
            if probe.later_copies is not None
        ]
        if proof_of_early_responses(writes, quorum, settings.followers, stated_delay_ms):
            return (
                f"The leader waits for too few followers, or the restart had no effect: {len(_short(here))} of "
                f"{len(here)} writes at quorum {quorum} were acknowledged with fewer copies, some with "
                f"{counted(min(_copies(here)), 'copy', 'copies')}."
            )
    return ""


def _copies_confirm(quorums: Mapping[int, Probes]) -> bool:
    """Whether the counts of followers that had each test write confirm that the restarts have set the quorums.

    No write may be on fewer followers than its quorum, and each quorum must have writes that were on fewer followers
    than the next higher quorum needs.
    """
    copies = {quorum: _copies(here) for quorum, here in quorums.items()}
    if len(copies) == 1 or any(len(found) < MIN_WRITES or min(found) < quorum for quorum, found in copies.items()):
        return False
    for low, high in pairwise(copies):
        fewer = sum(count < high for count in copies[low])
        counts = [[fewer, len(copies[low]) - fewer], [0, len(copies[high])]]
        if stats.fisher_exact(counts, alternative="greater").pvalue > SIGNIFICANCE:
            return False
    return True


def _slower(low: Probes, high: Probes) -> bool:
    """Whether the test writes `high`, at a higher quorum, are slower than `low` beyond what chance and load explain."""
    latencies = ([probe.latency_ms for probe in probes] for probes in (low, high))
    clear = _latency_ms(high) - _latency_ms(low) > _noise_ms(low, high)
    return clear and bool(stats.mannwhitneyu(*latencies, alternative="less").pvalue < SIGNIFICANCE)


def _unchanged(settings: ExperimentSettings, quorums: Mapping[int, Probes]) -> bool:
    """Whether the lowest quorum behaves like the highest, although the stated delays would set them far apart."""
    low, high = min(quorums), max(quorums)
    first, last = quorums[low], quorums[high]
    if not settings.has_spread or len(_copies(first)) < MIN_WRITES or min(_copies(first)) < high:
        return False
    low_ms, high_ms = (float(settings.latency_dist(quorum).mean()) for quorum in (low, high))
    rise_ms = high_ms - low_ms
    return (
        rise_ms > _noise_ms(first, last)
        and _latency_ms(first) > low_ms + rise_ms / 2
        and abs(_latency_ms(last) - _latency_ms(first)) < rise_ms / 2
    )
