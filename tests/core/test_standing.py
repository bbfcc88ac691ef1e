"""Nodes that are not the member that they take themselves for: the verdicts, and disks that were set back."""

import pytest
from msgspec.structs import replace

from retinue.core.entries import Configuration, HardState, Image
from retinue.core.events import Joined, Reason, Received, Renounced, ShutOut, Started
from retinue.core.messages import RolledBack, RosterSeal, Seal
from retinue.core.origin import restored_cluster_id, successor_id
from retinue.core.replica import Limits, Replica
from retinue.core.standing import ExclusionReason, Standing, judge, judge_address, standing_of, was_rolled_back
from tests.core.cluster import Cluster
from tests.core.parts import F1, F2, F3, L, names, write
from tests.core.test_members import NEW, Growing

OLD = "0123456789ab4def8123456789abcdef"
RECOVERED = successor_id(OLD, 5000, "f" * 32)
GROWN = Configuration(1, roster=dict.fromkeys((L, F1, F2), NEW), next_number=3)


def node(name=F1, followers=2, **hard):
    state = HardState(**{"node_id": "disk", "cluster_id": OLD, "voter": True} | hard)
    return Replica(name, names(followers), Image(state, {}, []), write_quorum=1)


def three():
    return Cluster(2, 1, Limits(failover_ms=1500.0))


def roll_back(cluster, name):
    """The node acknowledges write 1, and stops. Its disk is then as it was before."""
    snapshot = cluster.disks[name].as_of_now()
    cluster.propose(write(1))
    cluster.advance(100, 3)
    cluster.stop(name)
    cluster.disks[name] = snapshot


# --- verdicts ---


def test_only_the_earlier_cluster_is_superseded_also_at_second_hand():
    old, new = node(), node(cluster_id=RECOVERED)
    assert judge(old, standing_of(new, {})) is ExclusionReason.SUPERSEDED
    assert judge(new, standing_of(old, {}), F1) is None
    assert judge(node(F2), standing_of(old, {}, ExclusionReason.SUPERSEDED, RECOVERED)) is ExclusionReason.SUPERSEDED
    assert judge(node(cluster_id=""), standing_of(new, {})) is None


def test_a_removal_is_proved_only_by_a_sound_node_of_the_same_cluster():
    without = Configuration(1, roster=dict.fromkeys((L, F2), NEW), next_number=3)
    assert judge(node(), standing_of(node(F2, configuration=without), {})) is ExclusionReason.REMOVED
    assert judge(node(F3), standing_of(node(F2, configuration=without), {})) is None, "it is being added"
    assert judge(node(), standing_of(node(F2, configuration=without, quarantined=True), {})) is None
    assert judge(node(), standing_of(node(F2, configuration=without, cluster_id="other"), {})) is None


@pytest.mark.parametrize(
    ("own", "called", "verdict"),
    [
        ({}, L, ExclusionReason.SECOND_CLUSTER),
        ({}, F3, None),
        ({"bootstrapped": False}, L, None),
        ({"first_node_ids": {F1: "seen"}}, L, None),
        ({"cluster_id": restored_cluster_id(1000, "e" * 32)}, L, None),
        ({"configuration": GROWN}, L, None),
    ],
)
def test_a_first_node_yields_only_an_untouched_cluster_to_one_that_calls_it(own, called, verdict):
    caller = Standing(F1, "other disk", "real", configuration=GROWN)
    assert judge(node(L, 0, **{"bootstrapped": True} | own), caller, called) is verdict


def test_a_first_node_does_not_yield_to_a_caller_that_is_not_in_its_own_roster():
    caller = Standing(F3, "other disk", "real", configuration=GROWN)
    assert judge(node(L, 0, bootstrapped=True), caller, L) is None


def test_a_node_without_a_cluster_gets_no_verdict_from_another_such_node():
    assert judge(node(cluster_id=""), Standing(F2, "other disk", "", original="host:9000")) is None


def test_the_addresses_of_another_cluster_prove_nothing():
    other = Standing(F2, "other disk", "other", configured=5, configuration=Configuration(1, {F1: "new"}))
    assert judge_address(node(), other, None) is None


def test_the_followers_of_a_second_cluster_learn_it_from_its_first_node():
    first = standing_of(node(L, bootstrapped=True), {}, ExclusionReason.SECOND_CLUSTER, "real")
    assert (judge(node(), first), first.authority) == (ExclusionReason.SECOND_CLUSTER, "real")
    assert judge(node(L), standing_of(node(), {}, ExclusionReason.SECOND_CLUSTER, "real")) is None
    assert {each for each in ExclusionReason if each.ends_cluster} == {
        ExclusionReason.SECOND_CLUSTER,
        ExclusionReason.SUPERSEDED,
    }


@pytest.mark.parametrize(
    ("own", "voting", "occupant", "verdict"),
    [
        ({}, "disk", "disk", ExclusionReason.CLONE),
        ({}, "disk", None, None),
        ({}, "disk", "another", None),
        ({}, "new", None, ExclusionReason.REPLACED),
        ({"voter": False}, "new", None, None),
        ({"voter": False}, "new", "new", ExclusionReason.REPLACED),
        ({"configuration_version": 9}, "new", "disk", None),
    ],
)
def test_what_an_address_proves_that_does_not_lead_to_this_process(own, voting, occupant, verdict):
    other = Standing(F2, "other disk", OLD, configured=5, configuration=Configuration(1, {F1: voting}))
    assert judge_address(node(**own), other, occupant and Standing(F1, occupant, OLD)) is verdict


def test_a_member_that_has_found_the_original_is_believed_unless_its_roster_is_older():
    other = Standing(F2, "other disk", OLD, configured=5, original="host:9000")
    assert [judge(node(configuration_version=own), other) for own in (5, 6)] == [ExclusionReason.CLONE, None]


def test_a_node_that_is_shut_out_steps_down_and_leads_again_only_when_it_is_let_in():
    cluster = three()
    cluster.handle(L, ShutOut(True))
    cluster.promote(L)
    cluster.assert_refused(70, Reason.NOT_VOTER)
    cluster.stop(F2)
    cluster.handle(L, Started(True, "c"))
    cluster.advance(100, 60)
    assert (cluster[L].role, cluster[F1].serving) == ("follower", True), "it still votes"
    cluster.handle(L, ShutOut(False))
    cluster.promote(L, 71)
    cluster.assert_committed(71)


# --- disks that were set back ---


def test_a_follower_that_was_set_back_gets_its_entries_again_as_another_disk():
    cluster = three()
    old_id = cluster[F1].node_id
    roll_back(cluster, F1)
    cluster.hold_appends(F1)
    cluster.start(F1)
    cluster.run()
    progress = cluster.leading().progress[F1]
    assert (progress.contiguous, progress.voter, cluster[F1].voter) == (0, False, False)
    assert not cluster[F1].readiness.ready
    assert cluster.disks[F1].hard.node_id != old_id
    cluster.release()
    cluster.advance(1000, 3)
    cluster.assert_converged()
    assert (cluster[F1].voter, cluster[F1].healed) == (True, "rolled_back")
    cluster.send(L, F1, RolledBack(1, old_id, 1))
    cluster.run()
    assert cluster[F1].voter, "a late message concerns the old id"


def test_what_such_a_follower_had_acknowledged_does_not_count():
    cluster = Cluster(2, 2)
    cluster.hold_appends(F2)
    roll_back(cluster, F1)
    cluster.hold(lambda _, to, message: to == F1 and not isinstance(message, Seal))
    cluster.start(F1)
    cluster.run()
    cluster.ack(F2, contiguous=1)
    assert 1 not in cluster.replies


def test_a_follower_of_an_earlier_release_is_admitted_again_under_its_old_id():
    cluster = three()
    roll_back(cluster, F1)
    cluster.hold(lambda _, __, message: isinstance(message, RolledBack))
    cluster.start(F1)
    cluster.advance(100, 3)
    cluster.assert_converged()
    assert cluster.leading().progress[F1].voter


def test_a_follower_that_was_set_back_to_before_a_member_change_catches_up():
    cluster = Growing(2, 1)
    snapshot = cluster.disks[F1].as_of_now()
    cluster.add(2, F3, 1)
    cluster.stop(F1)
    cluster.disks[F1] = snapshot
    cluster.start(F1)
    cluster.advance(100, 5)
    cluster.assert_converged()
    assert (cluster[F1].voter, F3 in cluster[F1].membership.names) == (True, True)


def test_a_leader_that_was_set_back_does_not_elect_itself_past_a_write():
    cluster = three()
    cluster.stop(F2)
    roll_back(cluster, L)
    cluster.cut(L)
    cluster.start(L, F2)
    assert not was_rolled_back(cluster[L], standing_of(cluster[F2], {}))
    assert was_rolled_back(cluster[L], standing_of(cluster[F1], {}))
    cluster.handle(L, Renounced("new"))
    assert not was_rolled_back(cluster[L], standing_of(cluster[F1], {}))
    cluster.heal()
    cluster.advance(100, 60)
    cluster.assert_converged()
    assert cluster[L].voter
    assert cluster[L].read_local("k") is not None


def test_a_forgotten_epoch_shows_a_rollback_unless_every_election_needs_this_node():
    later = Standing(F2, "other disk", OLD, promised=5)
    assert was_rolled_back(node(promised=2), later)
    assert not was_rolled_back(node(promised=2), replace(later, promised=4))
    assert not was_rolled_back(node(promised=2, configuration=Configuration(2)), later)


# --- founders ---


def test_a_blank_node_takes_the_founders_from_the_node_that_seals_it():
    blank = node(F2, cluster_id="", voter=False)
    for event in (
        Joined(F2, names(2), F1),
        Joined(F2, names(3), L),
        Received(F1, Seal(2, OLD, "", True, 1)),
        Joined(F2, names(3), L),
    ):
        blank.handle(event, 0)
    assert (blank.nodes, blank.promised) == (3, 2)


def test_a_wrong_number_of_founders_is_corrected_by_a_leader_but_not_by_a_candidate():
    wrong, seal = node(F2, 3, voter=False), RosterSeal(4, OLD, "", True, 1, founders=3, roster=GROWN)
    wrong.handle(Received(L, seal), 0)
    assert (wrong.nodes, wrong.promised) == (4, 0)
    wrong.handle(Received(L, replace(seal, tail=False)), 0)
    assert (wrong.hard_state().nodes, wrong.promised, wrong.healed) == (3, 4, "founders")
