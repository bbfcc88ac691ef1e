"""The sentence that opens each analysis of a `quorum` run follows the measurement."""

import numpy as np
import pytest

from retinue.lab.experiments.quorum import AT_ONCE, SETTLED, Quorum, QuorumSettings
from retinue.lab.options import UNKNOWN_DELAYS
from tests.lab.experiments.test_quorum import replica, write


def answers(samples):
    summary = Quorum().report(QuorumSettings(**UNKNOWN_DELAYS), samples).summary
    return [analysis.text.partition(". ")[0] for analysis in summary.analyses]


def writes(*means_ms, spread_ms=0.0):
    """A hundred writes at each quorum from 1 that has a mean."""
    offsets_ms = np.linspace(-spread_ms, spread_ms, 100)
    return [write(quorum, ms + offset) for quorum, ms in enumerate(means_ms, 1) if ms for offset in offsets_ms]


FAILED = write(3, 5000.0, outcome="unknown")
LATENCIES = {
    "sound": (writes(150, 345, 490, 680, 840, spread_ms=150), "straight line, from 150.0 ms at quorum 1 to 840.0 ms"),
    "uneven quorums": (writes(167, 333, None, None, 833), "straight line"),
    "two quorums": (writes(167, 333), "grows with the quorum"),
    "distances": (writes(1, 2, 20, 40, 90), "grows with the quorum"),
    "long tail": (writes(200, 450, 783, 1283, 2283, spread_ms=200), "grows with the quorum"),
    "waits for all": (writes(810, 820, 830, 840, 850, spread_ms=150), "no clear trend: it lies between 810.0 and 850"),
    "fixed delay": (writes(501, 502, 503, 504, 505), "no clear trend"),
    "up and down": (writes(10, 40, 20), "no clear trend"),
    "falling": (writes(30, 20, 10), "falls"),
    "single writes": ([write(1, 10.0), write(2, 50.0)], "no clear trend"),
    "one quorum": (writes(None, 333), "cannot show a change: mean latency is 333.0 ms at quorum 2"),
    "a quorum that fails": ([*writes(167, 333), FAILED], "at quorum 2, but 1 of 201 writes failed"),
    "only failures": ([FAILED], "unknown"),
}


@pytest.mark.parametrize("case", LATENCIES)
def test_the_answer_about_latency(case):
    samples, expected = LATENCIES[case]
    assert expected in answers(samples)[0]


@pytest.mark.parametrize(
    ("compared", "expected"),
    [
        ([], "This run cannot tell"),
        ([replica(1, AT_ONCE, differing=3)], "This run cannot tell"),
        ([replica(1, AT_ONCE), replica(1, SETTLED), FAILED], "This run cannot tell"),
        ([replica(1, AT_ONCE), replica(1, SETTLED)], "Yes:"),
        ([replica(1, AT_ONCE, differing=3), replica(1, SETTLED)], "Yes, in the end"),
        ([replica(1, AT_ONCE), replica(1, SETTLED, differing=1), FAILED], "No:"),
    ],
)
def test_the_answer_about_replicas(compared, expected):
    assert answers([write(1, 10.0), *compared])[1].startswith(expected)
