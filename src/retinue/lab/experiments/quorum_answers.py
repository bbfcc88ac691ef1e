"""The answers to the two questions of a `quorum` run. Each is one sentence, which opens its analysis.

They use only measured columns, so they hold for any server, whatever theory expects of it.
"""

from collections.abc import Sequence
from itertools import combinations

from retinue.lab.experiments.quorum_samples import BEHIND, DIVERGED
from retinue.lab.inference import TOLERANCE_SHARE
from retinue.lab.reports.phrases import but_failed
from retinue.lab.results import Row

MEAN = "mean (ms)"
MAX_BEND = 1 / 3
"""The tolerance within which the mean latencies count as rising linearly with the quorum.

It is the largest distance of a mean from the straight line, as a share of that line's rise from one quorum to the next.
"""


def latency_answer(rows: Sequence[Row]) -> str:
    """The sentence on how the mean latency changes with the quorum."""
    known = [row for row in rows if row["writes"] > row["failed"]]
    if not known:
        return "No write was acknowledged, so the latency is unknown."
    sent, failed = (sum(row[column] for row in rows) for column in ("writes", "failed"))
    return f"{_trend(known)}{but_failed(failed, sent, 'writes')}."


def _trend(rows: Sequence[Row]) -> str:
    first, last = rows[0], rows[-1]
    if first is last:
        return f"One quorum cannot show a change: mean latency is {_mean_at(first)}"
    ends = f"from {_mean_at(first)} to {_mean_at(last)}"
    if _rises(rows):
        return f"Mean latency grows {'in a straight line' if _is_straight(rows) else 'with the quorum'}, {ends}"
    if _rises(rows[::-1]):
        return f"Mean latency falls as the quorum grows, {ends}"
    means_ms = [row[MEAN] for row in rows]
    return f"Mean latency shows no clear trend: it lies between {min(means_ms):,.1f} and {max(means_ms):,.1f} ms"


def _mean_at(row: Row) -> str:
    return f"{row[MEAN]:,.1f} ms at quorum {row['quorum']}"


def _margin_ms(row: Row) -> float:
    """The uncertainty of a mean, from chance and overhead. For a single write it is NaN, which fails any comparison."""
    return float(row["mean ± (ms)"] + TOLERANCE_SHARE * row[MEAN])


def _is_slower(row: Row, other: Row) -> bool:
    return bool(row[MEAN] - _margin_ms(row) > other[MEAN] + _margin_ms(other))


def _rises(rows: Sequence[Row]) -> bool:
    """Whether the last row is clearly slower than the first, and no row is clearly slower than a later one."""
    return _is_slower(rows[-1], rows[0]) and not any(_is_slower(*pair) for pair in combinations(rows, 2))


def _is_straight(rows: Sequence[Row]) -> bool:
    """Whether the mean latency is linear in the quorum.

    There must be rows between the first and the last, and their means must all be near the line through the means of
    those two.
    """
    first, *inner, last = rows
    step_ms = (last[MEAN] - first[MEAN]) / (last["quorum"] - first["quorum"])
    return bool(inner) and all(
        abs(first[MEAN] + step_ms * (row["quorum"] - first["quorum"]) - row[MEAN])
        <= min(2 * _margin_ms(row), MAX_BEND * step_ms)
        for row in inner
    )


def replicas_answer(rows: Sequence[Row]) -> str:
    """The sentence on whether the replicas match the leader."""
    if any(row[DIVERGED] for row in rows):
        return "No: replicas still differed from the leader after enough time for every write to arrive."
    if any(row[DIVERGED] is None for row in rows):
        return "This run cannot tell whether all replicas end up equal."
    if any(row[BEHIND] for row in rows):
        return "Yes, in the end: followers lagged right after the last write, and then all caught up."
    return "Yes: the replicas matched the leader in every comparison."
