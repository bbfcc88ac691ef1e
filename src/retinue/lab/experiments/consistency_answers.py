"""The answers to the two questions of a `consistency` run, with their explanations."""

from collections.abc import Iterator, Sequence

from retinue.lab.histories.diagnosis import counted
from retinue.lab.reports.phrases import ends, listed, rounded
from retinue.lab.results import NO, YES, Row, Verdict

BEHIND, EQUAL_AFTER, DIVERGED = "cells behind", "equal after (ms)", "different for good"


def explain_lag(rows: Sequence[Row], equality: Verdict, *, compared: bool) -> Iterator[str]:
    """The sentences on how many cells were behind at the last acknowledgement. `compared`: the leader had any keys."""
    if not compared:
        yield "This run cannot tell how far the followers are behind."
        yield "The leader showed none of the keys of the bursts."
        return
    behind = listed(f"{rounded(row[BEHIND])} at quorum {row['quorum']}" for row in ends(rows))
    failed = sum(row["failed writes"] for row in rows)
    failures = f", but {counted(failed, 'write')} failed" if failed else ""
    yield f"Of {counted(rows[0]['cells'], 'cell')}, the mean number behind was {behind}{failures}."
    yield "A cell is one key on one follower. It is behind if it differs from the leader's at the last acknowledgement."
    yield "Each figure is the mean over the bursts of a quorum."
    if equality.answer == YES and any(row[BEHIND] for row in rows):
        yield "The leader waits only for the quorum, so entries for the other followers can still be in flight."


def explain_equality(rows: Sequence[Row], equality: Verdict) -> Iterator[str]:
    """The sentences on whether the replicas ended up equal, and when."""
    if equality.answer == NO:
        cells = counted(sum(row[DIVERGED] or 0 for row in rows), "cell")
        yield f"No: over all bursts, {cells} still differed after enough time for every write to arrive."
        yield "That is divergence, not lag."
    elif equality.answer != YES:
        yield "This run cannot tell whether all replicas end up equal."
        yield equality.why
    elif last_ms := max(row[EQUAL_AFTER] for row in rows):
        yield f"Yes: in every burst, all replicas were equal from the comparison at {rounded(last_ms)} ms on."
        yield "That time counts from the last acknowledgement. The earlier differences were lag, not divergence."
    else:
        yield "Yes: the replicas matched the leader in every comparison."
