"""Long steps: which timeouts wait for an announced step, and when it ends."""

import pytest

from retinue.core.events import (
    DiskLow,
    FrameArriving,
    InboundLinkDown,
    Reason,
    SendRange,
    SessionRead,
    StrongRead,
    Tick,
)
from retinue.core.messages import Heartbeat, LongStep, PreVote, Promise
from retinue.core.replica import Limits
from retinue.core.sizes import LARGE_BYTES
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
            cluster.handle(name, Tick())
        cluster.run()


def work_for(cluster: Cluster, ms: int, *busy: str) -> None:
    """Nodes are stalled by work. Their watchers announce that, and they notice it afterwards."""
    for _ in range(ms // 500):
        for name in busy:
            cluster.announce(name, cluster[name].long_steps.announcement(cluster.now))
        run_for(cluster, 500, *busy)
    for name in busy:
        cluster.announce(name, cluster[name].long_steps.announce(cluster.now, late_ms=ms))


def has_pre_vote(cluster: Cluster) -> bool:
    return any(isinstance(message, PreVote) for _, _, message in cluster.delivered)


@pytest.mark.parametrize("busy", [(L,), (F1, F2), (L, F1, F2)])
def test_a_step_causes_no_election_timeout_or_retransmission(busy):
    cluster = three()
    run_for(cluster, 0, *busy)
    cluster.propose(write(1, deadline=4000))
    cluster.handle(L, StrongRead(2, "k", 4000))
    cluster.handle(F1, SessionRead(3, "other", 0, 1, 4000))
    work_for(cluster, 9000, *busy)
    cluster.handle(L, Tick())
    cluster.release()
    run_for(cluster, 2000)
    cluster.assert_committed(1)
    assert cluster.read(2).reason is cluster.read(3).reason is Reason.OK
    assert not has_pre_vote(cluster)
    assert not any(isinstance(effect, SendRange) for _, effect in cluster.effects)
    assert not any(node.long_steps.is_active for node in cluster.nodes.values())


def test_a_leader_that_vanishes_in_a_step_is_replaced_as_soon_as_any_silent_leader():
    cluster = three()
    work_for(cluster, 27_000, L)
    run_for(cluster, 1400, L)
    assert not has_pre_vote(cluster)
    run_for(cluster, 300, L)
    assert cluster[F1].serving


def test_a_leader_that_is_killed_in_a_step_is_replaced_at_once():
    cluster = three()
    work_for(cluster, 3000, L)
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
    assert cluster[L].long_steps.has_own_step
    assert cluster.leading().reach.missing == (F2,)
    cluster.release()
    run_for(cluster, 200, F2)
    assert not cluster[F1].long_steps.leader_is_busy
    assert not cluster[L].long_steps.has_own_step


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
    cluster.handle(L, InboundLinkDown(F1))
    assert cluster[L].long_steps.is_busy(F1)
    cluster.stop(F1)
    assert not cluster[L].long_steps.is_busy(F1)


def test_the_step_of_a_leader_that_cannot_write_ends_with_its_link():
    cluster = three()
    cluster[F1].long_steps.received(L, LongStep(1, 0, 10_000))
    cluster.handle(F1, InboundLinkDown(L))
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
    for _ in range(50):
        cluster.handle(F1, FrameArriving(L))
        run_for(cluster, 100)
    assert not has_pre_vote(cluster)
    assert cluster.leading().reach.able == (F1, F2)
    assert not any(node.long_steps.is_active for node in cluster.nodes.values())


def test_an_election_outlasts_a_promise_that_arrives_slowly():
    cluster = three()
    cluster.hold(lambda sender, to, message: isinstance(message, Promise))
    cluster.stop(L)
    while not cluster.held:
        run_for(cluster, 50)
    for _ in range(100):
        cluster.handle(F1, FrameArriving(F2))
        run_for(cluster, 100)
    assert len(cluster.held) == 1
    cluster.release()
    assert cluster[F1].serving


def stall_repeatedly(cluster: Cluster, times: int, ms: int, *stalled: str, pause_ms: int = 100) -> None:
    for _ in range(times):
        run_for(cluster, ms, *stalled)
        cluster.release()
        run_for(cluster, pause_ms)


@pytest.mark.parametrize(("times", "ms"), [(4, 1300), (8, 700)])
def test_a_leader_that_stalls_again_and_again_is_replaced(times, ms):
    cluster = three()
    stall_repeatedly(cluster, times, ms, L)
    assert cluster[F1].serving


@pytest.mark.parametrize("announces", [False, True])
def test_followers_keep_naming_a_stalling_leader_that_they_cannot_replace(announces):
    cluster = Cluster(2, 2, Limits(failover_ms=1500, long_step_ms=10_000))
    run_for(cluster, 200)
    stall_repeatedly(cluster, 6, 1000, L)
    if announces:
        work_for(cluster, 2000, L)
    assert has_pre_vote(cluster)
    assert cluster[L].serving
    for follower in (cluster[F1], cluster[F2]):
        assert follower.heard_leader == L
        assert not follower.election.has_lost_leader


def test_two_stalls_replace_no_leader():
    cluster = three()
    stall_repeatedly(cluster, 2, 1350, L)
    run_for(cluster, 2000)
    assert not has_pre_vote(cluster)


def test_announcements_between_its_stalls_do_not_excuse_a_leader():
    cluster = three()
    for _ in range(5):
        announce(cluster, L)
        stall_repeatedly(cluster, 1, 1400, L, pause_ms=0)
    assert cluster[F1].serving


@pytest.mark.parametrize(
    ("ms", "pause_ms", "stalled"),
    [(300, 100, [L]), (1200, 1500, [L]), (1200, 100, [L, F1, F2]), (1200, 100, [L, F2])],
    ids=["short stalls", "rare stalls", "all disks are slow", "most disks are slow"],
)
def test_other_stalls_replace_no_leader(ms, pause_ms, stalled):
    cluster = three()
    stall_repeatedly(cluster, 30, ms, *stalled, pause_ms=pause_ms)
    run_for(cluster, 1000)
    assert cluster[L].serving
    assert {node.heard_leader for node in cluster.nodes.values()} == {L}


def test_arriving_frames_do_not_excuse_a_leader_that_cannot_write():
    cluster = three()
    cluster.handle(L, DiskLow(True))
    for _ in range(25):
        for name in F1, F2:
            cluster.handle(name, FrameArriving(L))
        run_for(cluster, 100)
    assert cluster[F1].serving


@pytest.mark.parametrize("busy", [L, F2])
def test_pop_receipts_age_during_the_step_of_a_follower_that_no_write_needs(busy):
    cluster = three()
    work_for(cluster, 3000, busy)
    assert cluster.now - cluster[L].long_steps.own_due_ms(cluster.now) == (3000 if busy == L else 0)


def test_a_candidate_waits_for_a_voter_that_is_busy_with_its_promise():
    cluster = three()
    cluster.hold(lambda sender, to, message: isinstance(message, Promise))
    cluster.stop(L)
    run_for(cluster, 300)
    work_for(cluster, 5000, F2)
    assert len(cluster.held) == 1
    cluster.release()
    assert cluster[F1].serving


def test_a_large_entry_makes_no_other_write_fail():
    cluster = three(max_pending_bytes=1000)
    cluster.propose(write(1, value=bytes(LARGE_BYTES)), write(2, value=bytes(1000)), write(3))
    cluster.assert_committed(1, 2)
    cluster.assert_refused(3, Reason.OVERLOADED)
    assert cluster.leading().pending.large_bytes == 0


def test_a_node_that_finds_itself_late_holds_the_deadlines_that_have_passed_meanwhile():
    cluster = three()
    cluster.hold_appends(F1, F2)
    cluster.propose(write(1, deadline=4000))
    work_for(cluster, 9000, L)
    cluster.handle(L, Tick())
    cluster.release()
    cluster.assert_committed(1)


def test_a_node_and_its_watcher_number_their_announcements_in_one_order():
    steps = three()[L].long_steps
    sent = [steps.announce(300), steps.end(), steps.announcement(301), steps.announce(302), steps.announce(302)]
    assert [step.number for step in sent] == sorted({step.number for step in sent})
