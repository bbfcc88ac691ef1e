"""Verdicts on theory: neither a cluster's own work beside short delays nor a busy machine refutes one."""

import msgspec
import numpy as np
import pytest

from retinue.lab.experiments.ordering import Ordering, OrderingSample, OrderingSettings
from retinue.lab.experiments.quorum import Quorum, QuorumSettings
from retinue.lab.experiments.staleness import ReadSample, Staleness, StalenessSettings
from retinue.lab.reports.text import format_cells
from retinue.lab.results import NO, UNDECIDED, YES, table
from tests.lab.experiments.test_quorum import write

BUSY = {"slowdown": 12.0}
SHORT = {"min_delay_ms": 0.1, "max_delay_ms": 1.0}


def summary_with(changes, distort):
    """The summary of 100 writes whose latencies are those of theory, changed by `distort`."""
    settings = QuorumSettings(quorums=(3,), **changes)
    delays_ms = settings.latency_dist(3).icdf((np.arange(100) + 0.5) / 100)
    return Quorum().report(settings, [write(3, float(ms)) for ms in distort(delays_ms)]).summary


def with_stalls(stall_ms):
    return lambda delays_ms: delays_ms + stall_ms * (np.arange(100) % 3 == 0)


@pytest.mark.parametrize(
    ("changes", "distort", "answers", "why"),
    [
        ({}, lambda ms: ms + 3, (YES, YES), "matches"),
        (BUSY, lambda ms: ms + 3, (YES, YES), "matches"),
        ({}, with_stalls(2000), (NO, NO), "680 ms slower"),
        (BUSY, with_stalls(2000), (UNDECIDED, UNDECIDED), "12 times as long. Measure again"),
        (BUSY, lambda ms: ms / 10, (NO, UNDECIDED), "faster"),
        (SHORT, lambda ms: ms + 1, (UNDECIDED, UNDECIDED), "too short"),
        (SHORT, with_stalls(3), (UNDECIDED, UNDECIDED), "too short"),
        (SHORT, with_stalls(40), (UNDECIDED, UNDECIDED), "too short"),
        (SHORT, with_stalls(2000), (NO, UNDECIDED), "680 ms slower"),
        ({"max_delay_ms": 90.0}, lambda ms: ms + 2000, (NO, YES), "2,000 ms slower"),
        ({"max_delay_ms": 90.0}, with_stalls(2000), (NO, NO), "680 ms slower"),
        ({"min_delay_ms": 500.0, "max_delay_ms": 501.0}, with_stalls(3), (YES, UNDECIDED), "matches"),
    ],
)
def test_a_cluster_is_slow_only_if_neither_its_own_work_nor_the_machine_explains_it(changes, distort, answers, why):
    verdicts = summary_with(changes, distort).verdicts
    assert (verdicts["latency_as_theory"].answer, verdicts["latencies_follow_the_law"].answer) == answers
    assert why in verdicts["latency_as_theory"].why


def test_the_right_shape_at_a_wrong_mean_claims_only_the_shape():
    verdicts = summary_with({}, lambda ms: ms + 300).verdicts
    assert verdicts["latency_as_theory"].answer == NO
    assert (
        verdicts["latencies_follow_the_law"].why == "Latencies have the predicted shape. This test ignores their mean."
    )


@pytest.mark.parametrize(
    ("changes", "added_ms", "is_blamed"),
    [
        ({}, 2000, True),
        (BUSY, 2000, False),
        (SHORT, 40, False),
        (SHORT, 2000, True),
        ({"max_delay_ms": 62.0}, 49, False),
        ({"max_delay_ms": 90.0}, 2000, True),
    ],
)
def test_a_server_is_blamed_for_slow_writes_only_if_nothing_else_explains_them(changes, added_ms, is_blamed):
    summary = summary_with(changes, lambda ms: ms + added_ms)
    assert ("Fix:" in summary.analyses[0].text) == (summary.verdicts["latency_as_theory"].answer == NO) == is_blamed


@pytest.mark.parametrize(("changes", "ms", "answer"), [({}, 5000, NO), (BUSY, 5000, UNDECIDED), (SHORT, 40, UNDECIDED)])
def test_the_other_theories_follow_the_same_rule(changes, ms, answer):
    slow = OrderingSample(in_order=True, rate_per_s=10, sent_ms=0, latency_ms=ms, version=1, acknowledged=True)
    summary = Ordering().report(OrderingSettings(**changes), [slow] * 100).summary
    assert summary.verdicts["latency_as_theory"].answer == answer
    stale = ReadSample(
        quorum=3, write=0, session=False, node="follower1", due_ms=0, begun_ms=0, ended_ms=0, stale=True, answered=True
    )
    reads = [msgspec.structs.replace(stale, write=number) for number in range(100)]
    assert Staleness().report(StalenessSettings(**changes), reads).summary.verdicts["stale_as_theory"].answer == answer


def test_a_small_p_value_beside_a_p_value_of_one_keeps_its_digits():
    assert format_cells(table("", [{"p": 1.0}, {"p": 0.031}])) == [["1.000"], ["0.031"]]
