"""Follower role: promises, cluster membership, accepting entries, the trusted prefix, quarantine."""

import pytest

from retinue.core.entries import Change, Configuration, HardState, Image, Kind, Row, Slice
from retinue.core.events import (
    CloseLinks,
    Injected,
    Install,
    LinkUp,
    Outcome,
    Proposed,
    Reason,
    Received,
    Reply,
    Result,
    SaveEntries,
    SaveEpoch,
    SaveState,
    SendRange,
    SendSnapshot,
    Started,
)
from retinue.core.messages import (
    Ack,
    Confirm,
    Confirmed,
    Diverged,
    Fetch,
    Fetched,
    Message,
    Promise,
    Rejected,
    Seal,
    Snapshot,
)
from retinue.core.replica import Limits, Replica
from tests.core.parts import (
    F1,
    F2,
    OWN,
    PROMOTED,
    L,
    acks,
    append,
    beat,
    blank_image,
    config,
    follower,
    member_image,
    only,
    outcome,
    put,
    receive,
    replica,
    replies,
    sent,
    value,
    write,
)

# --- promises ---


def test_a_higher_epoch_is_promised_durably_before_the_response_and_survives_a_restart() -> None:
    effects = receive(follower(), Seal(PROMOTED, "c", "", True, 3), F1)
    (state,) = only(effects, SaveState)
    assert (effects.index(state), state.hard.promised) == (0, PROMOTED)
    ((to, promise),) = sent(effects, Promise)
    assert (to, promise.epoch) == (F1, PROMOTED)
    again = replica(F2, Image(state.hard, {}, []))
    assert sent(receive(again, append(put(1, OWN))), Rejected)


@pytest.mark.parametrize(
    "message",
    [
        Seal(OWN, "c", "", True, 3),
        append(put(1, OWN)),
        beat(0),
        Confirm(OWN, 1),
        Fetch(OWN, 0),
        Snapshot(OWN, 1, 9, 0, Configuration(3), 0),
    ],
)
def test_a_node_that_promised_rejects_every_lower_epoch(message: Message) -> None:
    node = follower(promised=PROMOTED)
    effects = receive(node, message)
    assert sent(effects, Rejected) == [(L, Rejected(OWN, PROMOTED))]
    assert len(effects) == 1
    assert not node.log.above


def test_a_promise_reports_everything_above_the_trusted_prefix_as_it_was_then() -> None:
    rows = [put(1, 1), put(3, 1), put(4, 1)]
    image = member_image("f2.1", *rows, trusted=1, epochs={1: 1}, configuration=Configuration(2))
    node = replica(F2, image)
    ((_, promise),) = sent(receive(node, Seal(PROMOTED, "c", "", True, 3), F1), Promise)
    ((_, short),) = sent(receive(node, Seal(PROMOTED, "c", "", False, 3), F1), Promise)
    receive(node, append(put(2, PROMOTED), epoch=PROMOTED, start=5), F1)
    assert promise == Promise(PROMOTED, "f2.1", True, 1, 0, 0, 1, {1: 1}, Configuration(2), rows[1:])
    assert short.entries == []


@pytest.mark.parametrize("sender", [L, "non-member"])
def test_an_epoch_binds_only_if_it_comes_from_its_owner(sender: str) -> None:
    node = follower()
    assert receive(node, Seal(PROMOTED, "c", "", True, 3), sender) == []
    assert node.promised == OWN


def test_a_higher_epoch_ends_a_leadership() -> None:
    node = replica(F2, member_image("f2.1", write_quorum=5, promised=3))
    node.handle(Started(False, ""), 0.0)
    assert node.role == "leader"
    effects = receive(node, Seal(14, "c", "", True, 5), F1)
    assert (node.role, node.promised) == ("follower", 14)
    assert only(effects, CloseLinks)


# --- clusters ---


@pytest.mark.parametrize(
    ("first_node_id", "voter"),
    [("f2.2", True), ("", False), pytest.param("f2.1", False, id="meant for the disk before")],
)
def test_a_blank_node_joins_the_cluster_that_seals_it_and_votes_only_as_the_first_node_id(
    first_node_id: str, voter: bool
) -> None:
    node = replica(F2, blank_image("f2.2"))
    assert receive(node, append(put(1, OWN))) == [], "it responds only to a seal"
    node.handle(Started(True, "d"), 0.0)
    assert node.role == "candidate", "it wants to bootstrap a cluster"
    effects = receive(node, Seal(OWN, "c", first_node_id, True, 2))
    assert only(effects, CloseLinks)
    (state,) = only(effects, SaveState)
    assert (state.hard.cluster_id, state.hard.voter, state.hard.promised) == ("c", voter, OWN)
    assert (state.hard.configuration, state.hard.nodes) == (Configuration(2), 6)
    for _ in range(2):
        ((_, promise),) = sent(effects, Promise)
        assert promise.voter is voter
        effects = receive(node, Seal(OWN, "c", "f2.2", True, 2))  # a second seal changes nothing


def test_a_node_of_another_cluster_promises_nothing() -> None:
    node = follower()
    effects = receive(node, Seal(PROMOTED, "other", "", True, 3), F1)
    assert sent(effects, Rejected) == [(F1, Rejected(PROMOTED, OWN, foreign=True))]
    assert node.promised == OWN


def test_a_node_that_does_not_know_its_members_yet_ignores_all_messages() -> None:
    node = replica("", blank_image("x.1"), members=())
    assert node.handle(Received(L, Seal(1, "c", "x.1", True, 3)), 0.0) == []


@pytest.mark.parametrize("message", [Ack(OWN, [], 1, 1), Confirmed(OWN, 1), Diverged(OWN, 1), Fetched(OWN, 0, [])])
def test_a_response_to_a_node_that_does_not_lead_changes_nothing(message: Message) -> None:
    assert receive(follower(put(1, OWN)), message, F1) == []


# --- accepting and acknowledging ---


def test_what_lies_above_a_hole_is_acknowledged_by_itself_and_the_rest_by_the_contiguous_point() -> None:
    node = follower()
    effects = receive(node, append(put(3, OWN)))
    assert effects[0] == SaveEntries([put(3, OWN)])
    assert acks(effects) == [Ack(OWN, [3], 0, 0)]
    assert acks(receive(node, append(put(1, OWN)))) == [Ack(OWN, [], 1, 0)]
    assert acks(receive(node, append(put(2, OWN)))) == [Ack(OWN, [], 3, 0)]
    again = receive(node, append(put(1, OWN)))
    assert acks(again) == [Ack(OWN, [], 3, 0)]
    assert len(again) == 1, "a duplicate is not saved again"


def test_an_entry_is_saved_with_the_epoch_in_which_it_was_accepted_and_where_that_began() -> None:
    node = follower(put(1, OWN, value=b"old"), promised=PROMOTED)
    effects = receive(node, append(put(1, OWN, value=b"new"), epoch=PROMOTED, start=5), F1)
    assert only(effects, SaveEntries) == [SaveEntries([put(1, PROMOTED, value=b"new")])]
    assert only(effects, SaveEpoch) == [SaveEpoch(PROMOTED, 5)]
    assert value(node.read_local("k")) == b"new"
    assert only(receive(node, append(put(7, PROMOTED), epoch=PROMOTED, start=5), F1), SaveEpoch) == []


def test_a_trusted_version_is_acknowledged_and_never_overwritten() -> None:
    node = follower(put(1, OWN, value=b"old"), promised=PROMOTED, trusted=1)
    effects = receive(node, append(put(1, PROMOTED, value=b"new"), epoch=PROMOTED, start=5), F1)
    assert acks(effects) == [Ack(PROMOTED, [], 1, 1)]
    assert only(effects, SaveEntries) == []
    assert value(node.read_local("k")) == b"old"


def test_a_version_too_far_ahead_is_neither_saved_nor_acknowledged() -> None:
    node = follower(limits=Limits(window=2))
    assert acks(receive(node, append(put(4, OWN), put(5, OWN)))) == [Ack(OWN, [4], 0, 0)]
    assert node.log.above.keys() == {4}


# --- the trusted prefix ---


def test_committed_versions_without_a_hole_are_trusted() -> None:
    node = follower()
    receive(node, append(put(1, OWN), put(3, OWN), commit=3))
    assert node.log.trusted == 1
    assert acks(receive(node, append(put(2, OWN)))) == [Ack(OWN, [], 3, 3)]


def test_only_entries_of_the_current_leader_extend_the_trusted_prefix() -> None:
    node = follower(put(1, OWN, value=b"old"), promised=PROMOTED)
    effects = receive(node, beat(1, epoch=PROMOTED, start=2), F1)
    assert acks(effects) == [Ack(PROMOTED, [], 0, 0)]
    receive(node, append(put(1, PROMOTED, value=b"new"), epoch=PROMOTED, start=2, commit=1), F1)
    assert value(node.log.rows["k"]) == b"new"


def test_what_was_accepted_in_the_promised_epoch_counts_again_after_a_restart() -> None:
    node = follower(put(1, OWN), put(2, OWN), put(4, OWN))
    assert acks(receive(node, beat(0))) == [Ack(OWN, [], 2, 0)]


def test_ghosts_of_an_earlier_leader_are_dropped_on_first_contact_with_a_later_one() -> None:
    node = follower(put(1, OWN), put(2, OWN), put(3, PROMOTED), put(4, OWN), promised=PROMOTED)
    effects = receive(node, beat(0, epoch=PROMOTED, start=2), F1)
    assert only(effects, SaveEntries) == [SaveEntries([], [2, 4])]
    assert node.log.above.keys() == {1, 3}
    assert node.leader == F1
    assert only(receive(node, beat(0, epoch=PROMOTED, start=2), F1), SaveEntries) == []


def test_a_trusted_configuration_decides_which_disk_votes_for_this_member() -> None:
    learner, replaced = replica(F2, member_image("f2.2", voter=False)), follower()
    for node in (learner, replaced):
        effects = receive(node, append(config(1, OWN, 3, {F2: "f2.2"}), commit=1))
        assert node.may_vote is only(effects, SaveState)[-1].hard.voter is (node is learner)


# --- diverged histories ---


def chain_of(*entries: str) -> int:
    """The checksum chain over these values from version 1 on."""
    chain = 0
    for version, each in enumerate(entries, 1):
        chain = put(version, OWN, value=each.encode()).checksum(chain)
    return chain


def test_a_node_whose_history_has_diverged_quarantines_itself_and_reports_it() -> None:
    for trusted in (0, 1):  # it has trusted the version already, or finds the difference on the way
        node = follower(put(1, OWN, value=b"bad"), trusted=trusted)
        effects = receive(node, beat(1, chain=chain_of("v")))
        assert only(effects, SaveState)[-1].hard.quarantined
        assert sent(effects, Diverged) == [(L, Diverged(OWN, 1))]
        assert acks(effects) == []
        assert not node.may_vote


def test_histories_are_compared_when_the_commit_point_is_reached() -> None:
    good, other = follower(), follower()
    for node in (good, other):
        assert acks(receive(node, beat(2, chain=chain_of("v", "v")))) == [Ack(OWN, [], 0, 0)]
    assert acks(receive(good, append(put(1, OWN), put(2, OWN)))) == [Ack(OWN, [], 2, 2)]
    assert acks(receive(good, beat(1, chain=99))) == [Ack(OWN, [], 2, 2)], "an old heartbeat is not compared"
    effects = receive(other, append(put(1, OWN, value=b"bad"), put(2, OWN), put(3, OWN), commit=3))
    assert sent(effects, Diverged) == [(L, Diverged(OWN, 2))]
    assert acks(effects) == []
    assert other.log.trusted == 2, "nothing more is trusted on top of a history that differs"


def test_a_node_in_quarantine_promises_and_confirms_but_accepts_nothing_even_after_a_restart() -> None:
    node = replica(F2, member_image("f2.1", put(1, OWN), quarantined=True, trusted=1, epochs={OWN: 1}))
    for message in (append(put(2, OWN)), Snapshot(OWN, 1, 5, 0, Configuration(3), 0)):
        assert sent(receive(node, message), Diverged) == [(L, Diverged(OWN, 1))]
        assert (node.log.trusted, node.log.last) == (1, 1)
    effects = receive(node, Seal(PROMOTED, "c", "", True, 3), F1)
    assert sent(effects, Diverged) == [(F1, Diverged(PROMOTED, 1))]
    ((_, promise),) = sent(effects, Promise)
    assert (promise.voter, promise.contiguous) == (False, 0), "nothing that it holds counts"
    assert sent(receive(node, Confirm(PROMOTED, 4), F1), Confirmed) == [(F1, Confirmed(PROMOTED, 4))]


def test_a_node_that_trusts_what_an_accepted_loss_discarded_goes_into_quarantine() -> None:
    node = follower(put(1, OWN), put(2, OWN), trusted=2)
    effects = receive(node, beat(0, epoch=PROMOTED, start=2), F1)
    assert node.quarantined
    assert sent(effects, Diverged) == [(F1, Diverged(PROMOTED, 2))]
    assert acks(effects) == []
    image = member_image("f2.1", put(1, OWN), put(2, PROMOTED), promised=PROMOTED, trusted=2, epochs={PROMOTED: 2})
    restarted = replica(F2, image)
    assert acks(receive(restarted, beat(0, epoch=PROMOTED, start=2), F1)) == [Ack(PROMOTED, [], 2, 2)]
    assert not restarted.quarantined, "these versions are of the current epoch"


# --- ranges and snapshots ---


def test_a_candidate_gets_committed_entries_or_a_snapshot_from_a_node_that_trusts_them() -> None:
    node = follower(*(put(version, OWN) for version in range(1, 6)), trusted=4, limits=Limits(catch_up_batch=2))
    effects = receive(node, Fetch(PROMOTED, 1), F1)
    assert only(effects, SendRange) == [SendRange(F1, PROMOTED, 0, 4, 1, 3, fetched=True)]
    compacted = replica(F2, member_image("f2.1", put(3, OWN), put(4, OWN), trusted=4, floor=3))
    head = Snapshot(PROMOTED, 0, 4, 0, Configuration(3), 0)
    state = Slice({"k": Row(4, OWN, b"v")})
    assert only(receive(compacted, Fetch(PROMOTED, 2), F1), SendSnapshot) == [SendSnapshot(F1, head, state)]


def test_a_snapshot_replaces_what_is_below_it_and_keeps_what_was_accepted_above() -> None:
    node = follower(put(1, OWN, "gone"), put(2, OWN, "gone"), put(6, PROMOTED), trusted=1, promised=PROMOTED)
    slices = [Slice({"a": Row(3, OWN, b"v")}), Slice({"b": Row(5, OWN, b"v")}, {"id": (4, 99)})]
    snapshot = Snapshot(PROMOTED, 6, 5, 77, Configuration(2, {F1: "x"}), 4, slices)
    effects = receive(node, snapshot, F1)
    assert only(effects, Install) == [Install(5, slices)]
    assert node.log.rows.keys() == {"a", "b"}
    assert node.log.request("id") == (4, 99)
    assert node.log.above.keys() == {6}
    assert acks(effects) == [Ack(PROMOTED, [], 6, 5)]
    hard = only(effects, SaveState)[-1].hard
    assert (hard.trusted, hard.floor, hard.chain, hard.configuration_version) == (5, 5, 77, 4)
    assert hard.configuration == Configuration(2, {F1: "x"})
    assert only(effects, SaveEpoch) == [SaveEpoch(PROMOTED, 6)]
    again = receive(node, snapshot, F1)
    assert acks(again) == [Ack(PROMOTED, [], 6, 5)]
    assert len(again) == 1, "what is trusted already changes nothing"


# --- injected entries ---


def inject(node: Replica, version: int) -> Reason:
    result = replies(node.handle(Injected(7, version, Change(Kind.PUT, "k", b"i", expires_ms=5)), 10.0))[7]
    assert isinstance(result, Result)
    assert (result.outcome is Outcome.ACCEPTED) == (result.reason is Reason.OK)
    return result.reason


def test_an_injected_entry_is_provisional_and_replaces_nothing() -> None:
    node = follower(limits=Limits(window=2))
    receive(node, append(put(1, OWN)))
    assert [inject(node, version) for version in (1, 2, 4)] == [Reason.OK, Reason.OK, Reason.BEYOND_WINDOW]
    assert node.log.above[1] == put(1, OWN)
    assert (node.log.above[2].epoch, node.log.above[2].expires_ms) == (0, 5)
    assert node.follower.contiguous == 1
    receive(node, append(put(2, OWN, value=b"real")))
    assert node.log.above[2].value == b"real"


def test_a_write_drops_the_injected_entries_of_its_key_also_after_a_restart() -> None:
    node = replica(F2, member_image("f2.1", put(5, 0), put(6, 0, "other")))
    effects = receive(node, append(put(1, OWN), start=9))
    assert only(effects, SaveEntries) == [SaveEntries([put(1, OWN)], []), SaveEntries([], [5])]
    assert sorted(node.log.above) == [1, 6]


@pytest.mark.parametrize(
    "message", [append(Change(Kind.FLUSH, "").at(1, OWN)), Snapshot(OWN, 1, 1, 0, Configuration(3), 0)]
)
def test_a_flush_or_snapshot_drops_all_injected_entries(message: Message) -> None:
    node = follower()
    receive(node, beat(0))
    assert [inject(node, version) for version in (1, 5, 0)] == [Reason.OK] * 3
    assert SaveEntries([], [5, 6]) in receive(node, message)
    assert (node.log.newest("k"), node.log.last) == (None, 1)


def test_an_injected_entry_is_neither_acknowledged_nor_trusted() -> None:
    node = follower()
    receive(node, beat(1))
    assert inject(node, 1) is Reason.OK
    restarted = replica(F2, member_image("f2.1", put(1, 0)))
    for each in (node, restarted):
        assert acks(receive(each, beat(1, chain=77))) == [Ack(OWN, [], 0, 0)]
    assert replica(F2, Image(HardState("f2.1"), {}, [put(1, 0)])).follower.contiguous == 0


def test_an_injected_entry_of_a_trusted_version_changes_nothing() -> None:
    node = follower(put(1, OWN), trusted=1)
    assert [type(effect) for effect in node.handle(Injected(7, 1, Change(Kind.PUT, "k", b"i")), 10.0)] == [Reply]


def test_a_new_leader_drops_injected_entries_and_takes_no_more() -> None:
    node = replica(L, member_image("l.1", write_quorum=5))
    inject(node, 1)
    effects = node.handle(Started(True, ""), 0.0)
    node.handle(LinkUp(F1, "f1.1", "c", OWN), 0.0)
    assert node.role == "leader"
    assert only(effects, SaveEntries) == [SaveEntries([], [1])]
    assert node.log.last == 0
    assert inject(node, 1) is Reason.NOT_FOLLOWER


def test_a_write_that_reaches_a_follower_is_refused() -> None:
    assert outcome(follower().handle(Proposed([write(7)]), 0.0)) == (Outcome.NOT_WRITTEN, Reason.NOT_LEADER)
