"""Reconfiguration: changing the write quorum, and which disk votes for a member."""

import msgspec
import pytest

from retinue.core.entries import Configuration, HardState, Kind
from retinue.core.events import LinkUp, Outcome, Reach, Reason, Received, Result
from retinue.core.messages import Ack, Append, Diverged, Heartbeat, Message, Promise, Seal
from tests.core.cluster import Cluster, recovering, silent
from tests.core.parts import F1, F2, F3, F4, F5, FOLLOWERS, QUORUM, L, config, member_image, put, write

# --- the write quorum ---


def test_a_higher_quorum_is_enforced_before_the_smaller_p_is_published() -> None:
    cluster = silent()
    cluster.propose(write(1))
    cluster.ack(QUORUM, 1)
    cluster.configure(2, 4)
    assert cluster.leading().quorum == 4
    assert cluster[L].log.last == 1, "version 1 has too few replicas for the smaller P"
    cluster.propose(write(3))
    cluster.ack(QUORUM, 2)
    assert 3 not in cluster.replies, "what is assigned meanwhile needs the larger W"
    cluster.ack(F4, 1)
    assert cluster[L].log.above[3].kind == Kind.CONFIG
    assert 2 not in cluster.replies
    cluster.release()
    assert (cluster.result(2).outcome, cluster.result(2).version) == (Outcome.COMMITTED, 3)
    assert cluster.result(2).acks >= cluster.result(3).acks == 4
    cluster.advance(100)
    assert all(node.log.configuration == Configuration(4) for node in cluster.nodes.values())


def test_a_follower_in_quarantine_does_not_cover_what_a_smaller_p_needs() -> None:
    cluster = silent()
    cluster.propose(write(1))
    cluster.ack((*QUORUM, F4), 1)
    cluster.handle(L, Received(F4, Diverged(1, 1)))
    cluster.configure(2, 4)
    assert cluster[L].log.last == 1
    cluster.ack(F5, 1)
    assert cluster[L].log.last == 2


def test_a_lower_quorum_holds_once_the_larger_p_is_published() -> None:
    cluster = silent()
    cluster.configure(1, 1)
    assert cluster.leading().quorum == 3
    cluster.propose(write(2))
    cluster.ack((F1, F2), contiguous=2)
    assert cluster.replies == {}
    cluster.ack(F3, 1)
    assert cluster.leading().quorum == 1
    cluster.assert_committed(1, 2)


@pytest.mark.parametrize("wanted", [0, 2, 4, 5])
def test_a_change_that_cannot_commit_is_refused_at_once_and_blocks_no_other(wanted: int) -> None:
    cluster = Cluster()
    cluster.stop(F3, F4, F5)
    cluster.configure(1, wanted)
    cluster.assert_refused(1, Reason.NO_QUORUM)
    assert cluster.result(1).reach == Reach(able=(F1, F2), missing=(F3, F4, F5), learners=())
    cluster.configure(2, 3)
    assert cluster.result(2) == Result(Outcome.COMMITTED, Reason.OK, 0, 1, 0, 3), "it is in force"
    cluster.start(F3, F4, F5)
    cluster.run()
    cluster.configure(3, wanted)
    cluster.assert_committed(3)


def test_one_change_at_a_time_and_none_before_the_recovery_barrier() -> None:
    cluster = silent()
    cluster.configure(1, 4)
    cluster.configure(2, 2)
    cluster.assert_refused(2, Reason.BUSY)
    cluster.release()
    cluster.assert_committed(1)
    cluster = recovering()
    cluster.configure(1, 4, to=F2)
    cluster.assert_refused(1, Reason.RECOVERING)


def test_a_change_that_never_got_a_version_is_abandoned_at_its_deadline() -> None:
    cluster = silent()
    cluster.propose(write(1))
    cluster.configure(3, 5, within=50)
    cluster.ack(QUORUM, 1)
    assert 1 not in cluster.replies
    cluster.advance(50)
    cluster.assert_refused(3, Reason.TIMEOUT)
    assert cluster.leading().quorum == 3
    cluster.assert_committed(1)


def test_a_change_with_a_version_continues_after_its_deadline() -> None:
    cluster = silent()
    cluster.configure(1, 2, within=50)
    cluster.advance(50)
    assert (cluster.result(1).outcome, cluster.result(1).version) == (Outcome.UNKNOWN, 1)
    cluster.release()
    assert cluster.leading().quorum == 2


def test_a_new_leader_enforces_the_quorum_of_a_recovered_change_until_it_is_decided() -> None:
    cluster = Cluster()
    cluster.hold_appends(F1, F3, F4, F5)
    cluster.configure(1, 4)
    cluster.lose()
    assert cluster[F2].log.above[1].kind == Kind.CONFIG
    cluster.stop(L)
    cluster.hold_appends(F4, F5)
    cluster.promote(F2)
    assert not cluster[F2].serving, "three of the four acknowledgements that k = 4 needs"
    cluster.release()
    assert cluster[F2].serving
    assert cluster[F2].log.configuration == Configuration(4)
    assert cluster.leading(F2).quorum == 4


# --- a replaced disk ---


def test_a_replaced_follower_learns_first_and_votes_once_the_configuration_names_it() -> None:
    cluster = Cluster()
    cluster.propose(write(1), write(2, "j"))
    cluster.advance(100)
    cluster.hold_appends(F5)
    cluster.replace(F5)
    assert not cluster[F5].may_vote
    assert cluster.leading().reachable == 4
    cluster.release()
    assert cluster[L].log.configuration == Configuration(3, {F5: "follower5.2"})
    assert cluster.leading().reachable == 5
    cluster.advance(100, times=2)
    assert cluster[F5].may_vote
    cluster.assert_converged()
    assert cluster[L].log.last == 3, "admitted once"
    cluster.stop(L)
    cluster.promote(F5)
    cluster.configure(8, 2, to=F5)
    cluster.assert_committed(8)
    assert cluster[F5].log.configuration == Configuration(2, {F5: "follower5.2"}), "it leads, and names itself"


def test_an_acknowledgement_that_admits_a_learner_counts_once() -> None:
    """One message acknowledges the entry that admits it, and a write that came after."""
    cluster = Cluster(write_quorum=5)
    cluster.propose(write(1, key="a"))
    cluster.hold(lambda _, to, m: isinstance(m, Append) and to == F5 and any(e.kind == Kind.CONFIG for e in m.entries))
    cluster.replace(F5)
    cluster.lose()
    cluster.hold(lambda _, to, m: isinstance(m, Promise) or (isinstance(m, Append) and to == F4))
    cluster.relink(L, F5)
    cluster.propose(write(2, key="b"))
    promises = [sent for sent in cluster.held if isinstance(sent[2], Promise)]
    cluster.lose()
    cluster.hold_appends(F4)
    cluster.in_flight.extend(promises)
    cluster.run()
    assert cluster.leading().progress[F5].voter
    assert 2 not in cluster.replies, "follower4 does not have it"
    cluster.release()
    cluster.advance(2000)
    assert sorted(cluster.acked_by(2)) == [*FOLLOWERS]


def test_what_a_learner_acknowledged_counts_from_its_admission_on() -> None:
    cluster = Cluster()
    cluster.hold_appends(F1, F2, F3, F4)
    cluster.replace(F5)
    assert cluster[L].log.above[1].kind == Kind.CONFIG
    cluster.propose(write(1))
    assert cluster[F5].log.above.keys() == {1, 2}
    cluster.ack((F1, F2), 2)
    cluster.ack(QUORUM, 1)
    assert cluster.acked_by(1)[-1] == F5


def test_where_every_follower_is_needed_a_replaced_one_can_still_be_admitted() -> None:
    cluster = Cluster(2, 2)
    cluster.propose(write(1))
    cluster.hold_appends(F2)
    cluster.propose(write(2, "j"))
    cluster.lose()
    cluster.replace(F2)
    assert cluster[L].log.configuration == Configuration(2, {F2: "follower2.2"})
    cluster.propose(write(3))
    cluster.assert_committed(2, 3)
    assert cluster.result(3).acks == 2
    cluster.advance(100)
    cluster.assert_converged()


def test_where_every_follower_is_needed_one_in_quarantine_still_does_not_count() -> None:
    cluster = Cluster(2, 2)
    cluster.propose(write(1))
    cluster.advance(2000, times=2)
    cluster.stop(F2)
    disk = cluster.disks[F2]
    disk.log[1] = put(1, 1, value=b"rotten")
    disk.hard = member_image("follower2.1", trusted=1, quarantined=True, write_quorum=2).hard
    cluster.start(F2)
    cluster.run()
    assert cluster.leading().progress[F2].diverged
    assert cluster.leading().reachable == 1
    assert cluster[L].log.last == 1, "and it is not admitted"


def test_a_disk_that_is_not_the_first_node_id_of_its_name_is_only_a_learner() -> None:
    cluster = Cluster()
    cluster.stop(F5)
    cluster.disks[F5].hard = member_image("follower5.0").hard
    cluster.start(F5)
    cluster.run()
    assert cluster[L].log.configuration == Configuration(3, {F5: "follower5.0"}), "admitted like any learner"


def test_only_learners_that_agree_are_admitted() -> None:
    cluster = Cluster()
    for follower in (F4, F5):
        progress = cluster.leading().progress[follower]
        progress.voter, progress.admit_at = False, 0
    cluster.handle(L, Received(F4, Diverged(1, 0)))
    cluster.ack(F5)
    change = cluster.leading().reconfiguration.change
    assert change is not None
    assert change.configuration.members == {F5: "follower5.1"}


# --- a leader that knows less about the disks than its followers, or meets two of them ---


def forget_what_is_trusted(cluster: Cluster, *forgetful: str) -> None:
    """The trusted prefix is saved periodically, so a node may crash before that."""
    for name in forgetful:
        disk, is_bootstrapping = cluster.disks[name], Configuration(cluster.write_quorum)
        disk.hard = msgspec.structs.replace(disk.hard, trusted=0, chain=0, configuration=is_bootstrapping)


def test_a_leader_that_knows_less_counts_a_follower_by_what_that_follower_trusts() -> None:
    """Else nothing would ever commit: four of five must acknowledge, and one of them is missing."""
    cluster = Cluster(write_quorum=4)
    cluster.propose(write(1))
    cluster.replace(F3)
    cluster.advance(2000)
    assert cluster[F3].may_vote
    cluster.stop(F5, L, F1, F2, F4)
    cluster.wipe(F5)
    forget_what_is_trusted(cluster, F1, F2, F4, L)
    cluster.start(F1, F2, F4)
    cluster.hold(lambda sender, _, message: sender == F3 and isinstance(message, Promise))
    cluster.start(L)
    cluster.run()
    assert not cluster[L].serving
    cluster.release()
    assert cluster[L].serving
    cluster.propose(write(2))
    assert {*cluster.acked_by(2)} == {F1, F2, F3, F4}
    cluster.start(F5)
    cluster.run()
    cluster.advance(2000)
    cluster.assert_converged()


def test_a_lower_quorum_that_a_follower_trusts_commits_the_next_version_once() -> None:
    cluster = Cluster()
    cluster.configure(1, 1)
    cluster.propose(write(2))
    cluster.advance(2000, times=2)
    cluster.stop(L, F1, F2, F3, F4)
    forget_what_is_trusted(cluster, L, F1, F2, F3, F4)
    for name in (L, F1, F2, F3, F4):
        hard = cluster.disks[name].hard
        cluster.disks[name].hard = msgspec.structs.replace(
            hard, configuration=Configuration(3), configuration_version=0
        )
    cluster.hold_appends(F2, F3, F4)
    cluster.cut(F5)
    cluster.start(F1, F2, F3, F4, L)
    cluster.run()
    assert cluster[L].log.trusted == 0
    cluster.heal()
    cluster.relink(L, F5)
    assert (cluster[L].log.trusted, cluster.leading().quorum, cluster.leading().committed) == (2, 1, set())


def test_what_a_follower_trusts_beyond_the_leader_is_committed() -> None:
    cluster = Cluster()
    cluster.propose(write(1), write(2, "j", request_id="x"))
    cluster.advance(2000, times=2)
    cluster.stop(L, F1, F2, F3, F4)
    forget_what_is_trusted(cluster, L, F1, F2, F3, F4)
    cluster.start(F1, F2, F3, F4, L)
    cluster.hold_appends(*cluster.names)
    cluster.cut(F5)
    cluster.run()
    cluster.ack(QUORUM, contiguous=1)
    cluster.propose(write(3, "j", request_id="x"))
    assert not cluster[L].serving
    assert cluster[L].log.trusted == 1
    assert 3 not in cluster.replies
    cluster.heal()
    cluster.relink(L, F5)
    assert cluster[L].serving
    assert cluster[L].log.trusted == 2
    assert cluster.result(3).version == 2
    cluster.release()
    cluster.advance(2000)
    cluster.assert_converged()


def test_a_follower_that_trusts_something_else_goes_into_quarantine() -> None:
    cluster = Cluster(bootstrapped=False)
    other = put(1, 1, value=b"other")
    for name, disk in cluster.disks.items():
        hard = member_image(disk.hard.node_id, bootstrapped=name == L).hard
        disk.hard = hard if name != F5 else msgspec.structs.replace(hard, trusted=1, chain=other.checksum())
        disk.log[1] = other if name == F5 else put(1, 1)
        disk.epochs = {1: 1}
    cluster.start(*FOLLOWERS)
    cluster.hold_appends(*cluster.names)
    cluster.cut(F5)
    cluster.start(L)
    cluster.run()
    assert cluster[L].log.trusted == 0
    cluster.heal()
    cluster.relink(L, F5)
    assert cluster.leading().progress[F5].diverged
    assert cluster[L].log.trusted == 0, "nothing is taken for committed because of it"
    cluster.release()
    assert cluster[F5].quarantined
    assert cluster[L].serving
    assert cluster[F5].log.trusted == cluster[L].log.trusted == 1


def test_neither_disk_counts_while_an_entry_that_replaces_one_by_the_other_is_undecided() -> None:
    cluster = Cluster()
    cluster.propose(write(1))
    cluster.advance(2000)
    cluster.stop(L)
    for name in (L, F1):
        cluster.disks[name].log[2] = config(2, 1, 3, {F5: "follower5.2"})
    cluster.hold_appends(F2, F3, F4)
    cluster.start(L)
    cluster.run()
    assert cluster[L].log.above[2].kind == Kind.CONFIG
    progress = cluster.leading().progress[F5]
    assert (progress.node_id, progress.voter) == ("follower5.1", False), "the old disk"
    cluster.propose(write(2))
    assert 2 not in cluster.replies
    cluster.release()
    cluster.advance(2000)
    assert cluster[L].log.configuration == Configuration(3, {F5: "follower5.1"}), "admitted again, as a learner is"
    assert cluster.result(2).acks >= 3
    cluster.advance(2000)
    cluster.assert_converged()


@pytest.mark.parametrize("other_change", [False, True])
def test_a_follower_unaware_of_its_admission_counts_without_a_second_entry(other_change: bool) -> None:
    """A write needs four of five. Another change in flight may need this follower, and must not block it."""
    cluster = Cluster(write_quorum=4)
    cluster.propose(write(1))
    cluster.hold(lambda _, to, m: to == F3 and isinstance(m, Heartbeat))
    cluster.replace(F3)
    cluster.advance(2000)
    assert cluster[L].log.trusted == 2
    assert not cluster[F3].may_vote
    cluster.stop(F5, L)
    cluster.lose()
    if other_change:
        cluster.wipe(F5)
        cluster.hold(lambda sender, _, m: sender == F3 and isinstance(m, Promise))
        cluster.start(F5)
    cluster.start(L)
    cluster.run()
    if other_change:
        change = cluster.leading().reconfiguration.change
        assert change is not None
        assert change.configuration.members[F5] == "follower5.2"
        cluster.release()
        cluster.advance(2000)
        cluster.assert_converged()
        assert cluster[F5].may_vote
    else:
        assert cluster[L].log.last == 2
        cluster.propose(write(2))
        assert {*cluster.acked_by(2)} == {F1, F2, F3, F4}


@pytest.mark.parametrize(("write_quorum", "wanted"), [(5, 4), (4, 5)])
def test_a_learner_that_counted_counts_no_more_when_not_every_follower_is_needed(
    write_quorum: int, wanted: int
) -> None:
    """A write needs every follower until the quorum is lowered, or until a raise is abandoned after two seconds."""
    cluster = Cluster(write_quorum=write_quorum)
    cluster.propose(write(1))
    cluster.advance(2000, times=3)
    unsealed = {F5}
    cluster.hold(lambda sender, _, m: sender == F4 and isinstance(m, Ack))
    cluster.hold(lambda _, to, m: to in unsealed and isinstance(m, Seal))
    cluster.replace(F5)
    cluster.configure(2, wanted, within=2000)
    cluster.propose(write(3))
    unsealed.clear()
    cluster.advance(1000)
    leadership, last = cluster.leading(), cluster[L].log.last
    assert {name for name, _ in leadership.pending.versions[last].acked} == {F1, F2, F3, F5}
    assert (leadership.quorum, leadership.progress[F5].voter) == (5, False)
    if wanted < write_quorum:
        assert leadership.reconfiguration.change is not None
        cluster.ack(F4, leadership.reconfiguration.change.version)
    else:
        cluster.advance(1000)
    assert leadership.quorum == 4
    assert 3 not in cluster.replies
    if wanted < write_quorum:
        cluster.release()
        assert {*cluster.acked_by(3)} >= {F1, F2, F3, F4}


def test_a_disk_is_not_admitted_when_an_undecided_entry_replaces_it_again() -> None:
    """Replaced twice in a row, and the disk in between comes back: a learner that has the entry which admits it."""
    cluster = Cluster()
    cluster.propose(write(1))
    cluster.advance(2000, times=2)
    cluster.stop(*cluster.names)
    for name in cluster.names:
        cluster.disks[name].log[2] = config(2, 1, 3, {F5: "follower5.2"})
    for name in (L, F1):
        cluster.disks[name].log[3] = config(3, 1, 3, {F5: "follower5.3"})
    disk = cluster.disks[F5]
    disk.hard = msgspec.structs.replace(disk.hard, node_id="follower5.2", voter=False)
    cluster.start(*FOLLOWERS)
    cluster.hold_appends(F2, F3, F4)
    cluster.start(L)
    cluster.run()
    cluster.ack((F2, F3), contiguous=2)
    assert cluster[L].log.configuration == Configuration(3, {F5: "follower5.2"})
    assert not cluster.leading().progress[F5].voter
    cluster.ack(F2, 3)
    assert not cluster[L].serving, "two followers have the second entry, and three must"
    cluster.release()
    cluster.advance(2000)
    assert cluster[L].serving
    assert cluster[L].log.configuration == Configuration(3, {F5: "follower5.2"}), "admitted again after that"
    cluster.advance(2000)
    cluster.assert_converged()


# --- disks that have lost commits ---


def test_a_leader_whose_disk_has_lost_commits_follows_until_it_has_replicated_them() -> None:
    cluster = Cluster()
    cluster.propose(write(1))
    disk = cluster.disks[L]
    left, rows = disk.hard, dict(disk.log)
    cluster.propose(write(2), write(3))
    cluster.stop(L)
    disk.hard, disk.log = left.after_lost_commits("leader.2"), rows
    cluster.start(L, lead=True)
    cluster.run()
    assert (cluster[L].role, cluster[L].may_vote) == ("follower", False)
    cluster.promote(F1)
    assert cluster[F1].serving
    cluster.advance(2000)
    cluster.assert_converged()
    assert (cluster[L].may_vote, cluster[L].lost_commits) == (True, False)


def test_a_node_without_followers_leads_again_once_an_operator_accepts_the_loss() -> None:
    cluster = Cluster(followers=0, write_quorum=0)
    cluster.propose(write(1))
    cluster.stop(L)
    cluster.disks[L].hard = cluster.disks[L].hard.after_lost_commits("leader.2")
    cluster.start(L, lead=True)
    cluster.promote(L)
    cluster.assert_refused(70, Reason.NOT_VOTER)
    cluster.promote(L, 71, accept_loss=True, within=500)
    cluster.advance(500, times=2)
    assert (cluster[L].serving, cluster[L].may_vote, cluster[L].lost_commits) == (True, True, False)
    cluster.restart(L, lead=True)
    assert cluster[L].serving


def test_a_disk_that_has_lost_everything_bootstraps_no_cluster() -> None:
    cluster = Cluster(followers=0, write_quorum=0, bootstrapped=False)
    cluster.disks[L].hard = HardState("leader.1").after_lost_commits("leader.2")
    cluster.start(L, lead=True)
    assert cluster[L].role == "follower"


# --- more disks are replaced than the others can give a vote to ---


def replaced(*names: str) -> Cluster:
    """These nodes lose their disks at the same time, after a write that all have; all run again."""
    cluster = Cluster()
    cluster.propose(write(1, value=b"old"))
    cluster.advance(2000, times=3)
    cluster.replace(*names)
    cluster.advance(2000, times=3)
    return cluster


def accept_loss(cluster: Cluster, name: str, call_id: int = 7) -> None:
    """Promote a node with an accepted loss, and wait for its deadline."""
    cluster.promote(name, call_id, accept_loss=True, within=1000)
    cluster.advance(500, times=10)


def assert_works(cluster: Cluster, leader: str, call_id: int = 50) -> None:
    """Nothing was lost, writes commit, and all nodes may vote and are equal."""
    assert cluster.value(leader) == b"old"
    cluster.propose(write(call_id, "new"), to=leader)
    cluster.assert_committed(call_id)
    cluster.advance(2000, times=4)
    cluster.assert_converged()
    assert all(node.may_vote for node in cluster.nodes.values())


def test_too_many_new_disks_never_get_a_vote_unless_an_operator_accepts_the_loss() -> None:
    cluster = replaced(F3, F4, F5)
    assert [cluster[name].log.trusted for name in (F3, F4, F5)] == [1, 1, 1], "they have replicated everything"
    cluster.propose(write(2))
    cluster.assert_refused(2, Reason.NO_QUORUM)
    assert cluster.result(2).reach == Reach(able=(F1, F2), missing=(), learners=(F3, F4, F5))
    cluster.promote(L, 3, within=1000)
    cluster.assert_committed(3)  # it leads already
    cluster.restart(L)
    cluster.advance(5000)
    assert not any(cluster[name].may_vote for name in (F3, F4, F5))


@pytest.mark.parametrize("followers", [(F3, F4, F5), (F2, F3, F4, F5), FOLLOWERS])
def test_an_accepted_loss_gives_new_disks_a_vote(followers: tuple[str, ...]) -> None:
    cluster = replaced(*followers)
    accept_loss(cluster, L)
    cluster.assert_committed(7)
    assert_works(cluster, L)
    cluster.stop(L)
    cluster.promote(F5, 8, within=1000)
    assert cluster[F5].serving, "a later take-over is an ordinary one"
    assert_works(cluster, F5, 51)


def test_a_write_that_waited_for_a_raise_commits_when_an_accepted_loss_abandons_the_raise() -> None:
    cluster = silent(3, 1)
    cluster.propose(write(1))
    cluster.configure(2, 3)
    cluster.lose()
    cluster.hold_appends(F2, F3)
    cluster.send(L, F1, Append(1, 1, 0, [cluster[L].log.above[1]]))
    cluster.replace(F2)
    assert 1 not in cluster.replies
    accept_loss(cluster, L)
    cluster.assert_committed(1, 7)


def test_the_leaders_disk_may_be_among_the_lost_ones() -> None:
    cluster = replaced(L, F3, F4, F5)
    cluster.promote(F1, 6, within=1000)
    cluster.advance(1000)
    assert cluster.result(6).outcome is Outcome.UNKNOWN, "two promises, and three are needed"
    accept_loss(cluster, F1)
    cluster.assert_committed(7)
    assert_works(cluster, F1)


def test_an_old_disk_that_comes_back_does_not_count() -> None:
    cluster = Cluster()
    cluster.advance(2000)
    old = cluster.disks[F3]
    cluster.replace(F3, F4, F5)
    cluster.advance(2000)
    accept_loss(cluster, L)
    cluster.hold_appends(F1, F2)
    cluster.propose(write(8))
    cluster.assert_committed(8)  # by the new disks alone
    cluster.lose()
    cluster.stop(L, F3, F4, F5)
    cluster.disks[F3] = old
    cluster.start(F3)
    cluster.promote(F1, 9, within=1000)
    cluster.advance(1000)
    assert cluster.result(9).outcome is Outcome.UNKNOWN, "F1 and F2 have a vote, and the old disk has none"
    assert cluster[F1].role == "candidate"


def test_a_node_without_a_vote_may_lead_only_if_no_voter_is_left() -> None:
    cluster = replaced(F3, F4, F5)
    cluster.promote(F3, 4, accept_loss=True, within=1000)
    cluster.assert_refused(4, Reason.NOT_VOTER)  # there is a leader
    cluster.stop(L)
    cluster.advance(1000)
    accept_loss(cluster, F3, 5)
    cluster.assert_refused(5, Reason.NOT_VOTER)  # F1 and F2 have a vote
    cluster.start(L)
    cluster.replace(L, F1, F2)
    cluster.advance(1000)
    cluster.promote(F3, 6, within=1000)
    cluster.assert_refused(6, Reason.NOT_VOTER)
    accept_loss(cluster, F3)
    cluster.assert_committed(7)
    assert_works(cluster, F3)


def to_surviving_voters(_: str, to: str, message: Message | LinkUp) -> bool:
    return isinstance(message, Append) and to in (F1, F2)


@pytest.mark.parametrize("known_to", ["the leader", "the new disks", "all but the commit"])
def test_a_leader_that_crashes_midway_continues_after_its_restart(known_to: str) -> None:
    cluster = replaced(F3, F4, F5)
    if known_to == "the leader":
        cluster.hold(lambda _, __, message: isinstance(message, Append))
    elif known_to == "the new disks":
        cluster.hold(to_surviving_voters)
    else:
        cluster.hold(lambda sender, _, message: sender != L and not isinstance(message, LinkUp))
    accept_loss(cluster, L)
    assert cluster[L].log.last == 2
    cluster.stop(L)
    cluster.lose()
    cluster.start(L)
    cluster.run()
    cluster.advance(1000)
    assert cluster[L].log.configuration != Configuration(3)
    assert_works(cluster, L)


def test_a_request_that_accepts_a_loss_replaces_a_promotion_that_stalls() -> None:
    """The leader died right after a write, with two followers: F1 leads, and cannot return the last write."""
    cluster = Cluster()
    cluster.hold(lambda _, __, message: isinstance(message, Heartbeat))
    cluster.propose(write(1, value=b"old"))
    cluster.stop(L, F4, F5)
    cluster.lose()
    cluster.promote(F1, 5, within=1000)
    assert (cluster[F1].role, cluster[F1].serving) == ("leader", False)
    cluster.promote(F1, 6, within=1000)
    cluster.assert_refused(6, Reason.BUSY)
    cluster.wipe(F4, F5, L)
    cluster.start(F4, F5, L)
    accept_loss(cluster, F1)
    cluster.assert_refused(5, Reason.BUSY)
    cluster.assert_committed(7)
    assert_works(cluster, F1)


def test_a_node_that_forgot_its_epochs_leads_in_none_of_them_again() -> None:
    """Otherwise its former followers would mistake its new entries for their old ones."""
    cluster = Cluster()
    disk = cluster.disks[L]
    before = disk.hard
    cluster.stop(F4, F5)
    cluster.restart(L)
    cluster.propose(write(1))
    forgotten = cluster[L].promised
    assert forgotten == cluster[F1].promised > before.promised
    cluster.stop(L, F1, F2, F3)
    disk.hard, disk.epochs, disk.log = before.after_lost_commits("leader.2"), {}, {}
    cluster.start(L)
    accept_loss(cluster, L)
    assert cluster[L].role == "leader"
    assert cluster[L].promised > forgotten


def test_an_accepted_loss_ends_a_change_under_which_new_disks_counted() -> None:
    """If all followers must acknowledge, those without a vote count; the change to that is abandoned here."""
    cluster = silent()
    cluster.propose(write(1, value=b"old"))
    cluster.configure(2, 5)
    cluster.replace(F5)
    cluster.ack((F1, F2, F5), 1)
    accept_loss(cluster, L)
    assert cluster[L].log.configuration == Configuration(3)
    assert [name for name, _ in cluster.leading().pending.versions[1].acked] == [F1, F2]
    assert 1 not in cluster.replies
