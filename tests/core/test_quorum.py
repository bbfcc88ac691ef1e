"""Quorum sizes, against an enumeration of all sets of nodes."""

from itertools import combinations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from retinue.core.quorum import next_epoch, owner_of, promises_needed, replicas_needed


@pytest.mark.parametrize(("nodes", "quorum"), [(nodes, quorum) for nodes in range(1, 8) for quorum in range(nodes)])
def test_every_promise_quorum_intersects_every_write_quorum_and_one_promise_fewer_would_not(
    nodes: int, quorum: int
) -> None:
    needed = promises_needed(nodes, quorum)
    replicas = [set(c) for c in combinations(range(nodes), replicas_needed(quorum))]
    promises, fewer = ([set(p) for p in combinations(range(nodes), count)] for count in (needed, needed - 1))
    assert promises
    assert all(c & p for c in replicas for p in promises)
    assert any(not c & p for c in replicas for p in fewer)


@given(st.integers(0, 1000), st.integers(1, 9), st.data())
def test_the_next_epoch_is_higher_than_any_seen_and_ones_own(seen: int, nodes: int, data: st.DataObject) -> None:
    index = data.draw(st.integers(0, nodes - 1))
    epoch = next_epoch(seen, index, nodes)
    assert epoch > seen
    assert owner_of(epoch, nodes) == index
    assert epoch - seen < 2 * nodes


def test_a_first_member_that_missed_a_promotion_requests_a_lower_epoch() -> None:
    assert next_epoch(0, 0, 6) == 1
    assert next_epoch(1, 0, 6) < min(next_epoch(1, index, 6) for index in range(1, 6))
