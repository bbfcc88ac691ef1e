"""Commit order: which versions may commit before an earlier one."""

import cProfile
import pstats
import random

import pytest

from retinue.core.entries import Change, Kind, merge_changes
from retinue.core.events import Outcome, Write
from retinue.core.keyspace.collection import HASH, encode_patch
from tests.core.cluster import silent
from tests.core.parts import F1, F2, F3, FOREVER, L, write

QUORUM = (F1, F2, F3)


def batch(call_id, *keys):
    return Write(call_id, merge_changes([Change(Kind.PUT, key, b"batch") for key in keys]), FOREVER)


def patch(call_id, key):
    return Write(call_id, Change(Kind.PUT, key, encode_patch((True, {b"field": b"value"})), HASH), FOREVER)


@pytest.mark.parametrize(
    ("earlier", "later", "overtakes"),
    [
        (write(1, "x"), write(2, "x"), True),
        (write(1, "x"), batch(2, "x", "y"), True),
        (batch(1, "x", "y"), write(2, "z"), True),
        (write(1, "y", reads={"x": 0}), write(2, "y"), True),
        (batch(1, "x", "y"), write(2, "x"), False),
        (batch(1, "x", "y"), batch(2, "z", "y"), False),
        (write(1, "y", reads={"x": 0}), write(2, "x"), False),
    ],
)
def test_a_version_overtakes_only_what_no_reader_could_see_in_part(earlier, later, overtakes):
    cluster = silent()
    cluster.propose(earlier, later)
    cluster.ack(QUORUM, 2)
    assert (2 in cluster.replies) is overtakes
    cluster.ack(QUORUM, 1)
    cluster.assert_committed(1, 2)


def test_a_chain_of_deferred_versions_commits_with_its_first():
    cluster = silent()
    cluster.propose(write(1, "hole"), batch(2, "a", "b"), batch(3, "b", "c"), write(4, "c"))
    cluster.ack(QUORUM, 4, 3)
    assert not cluster.replies
    cluster.ack(QUORUM, 2)
    cluster.assert_committed(2, 3, 4)


def test_a_deferred_write_is_accepted_early_only_if_it_requests_less_than_the_quorum():
    cluster = silent()
    cluster.propose(batch(1, "x", "y"), write(2, "x", acks=2), write(3, "x", acks=3))
    cluster.ack(QUORUM, 2, 3)
    assert {call_id: result.outcome for call_id, result in cluster.replies.items()} == {2: Outcome.ACCEPTED}
    cluster.ack(QUORUM, 1)
    cluster.assert_committed(3)


def test_a_value_is_pinned_until_the_entry_that_read_it_is_trusted():
    cluster = silent()
    cluster.propose(write(1, "hole"), write(2, "x", reads={"x": 7}))
    order = cluster[L].leadership.commit_order
    cluster.ack(QUORUM, 2)
    assert (order.pins("x", 7), order.pins("x", 8), order.pins("y", 7)) == (True, False, False)
    cluster.ack(QUORUM, 1)
    assert not order.pins("x", 7)


@pytest.mark.parametrize("seed", range(20))
def test_each_version_commits_as_soon_as_the_rules_allow(seed):
    rng, writes, holds_back, waits_for = random.Random(seed), [], {}, {}
    for version in range(1, 31):
        key, other = rng.sample("abcdef", 2)
        kind = rng.choice([*["put", "batch", "reader"] * 4, "patch", "flush"])
        change, written, holds_back[version] = {
            "put": (write(version, key), {key}, set()),
            "batch": (batch(version, key, other), {key, other}, {key, other}),
            "reader": (write(version, key, reads={other: 0}), {key}, {other}),
            "patch": (patch(version, key), None, set()),
            "flush": (Write(version, Change(Kind.FLUSH, "", b""), FOREVER), None, set("abcdef")),
        }[kind]
        writes.append(change)
        waits_for[version] = {each for each in range(1, version) if written is None or written & holds_back[each]}
    cluster, acked, committed = silent(), set(), set()
    cluster.propose(*writes)
    for version in rng.sample(sorted(waits_for), len(waits_for)):
        cluster.ack(QUORUM, version)
        acked.add(version)
        for each in sorted(acked):
            if waits_for[each] <= committed:
                committed.add(each)
        assert cluster.replies.keys() == committed
    assert not cluster.leading().commit_order.deferred


def calls_of_burst(write_of, count):
    """The function calls of a leader that gets the acknowledgements of so many writes in a random order."""
    cluster, versions = silent(1, 1), range(1, count + 1)
    cluster.after_cycle.clear()  # The checks of the invariants pass over all pending versions.
    cluster.propose(*map(write_of, versions))
    with cProfile.Profile() as profile:
        for version in random.Random(0).sample(versions, count):
            cluster.ack(F1, version)
    cluster.assert_committed(*versions)
    return pstats.Stats(profile).total_calls


@pytest.mark.parametrize(
    "write_of",
    [
        pytest.param(lambda n: write(n, "hot"), id="puts"),
        pytest.param(lambda n: batch(n, "hot", f"k{n}"), id="batches"),
        pytest.param(lambda n: write(n, f"k{n}", reads={"hot": 0}), id="readers"),
        pytest.param(
            lambda n: write(n, "hot") if n % 2 else write(n, f"k{n}", reads={"hot": 0}), id="readers and puts"
        ),
        pytest.param(lambda n: write(n, f"k{n}") if n % 2 else batch(n, "hot", f"k{n}"), id="batches among puts"),
        pytest.param(lambda n: write(n, f"k{n}") if n % 2 else patch(n, "hot"), id="patches among puts"),
    ],
)
def test_the_work_for_a_burst_on_one_key_is_not_quadratic(write_of):
    assert calls_of_burst(write_of, 800) < 12 * calls_of_burst(write_of, 100)
