"""The sentences that explain a `quorum` run: its latencies, and whether its replicas match the leader.

They must hold for any target and for an incomplete run, so each one depends on what the rows show.
"""

import math
from collections.abc import Iterator, Mapping, Sequence

from retinue.lab.contention import why_busy
from retinue.lab.experiments.quorum_answers import latency_answer, replicas_answer
from retinue.lab.experiments.quorum_samples import BEHIND, DIVERGED, QuorumSettings
from retinue.lab.histories.diagnosis import counted, slower_than_all
from retinue.lab.inference import is_too_short
from retinue.lab.options import Delivery
from retinue.lab.reports.phrases import ends, listed
from retinue.lab.results import Row, Verdict


def explain_latency(settings: QuorumSettings, rows: Sequence[Row], as_theory: Verdict | None) -> Iterator[str]:
    """The sentences on how long the writes took, why, and how that compares with theory."""
    yield latency_answer(rows)
    known = [row for row in rows if row["writes"] > row["failed"]]
    if not known:
        yield "See the table of writes that were not acknowledged."
        return
    waiting = "A leader that sends to all followers at once waits for the k-th fastest of them at quorum k"
    if settings.delivery is Delivery.IN_ORDER and settings.has_spread:
        waiting += ", and a late write blocks all later ones on its link"
    yield f"{waiting}."
    if settings.delay_known:
        yield from _effect_of_delays(settings, known)
    if known[0]["expected (ms)"] is not None:
        yield f"Theory predicts {_expected_at_ends(known)}."
    if own_work := own_work_of(settings, rows):
        yield f"{own_work}, which is the largest median overhead of any quorum."
    if as_theory is not None:
        yield as_theory.why
    if failed := sum(row["failed"] for row in rows):
        yield f"These figures leave out {counted(failed, 'write')} that got no acknowledgement."
    if not why_busy(settings.slowdown):
        yield from _likely_cause(settings, known)


def own_work_of(settings: QuorumSettings, rows: Sequence[Row]) -> str:
    """A clause on what a write takes beyond its simulated delay; empty if the server does not report its delays."""
    overheads_ms = [row["overhead p50 (ms)"] for row in rows if not math.isnan(row["overhead p50 (ms)"])]
    who = "The cluster and the busy machine add" if why_busy(settings.slowdown) else "The cluster itself adds"
    return f"{who} {max(overheads_ms):,.1f} ms a write" if overheads_ms else ""


def _expected_at_ends(rows: Sequence[Row]) -> str:
    return listed(f"{row['expected (ms)']:,.1f} ms at quorum {row['quorum']}" for row in ends(rows))


def _effect_of_delays(settings: QuorumSettings, rows: Sequence[Row]) -> Iterator[str]:
    first, last = rows[0], rows[-1]
    if not settings.conditions.delayed:
        busy = ", on a busy machine" if why_busy(settings.slowdown) else ""
        yield f"Without simulated delays, these times are the cluster's own work{busy}."
    elif settings.distances_ms:
        yield f"With the {settings.simulated_delay}, that is the k-th nearest follower."
    elif not settings.has_spread:
        yield f"Every follower has a delay of {settings.max_delay_ms:g} ms, which costs the same at every quorum."
    elif settings.distribution == "uniform" and settings.delivery is Delivery.INDEPENDENT and last is not first:
        low_ms, high_ms, parts = settings.min_delay_ms, settings.max_delay_ms, settings.followers + 1
        step_ms = (last["mean (ms)"] - first["mean (ms)"]) / (last["quorum"] - first["quorum"])
        yield (
            f"The {settings.followers} random delays of a write cut the range of {low_ms:g} to {high_ms:g} ms into "
            f"{parts} parts of equal mean length. Each step of the quorum should therefore add "
            f"{(high_ms - low_ms) / parts:,.1f} ms, and in this run the mean step was {step_ms:,.1f} ms."
        )


def _likely_cause(settings: QuorumSettings, rows: Sequence[Row]) -> list[str]:
    """The likely cause if writes take longer than the delays explain, on a server that does not report its delays."""
    for row in rows:
        theory = settings.theory(settings.followers, row["pieces/s"])
        slowest_ms = settings.longest_delay_ms() if theory is None else theory.mean()
        is_short = is_too_short(row["expected (ms)"] or slowest_ms, row["mean (ms)"])
        if settings.conditions.delayed and not is_short and math.isnan(row["overhead p50 (ms)"]):
            fault = slower_than_all(row["quorum"], row["mean (ms)"] - row["mean ± (ms)"], slowest_ms)
            if fault is not None:
                return [f"{fault.name.capitalize()}: {fault.seen}. Likely {fault.cause}. Fix: {fault.cure}."]
    return []


def explain_replicas(settings: QuorumSettings, rows: Sequence[Row], cells: int) -> Iterator[str]:
    """The sentences on how many of the `cells` differed from the leader's, at once and after settling, and why."""
    yield replicas_answer(rows)
    behind = _by_quorum(rows, BEHIND)
    if not behind:
        yield (
            "The replicas were not compared. That takes followers that the lab can read (see --followers), a leader "
            "that has stored a write, and a run that finishes the writes of one quorum."
        )
        return
    yield f"A cell is one key on one follower, and the lab compared {counted(cells, 'cell')} with the leader."
    if any(behind.values()):
        yield f"Right after the last write, the number that differed was {_listed(behind)}."
        yield from _why_behind(settings, rows, behind)
    else:
        yield "Right after the last write, none differed: the followers had caught up by the time they were read."
    yield from _after_settling(settings, rows)


def _why_behind(settings: QuorumSettings, rows: Sequence[Row], behind: Mapping[int, int]) -> Iterator[str]:
    everyone = settings.followers
    if any(count for quorum, count in behind.items() if quorum < everyone):
        yield (
            "Replication is semi-synchronous: the leader responds once the quorum has confirmed a write, so the other "
            "followers may not have it yet."
        )
        if settings.has_spread and all(row[DIVERGED] == 0 for row in rows):
            yield "Only the keys of the last writes can be behind, and chance moves these counts by several cells."
    if behind.get(everyone) == 0:
        yield f"At quorum {everyone}, every follower must confirm, so none is left behind."
    elif everyone in behind and not rows[-1]["failed"]:
        yield f"At quorum {everyone}, no cell should differ, because every follower must confirm each write."
    if any(row["failed"] and row[BEHIND] for row in rows):
        yield "A write that got no acknowledgement may have reached only some of the nodes."


def _after_settling(settings: QuorumSettings, rows: Sequence[Row]) -> Iterator[str]:
    settled = _by_quorum(rows, DIVERGED)
    missing = ", ".join(str(row["quorum"]) for row in rows if row["quorum"] not in settled)
    if any(settled.values()):
        yield (
            f"After enough time for every write to arrive, the number that differed was {_listed(settled)}. The delays "
            "do not explain that. Likely a follower was cut off, the leader stopped sending once it had its quorum, "
            "or a late write replaced a newer value."
        )
    elif not missing:
        lag = ", so the differences were only replication lag" if any(row[BEHIND] for row in rows) else ""
        yield f"After enough time for every write to arrive, all replicas matched the leader{lag}."
        if settings.has_spread and settings.delivery is Delivery.INDEPENDENT and not settings.other_server:
            yield "Writes can overtake each other, but each has a version, and a follower keeps the newest of each key."
    elif settled:
        yield f"At quorum {', '.join(map(str, settled))}, all replicas matched the leader after settling."
    if missing:
        yield (
            f"At quorum {missing}, it is unknown whether the replicas ended up equal: the run ended early, they kept "
            "changing, or the leader had no key to compare."
        )


def _by_quorum(rows: Sequence[Row], column: str) -> dict[int, int]:
    return {row["quorum"]: row[column] for row in rows if row[column] is not None}


def _listed(counts: Mapping[int, int]) -> str:
    return listed(f"{count:,} (quorum {quorum})" for quorum, count in counts.items())
