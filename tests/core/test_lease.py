"""The read lease: when a leader may read, and when its followers may promise a later epoch."""

from itertools import combinations

import pytest

from retinue.core.events import CommitAwaited, LinkDown, Reason, Received, StrongRead
from retinue.core.lease import BOUND_MS, LEASE_MS, RENEW_MS
from retinue.core.messages import LEASE_ROUNDS, Confirm, Confirmed
from retinue.lab.simulator.mutants import MUTANTS
from tests.core.cluster import Cluster
from tests.core.parts import F1, F2, F3, F4, F5, FOLLOWERS, FOREVER, PROMOTED, L, sent, write


def read(cluster, call_id, deadline=FOREVER):
    """Request a committed read, and return the confirmation requests that the leader sends for it."""
    effects = cluster.handle(L, StrongRead(call_id, "", deadline, by_lease=True))
    cluster.run()
    return sent(effects, Confirm)


def is_served(cluster, call_id):
    return call_id in cluster.replies and cluster.read(call_id).reason is Reason.OK


def hold_confirmations(cluster, *senders):
    cluster.hold(lambda sender, _, message: isinstance(message, Confirmed) and sender in (senders or FOLLOWERS))


def test_one_round_serves_the_reads_of_a_lease_and_only_reads_renew_it():
    cluster = Cluster()
    assert read(cluster, 1)
    cluster.advance(RENEW_MS - 1)
    assert not read(cluster, 2)
    cluster.advance(1)
    assert read(cluster, 3)
    assert all(is_served(cluster, call_id) for call_id in (1, 2, 3))
    cluster.delivered.clear()
    cluster.advance(LEASE_MS, times=5)
    assert not any(isinstance(message, Confirm) and message.round >= LEASE_ROUNDS for *_, message in cluster.delivered)


def test_a_leader_that_is_cut_off_reads_until_its_lease_ends():
    cluster = Cluster()
    read(cluster, 1)
    cluster.cut(L)
    cluster.advance(LEASE_MS - 1)
    read(cluster, 2)
    cluster.advance(1)
    read(cluster, 3, deadline=500)
    cluster.advance(100, times=5)
    assert [cluster.read(call_id).reason for call_id in (2, 3)] == [Reason.OK, Reason.TIMEOUT]


@pytest.mark.parametrize(("followers", "quorum"), [(n, k) for n in range(6) for k in range(n + 1)])
def test_a_leader_reads_exactly_where_the_other_nodes_could_not_commit(followers, quorum):
    lease = Cluster(followers, quorum).leading().lease
    needed_to_commit = max(followers - quorum + 1, quorum + 1)
    for count in range(followers + 1):
        for bound in combinations(FOLLOWERS[:followers], count):
            assert lease.is_enough(bound) == (followers - count < needed_to_commit)


def test_a_read_is_refused_at_once_if_too_few_followers_are_linked():
    cluster = Cluster()
    cluster.stop(F1, F2, F3)
    read(cluster, 1)
    assert is_served(cluster, 1)
    cluster.handle(L, LinkDown(F4))
    cluster.advance(LEASE_MS)
    assert not read(cluster, 2)
    assert cluster.read(2).reason is Reason.NO_QUORUM


@pytest.mark.parametrize("is_mutant", [False, True])
def test_a_round_that_outlasts_the_lease_serves_only_the_reads_from_before_it(is_mutant):
    cluster = Cluster(replica=MUTANTS["lease-counts-from-response"].part) if is_mutant else Cluster()
    hold_confirmations(cluster)
    read(cluster, 1)
    cluster.advance(LEASE_MS + 50)
    read(cluster, 2)
    late, cluster.held = cluster.held, []
    for sender, to, message in late:
        cluster.handle(to, Received(sender, message))
    assert (is_served(cluster, 1), is_served(cluster, 2)) == (True, is_mutant)
    cluster.release()
    assert is_served(cluster, 2)


def test_a_quick_round_also_serves_the_reads_that_arrive_during_it():
    cluster = Cluster()
    hold_confirmations(cluster)
    read(cluster, 1)
    assert not read(cluster, 2)
    cluster.release()
    assert is_served(cluster, 2)
    assert cluster.leading().lease.round == LEASE_ROUNDS + 1


def test_a_lost_round_is_repeated_while_a_read_waits_and_abandoned_otherwise():
    cluster = Cluster()
    hold_confirmations(cluster)
    read(cluster, 1)
    cluster.lose()
    cluster.advance(RENEW_MS)
    assert is_served(cluster, 1)
    hold_confirmations(cluster)
    assert read(cluster, 2)
    cluster.lose()
    cluster.advance(RENEW_MS)
    assert not cluster.leading().lease.is_in_round


@pytest.mark.parametrize("is_candidate_bound", [True, False])
def test_no_node_takes_over_until_the_lease_is_over(is_candidate_bound):
    cluster = Cluster()
    if not is_candidate_bound:
        cluster.cut(F1)
    read(cluster, 1)
    cluster.heal()
    cluster.stop(L)
    cluster.promote(F1)
    cluster.advance(BOUND_MS - 1)
    assert {cluster[name].promised for name in FOLLOWERS[1:]} == {1}
    cluster.advance(1)
    assert cluster[F1].serving


def test_reads_do_not_starve_a_take_over_that_the_leader_cannot_hear_of():
    cluster = Cluster()
    cluster.hold(lambda sender, to, _: {sender, to} == {L, F1})
    read(cluster, 0)
    cluster.promote(F1)
    for call_id in range(100, 400):
        if cluster[L].leadership is not None:
            read(cluster, call_id)
        cluster.advance(10)
        assert not (cluster[F1].serving and cluster[L].leadership and cluster.now < cluster.leading().lease.until_ms)
    assert cluster[F1].serving


def test_a_bound_candidate_confirms_no_further_lease():
    cluster = Cluster()
    read(cluster, 1)
    cluster.stop(L)
    cluster.promote(F1)
    assert cluster[F1].takeover.waits_for_lease
    assert not sent(cluster.handle(F1, Received(L, Confirm(1, LEASE_ROUNDS + 2))), Confirmed)
    assert sent(cluster.handle(F1, Received(L, Confirm(1, 2))), Confirmed)


def test_a_bound_follower_ignores_any_request_of_a_later_epoch():
    cluster = Cluster()
    read(cluster, 1)
    assert not cluster.handle(F2, Received(F1, Confirm(PROMOTED, 1)))
    assert cluster[F2].promised == 1


def test_a_follower_is_bound_after_a_restart():
    cluster = Cluster()
    read(cluster, 1)
    cluster.restart(F5)
    assert cluster[F5].follower.bound_until_ms >= cluster.leading().lease.until_ms


def test_a_transfer_lets_the_lease_run_out_and_holds_no_write_meanwhile():
    cluster = Cluster()
    cluster.advance(100)
    read(cluster, 1)
    cluster.promote(F1)
    cluster.propose(write(2))
    cluster.assert_committed(2)
    cluster.advance(LEASE_MS - 1)
    assert not read(cluster, 3)
    cluster.advance(1)
    assert all(message.round < LEASE_ROUNDS for _, message in read(cluster, 4))
    assert is_served(cluster, 4)
    cluster.advance(BOUND_MS - LEASE_MS)
    assert cluster[F1].serving


def test_a_transfer_holds_no_write_while_followers_that_confirmed_late_are_bound():
    cluster = Cluster()
    cluster.advance(100)
    cluster.hold(lambda _, __, message: isinstance(message, Confirm))
    read(cluster, 1)
    cluster.advance(20)
    cluster.release()
    cluster.promote(F1)
    cluster.advance(BOUND_MS - 1)
    cluster.propose(write(2))
    cluster.assert_committed(2)
    cluster.advance(1)
    assert cluster[F1].serving


def test_a_transfer_does_not_wait_for_a_slow_follower_that_confirms_old_rounds():
    cluster = Cluster()
    cluster.advance(100)
    cluster.hold(lambda _, to, message: isinstance(message, Confirm) and to == F5)
    read(cluster, 1)
    cluster.advance(RENEW_MS)
    ((_, latest), *_) = read(cluster, 2)
    cluster.promote(F1)
    cluster.advance(BOUND_MS - 1)
    cluster.handle(L, Received(F5, Confirmed(latest.epoch, latest.round - 1)))
    cluster.advance(1)
    assert cluster[F1].serving


def test_a_lease_ends_with_the_quorum_that_has_granted_it():
    cluster = Cluster(write_quorum=5)
    assert not read(cluster, 1)
    cluster.configure(2, 3)
    hold_confirmations(cluster)
    assert read(cluster, 3)
    assert not is_served(cluster, 3)


def test_a_deposed_leader_knows_it_until_it_has_caught_up():
    cluster = Cluster()
    cluster.advance(10)
    cluster.hold(lambda sender, to, _: (sender, to) == (F1, L) and cluster[F1].leadership is not None)
    cluster.promote(F1)
    assert cluster[L].freshness.is_deposed
    cluster.release()
    cluster.advance(100, times=3)
    assert not cluster[L].freshness.is_deposed


def test_followers_learn_the_commit_point_at_once_if_a_client_waits_for_that():
    cluster = Cluster()
    cluster.propose(write(1))
    assert cluster.value(F5) is None
    cluster.handle(L, CommitAwaited())
    cluster.run()
    assert cluster.value(F5) == b"v"
    assert not cluster.handle(L, CommitAwaited())
    assert not cluster.handle(F5, CommitAwaited())
