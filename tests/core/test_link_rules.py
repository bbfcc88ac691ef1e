"""The rules of links that a node and the simulator share."""

import pytest

from retinue.core.entries import Configuration
from retinue.core.messages import LongStep, Snapshot
from retinue.core.origin import are_different_clusters


@pytest.mark.parametrize(("start", "is_response"), [(0, True), (1, False)], ids=["fetched", "from a leader"])
def test_only_a_fetched_snapshot_is_a_response(start, is_response):
    snapshot = Snapshot(1, start, trusted=5, chain=0, configuration=Configuration(1), configuration_version=0)
    assert snapshot.is_response == is_response


def test_only_the_beginning_of_a_leaders_step_needs_a_dialed_link():
    assert LongStep(1, epoch=1, duration_ms=1000).needs_dialed_link
    assert not LongStep(1, epoch=1, duration_ms=0).needs_dialed_link
    assert not LongStep(1, epoch=0, duration_ms=1000).needs_dialed_link


def test_a_node_without_a_cluster_is_foreign_to_none():
    assert are_different_clusters("a", "b")
    assert not are_different_clusters("a", "a")
    assert not are_different_clusters("a", "")
    assert not are_different_clusters("", "b")
