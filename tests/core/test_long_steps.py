"""Long steps: which timeouts wait for an announced step, and when it ends."""

from __future__ import annotations

import pytest

from retinue.core.collection import HASH, encode_patch
from retinue.core.entries import RichValue, encode_batch, encode_single
from retinue.core.events import FrameArriving, InboundLinkDown, Reason, SendRange, SessionRead, StrongRead, Tick
from retinue.core.messages import Heartbeat, LongStep, PreVote, Promise
from retinue.core.replica import Limits
from retinue.core.sizes import LARGE_BYTES, LARGE_CHANGES, is_large
from tests.core.cluster import Cluster
from tests.core.parts import F1, F2, L, write


def three(**limits) -> Cluster:
    cluster = Cluster(2, 1, Limits(failover_ms=1500, long_step_ms=10_000, **limits))
    run_for(cluster, 200)
    return cluster


def announce(cluster: Cluster, *names: str) -> None:
    for name in names:
        cluster.announce(name, cluster[name].long_steps.announce(cluster.now))
    cluster.run()


def run_for(cluster: Cluster, ms: int, *stalled: str) -> None:
    """Let time pass. The messages for stalled nodes wait until `release`."""
    cluster.hold(lambda sender, to, message: to in stalled)
    for _ in range(ms // 50):
        cluster.now += 50
        for name in sorted(cluster.nodes.keys() - set(stalled)):
            cluster.step(name, Tick())
        cluster.run()


def has_pre_vote(cluster: Cluster) -> bool:
    return any(isinstance(message, PreVote) for _, _, message in cluster.delivered)


@pytest.mark.parametrize("busy", [(L,), (F1, F2), (L, F1, F2)])
def test_a_step_causes_no_election_timeout_or_retransmission(busy):
    cluster = three()
    announce(cluster, *busy)
    run_for(cluster, 0, *busy)
    cluster.propose(write(1, deadline=4000))
    cluster.step(L, StrongRead(2, "k", 4000))
    cluster.step(F1, SessionRead(3, "other", 0, 1, 4000))
    run_for(cluster, 9000, *busy)
    cluster.step(L, Tick())
    cluster.release()
    run_for(cluster, 2000)
    cluster.assert_committed(1)
    assert cluster.read(2).reason is cluster.read(3).reason is Reason.OK
    assert not has_pre_vote(cluster)
    assert not any(isinstance(effect, SendRange) for _, effect in cluster.effects)
    assert not any(node.long_steps.is_active for node in cluster.nodes.values())


def test_a_leader_that_vanishes_in_a_step_is_replaced_once_it_stops_announcing():
    cluster = three()
    for _ in range(3):
        announce(cluster, L)
        run_for(cluster, 9000, L)
    assert not has_pre_vote(cluster)
    run_for(cluster, 3000, L)
    assert cluster[F1].serving


def test_a_leader_that_is_killed_in_a_step_is_replaced_at_once():
    cluster = three()
    announce(cluster, L)
    run_for(cluster, 3000, L)
    cluster.stop(L)
    run_for(cluster, 300)
    assert cluster[F1].serving


def test_a_step_ends_when_a_quorum_has_applied_it_and_a_frozen_follower_is_noticed():
    cluster = three()
    cluster.cut(F2)
    announce(cluster, L)
    cluster.hold_appends(F1)
    cluster.propose(write(1))
    run_for(cluster, 2000, F2)
    assert cluster[F1].long_steps.leader_is_busy
    assert cluster.leading().reach.missing == (F2,)
    cluster.release()
    run_for(cluster, 200, F2)
    assert not cluster[F1].long_steps.leader_is_busy


def test_a_leader_is_busy_too_while_a_write_needs_a_busy_follower():
    cluster = three()
    cluster.hold_appends(F1, F2)
    cluster.propose(write(1))
    for follower, is_needed in (F1, False), (F2, True):
        announce(cluster, follower)
        run_for(cluster, 100)
        assert cluster[F1].long_steps.leader_is_busy == is_needed


def test_a_leader_that_cannot_write_does_not_keep_its_place_by_announcing():
    cluster = three()
    cluster.hold(lambda sender, to, message: to == L)
    for _ in range(20):
        announce(cluster, L)
        run_for(cluster, 200)
    assert cluster[F1].serving


def test_a_followers_step_ends_with_the_leaders_link_and_not_with_its_own():
    cluster = three()
    announce(cluster, F1)
    cluster.step(L, InboundLinkDown(F1))
    assert cluster[L].long_steps.is_busy(F1)
    cluster.stop(F1)
    assert not cluster[L].long_steps.is_busy(F1)


def test_the_step_of_a_leader_that_cannot_write_ends_with_its_link():
    cluster = three()
    cluster[F1].long_steps.received(L, LongStep(1, 0, 10_000))
    cluster.step(F1, InboundLinkDown(L))
    assert not cluster[F1].long_steps.is_busy(L)


def test_steps_without_end_do_not_hold_a_request_for_ever():
    cluster = three()
    cluster.hold_appends(F1, F2)
    cluster.propose(write(1, deadline=4000))
    for _ in range(9):
        assert 1 not in cluster.replies
        announce(cluster, L)
        run_for(cluster, 5000)
    assert cluster.result(1).reason is Reason.TIMEOUT


def test_a_frame_that_is_arriving_counts_as_a_heartbeat():
    cluster = three()
    cluster.hold(lambda sender, to, message: to == F1 and isinstance(message, Heartbeat))
    for _ in range(5):
        cluster.step(F1, FrameArriving(L))
        run_for(cluster, 1000)
    assert not has_pre_vote(cluster)


def test_a_candidate_waits_for_a_voter_that_is_busy_with_its_promise():
    cluster = three()
    cluster.hold(lambda sender, to, message: isinstance(message, Promise))
    cluster.stop(L)
    run_for(cluster, 300)
    announce(cluster, F2)
    run_for(cluster, 5000, F2)
    assert len(cluster.held) == 1
    cluster.release()
    assert cluster[F1].serving


def test_a_large_entry_makes_no_other_write_fail():
    cluster = three(max_pending_bytes=1000)
    cluster.propose(write(1, value=bytes(LARGE_BYTES)), write(2, value=bytes(1000)), write(3))
    cluster.assert_committed(1, 2)
    cluster.assert_refused(3, Reason.OVERLOADED)
    assert cluster.leading().pending.large_bytes == 0


def test_compaction_announces_a_large_row_and_the_drop_of_large_entries():
    cluster, calls = three(log_bytes=0), []
    cluster[L].before_long_step = lambda: calls.append(None)
    cluster.propose(*(write(number, value=bytes(LARGE_BYTES)) for number in range(3)))
    run_for(cluster, 200)
    assert len(calls) == 2


def test_a_large_entry_is_found_in_a_range_without_reading_it():
    cluster = three()
    cluster.propose(write(1), write(2, value=bytes(LARGE_BYTES)), write(3))
    cluster.hold_appends(F1, F2)
    cluster.propose(write(4, value=bytes(LARGE_BYTES)))
    found = [cluster[L].compaction.largest_bytes(after, after + 1) >= LARGE_BYTES for after in range(4)]
    assert found == [False, True, False, True]


@pytest.mark.parametrize("count", [LARGE_CHANGES // 2, LARGE_CHANGES, 70_000])
@pytest.mark.parametrize("is_fresh", [False, True])
def test_an_entry_is_large_by_its_keys_and_elements(count, is_fresh):
    patch = RichValue("", encode_patch((is_fresh, {b"%08d" % number: None for number in range(count)})), HASH)
    keys = dict.fromkeys(map(str, range(count)), RichValue('{"a":1,"b":2}', expires_ms=1))
    for change in encode_single("k", patch), encode_batch({"k": patch, "other": None}), encode_batch(keys):
        assert is_large(change.at(1, 1)) == (count >= LARGE_CHANGES)


@pytest.mark.parametrize("size", [0, LARGE_BYTES - 1, LARGE_BYTES])
def test_an_entry_is_large_by_its_bytes(size):
    assert is_large(encode_single("k", "v" * size).at(1, 1)) == (size == LARGE_BYTES)
