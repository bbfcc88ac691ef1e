"""Leader role: assigning versions, counting acknowledgements, refusing writes, replication, stepping down."""

import msgspec
import pytest

from retinue.core.entries import Change, Configuration, Kind, merge_changes
from retinue.core.events import (
    CloseLinks,
    ConfigureRequested,
    DiskLow,
    FrameArriving,
    LinkDown,
    LinkFull,
    LinkUp,
    Outcome,
    Paced,
    PromoteRequested,
    Proposed,
    RangeCut,
    ReadResult,
    Reason,
    Received,
    Replicate,
    Result,
    SaveEntries,
    SaveEpoch,
    SendRange,
    SendSnapshot,
    SnapshotArriving,
    SnapshotLeft,
    StrongRead,
    Tick,
    Write,
)
from retinue.core.messages import (
    Ack,
    Append,
    Confirm,
    Confirmed,
    Diverged,
    Heartbeat,
    Promise,
    Rejected,
    Seal,
    Snapshot,
)
from retinue.core.progress import Progress
from retinue.core.replica import Limits
from tests.core.cluster import Cluster, silent
from tests.core.parts import (
    F1,
    F2,
    F3,
    F4,
    F5,
    FOLLOWERS,
    QUORUM,
    L,
    only,
    put,
    receivers,
    replies,
    sent,
    write,
)

# --- versions ---


def test_batched_writes_get_their_versions_in_one_transaction_and_one_message() -> None:
    cluster = Cluster()
    effects = cluster.handle(L, Proposed([write(1, "a"), write(2, "b")]))
    rows = [put(1, 1, "a"), put(2, 1, "b")]
    assert only(effects, SaveEntries) == [SaveEntries(rows)]
    assert only(effects, SaveEpoch) == [SaveEpoch(1, 1)]
    assert only(effects, Replicate) == [Replicate([*FOLLOWERS], Append(1, 1, 0, rows))]
    assert replies(effects) == {}


def test_after_a_burst_all_nodes_are_equal_without_further_traffic() -> None:
    cluster = Cluster()
    for call_id in range(1, 30):
        cluster.propose(write(call_id, f"key{call_id % 7}", str(call_id).encode()))
    cluster.propose(Write(30, merge_changes([Change(Kind.PUT, "a", b"1"), Change(Kind.DELETE, "key1")]), 1e9))
    cluster.advance(100)
    cluster.assert_converged()
    assert {tuple(node.scan()) for node in cluster.nodes.values()} == {tuple(cluster[L].scan())}
    cluster.assert_committed(*range(1, 31))
    assert not any(ranges(cluster, follower) for follower in FOLLOWERS), "live followers get each entry once"


def test_a_batch_takes_one_version_and_an_expiry_travels_with_its_value() -> None:
    cluster = silent()
    cluster.propose(Write(1, Change(Kind.PUT, "a", b"1", expires_ms=7), 1e9))
    changes = [Change(Kind.PUT, "b", b"2", expires_ms=9), Change(Kind.PUT, "c", b"3")]
    cluster.propose(Write(2, merge_changes(changes), 1e9))
    wanted = {"a": (1, b"1", 7), "b": (2, b"2", 9), "c": (2, b"3", 0)}
    local = {key: row for key in wanted if (row := cluster[L].read_local(key)) is not None}
    cluster.release()
    cluster.advance(100)
    cluster.assert_converged()
    for rows in (local, *(dict(node.scan()) for node in cluster.nodes.values())):
        assert {key: (row.version, row.value, row.expires_ms) for key, row in rows.items()} == wanted
    cluster.propose(write(3, "a"))
    assert dict(cluster[L].scan())["a"].expires_ms == 0


# --- counting acknowledgements ---


def test_a_write_returns_with_its_quorum_and_still_reaches_all_followers() -> None:
    cluster = silent()
    cluster.propose(write(1))
    cluster.now = 5
    cluster.ack((F1, F4), 1)
    for _ in range(3):  # each follower counts once
        cluster.ack(F1, 1, 1)
        cluster.ack(F1, contiguous=1)
    assert 1 not in cluster.replies
    cluster.now = 7
    cluster.ack(F2, 1)
    assert cluster.result(1) == Result(Outcome.COMMITTED, Reason.OK, 1, 1, 3, 3, ((F1, 5.0), (F4, 5.0), (F2, 7.0)))
    cluster.release()
    cluster.advance(100)
    cluster.assert_converged()


def test_an_acknowledgement_of_another_epoch_or_without_a_promise_does_not_count() -> None:
    cluster = silent()
    cluster.propose(write(1))
    for follower in FOLLOWERS:
        cluster.handle(L, Received(follower, Ack(7, [1], 1, 0)))
        cluster.handle(L, LinkUp(follower, f"{follower}.1", "c", 1))
        cluster.ack(follower, 1)
        assert not cluster.leading().progress[follower].holds(1)
    assert 1 not in cluster.replies


def test_versions_commit_one_by_one_and_are_trusted_in_order() -> None:
    cluster = silent()
    cluster.propose(write(1, "a"), write(2, "b"))
    cluster.ack(QUORUM, 2)
    assert cluster.replies.keys() == {2}
    assert cluster[L].log.trusted == 0
    assert (cluster.value(L, "a"), cluster.value(L, "b")) == (None, b"v")
    cluster.ack(QUORUM, 1)
    assert cluster[L].log.trusted == 2
    assert not cluster.leading().committed


@pytest.mark.parametrize("followers", [0, 5])
def test_with_a_quorum_of_zero_the_leader_alone_commits(followers: int) -> None:
    cluster = silent(followers, 0)
    cluster.propose(write(1), write(2))
    cluster.assert_committed(1, 2)
    assert cluster[L].log.trusted == 2


def test_acknowledgements_of_a_disk_that_is_gone_are_forgotten() -> None:
    cluster = silent()
    cluster.propose(write(1))
    cluster.handle(F1, Received(L, cluster.held[0][2]))
    cluster.run()
    cluster.ack(F2, 1)
    cluster.relink(L, F1)  # the same disk: it counts on, and once
    cluster.replace(F2)
    cluster.ack((F1, F3), 1)
    assert 1 not in cluster.replies
    cluster.ack(F4, 1)
    assert cluster.acked_by(1) == [F1, F3, F4]


# --- refusing ---


def test_a_write_is_refused_before_it_has_a_version_when_too_few_followers_can_be_reached() -> None:
    cluster = Cluster()
    cluster.stop(F1, F2)
    cluster.propose(write(1), write(2, acks=4))
    cluster.assert_committed(1)
    cluster.stop(F3)
    cluster.propose(write(3))
    for call_id, required in ((2, 4), (3, 3)):
        cluster.assert_refused(call_id, Reason.NO_QUORUM)
        assert cluster.result(call_id).required == required
    assert cluster[L].log.last == 1


def test_a_write_is_refused_only_while_the_disk_is_low() -> None:
    cluster = Cluster()
    cluster.handle(L, DiskLow(True))
    cluster.propose(write(1))
    cluster.assert_refused(1, Reason.DISK_LOW)
    cluster.handle(L, DiskLow(False))
    cluster.propose(write(2))
    cluster.assert_committed(2)


@pytest.mark.parametrize("limits", [Limits(max_pending_writes=2), Limits(max_pending_bytes=12)])
def test_writes_are_refused_when_too_many_or_too_many_bytes_are_pending(limits: Limits) -> None:
    cluster = silent(limits=limits)
    cluster.propose(write(1), write(2, value=b"123456789"), write(3))
    cluster.assert_refused(3, Reason.OVERLOADED)
    cluster.release()
    cluster.propose(write(4))
    cluster.assert_committed(1, 2, 4)


def test_what_committed_above_a_hole_counts_as_pending_bytes() -> None:
    """A take-over has to collect it, so it must be bounded."""
    cluster = silent(limits=Limits(max_pending_bytes=10))
    cluster.propose(write(1, "k", value=b"1"))
    cluster.propose(write(2, "l", value=b"123456789"))
    cluster.ack(QUORUM, 2)
    cluster.assert_committed(2)
    cluster.propose(write(3, "m"))
    cluster.assert_refused(3, Reason.OVERLOADED)
    cluster.release()
    cluster.propose(write(4, "m"))
    cluster.assert_committed(4)


# --- being deposed ---


def test_a_deposed_leader_gives_every_request_the_most_precise_result_it_can() -> None:
    cluster = silent()
    cluster.propose(write(1), write(2, "j", acks=5))
    cluster.ack(QUORUM, 2)
    cluster.handle(L, StrongRead(4, "j", 1e9))
    cluster.handle(L, ConfigureRequested(5, 4, 1e9))
    cluster.handle(L, Received(F1, Rejected(1, 99, foreign=True)))
    assert cluster[L].role == "leader", "another cluster deposes no leader"
    effects = cluster.handle(L, Received(F1, Rejected(1, 8)))
    assert only(effects, CloseLinks)
    assert (cluster[L].role, cluster[L].leader) == ("follower", None)
    assert cluster.result(1).outcome is Outcome.UNKNOWN
    cluster.assert_committed(2)
    assert cluster.read(4) == ReadResult(Reason.LEADERSHIP_LOST)
    assert (cluster.result(5).outcome, cluster.result(5).reason) == (Outcome.UNKNOWN, Reason.LEADERSHIP_LOST)


# --- a follower's promise ---


def test_a_leader_requests_a_promise_from_each_reachable_follower() -> None:
    cluster = Cluster()
    cluster.hold(lambda sender, to, message: isinstance(message, Seal))
    assert sent(cluster.handle(L, LinkUp(F5, "follower5.1", "c", 1)), Seal) == [
        (F5, Seal(1, "c", f"{F5}.1", False, 3, mode="found"))
    ]
    cluster.run()
    cluster.lose()
    cluster.advance(499)
    assert not progress_of(cluster, F5).promised
    cluster.advance(1)
    assert progress_of(cluster, F5).promised


@pytest.mark.parametrize(
    ("trusted", "epochs"), [pytest.param(1, {}, id="given up"), pytest.param(9, {1: 1}, id="never assigned")]
)
def test_a_follower_that_trusts_what_its_leader_does_not_have_diverged(trusted: int, epochs: dict[int, int]) -> None:
    cluster = silent()
    cluster.propose(write(1))
    for follower in FOLLOWERS:
        cluster.handle(L, LinkUp(follower, f"{follower}.1", "c", 1))
        promise = Promise(1, f"{follower}.1", True, trusted, 0, 0, trusted, epochs, Configuration(3), [])
        cluster.handle(L, Received(follower, promise))
        assert progress_of(cluster, follower).diverged
    assert 1 not in cluster.replies
    assert cluster.leading().reachable == 0


def test_stale_promises_are_ignored() -> None:
    cluster, known = Cluster(), Configuration(3)
    cluster.handle(L, LinkUp(F1, "follower1.1", "c", 1))
    for late in (
        Promise(7, "follower1.1", True, 0, 0, 0, 0, {}, known, []),
        Promise(1, "follower1.0", True, 0, 0, 0, 0, {}, known, []),
    ):
        cluster.handle(L, Received(F1, late))
        assert not progress_of(cluster, F1).promised
    cluster.run()
    assert progress_of(cluster, F1).promised
    cluster.handle(L, Received(F1, Promise(1, "follower1.1", False, 0, 0, 0, 9, {}, known, [])))
    assert progress_of(cluster, F1).voter


def test_a_quarantined_follower_gets_heartbeats_but_is_neither_counted_nor_sent_entries() -> None:
    cluster = silent()
    cluster.propose(write(1))
    cluster.handle(L, Received(F1, Diverged(7, 0)))
    assert cluster.leading().reachable == 5, "that was about another epoch"
    cluster.handle(L, Received(F1, Diverged(1, 0)))
    assert cluster.leading().reachable == 4
    cluster.ack(QUORUM, 1)
    assert 1 not in cluster.replies
    cluster.lose()
    cluster.handle(L, LinkFull(F1))
    cluster.hold_appends(F1)
    cluster.advance(5000)
    assert any(to == F1 and isinstance(message, Heartbeat) for _, to, message in cluster.delivered)
    assert cluster.held == []


# --- new entries, and ranges of missing ones ---


def progress_of(cluster: Cluster, name: str) -> Progress:
    return cluster.leading().progress[name]


def fill(cluster: Cluster, many: int, *, keys: int = 1000) -> None:
    first = cluster[L].log.last + 1
    for version in range(first, first + many):
        cluster.propose(write(version, f"k{version % keys}"))


def ranges(cluster: Cluster, to: str = F5) -> list[tuple[int, int]]:
    """The ranges of versions that the leader has sent to a follower."""
    effects = [effect for name, effect in cluster.effects if name == L]
    return [(e.after, e.upto) for e in only(effects, SendRange) if e.to == to]


def away(many: int, limits: Limits | None = None) -> Cluster:
    """F5 has missed this many versions; it is down."""
    cluster = Cluster(limits=limits)
    cluster.stop(F5)
    fill(cluster, many)
    return cluster


def test_a_follower_that_was_away_catches_up_in_ranges_each_after_the_acknowledgement_of_the_last() -> None:
    cluster = away(10, Limits(catch_up_batch=4))
    cluster.hold_appends(F5)
    cluster.start(F5)
    cluster.run()
    fill(cluster, 1)
    assert ranges(cluster) == [(0, 4)]
    assert not progress_of(cluster, F5).live
    cluster.release()
    assert ranges(cluster)[1:] == [(4, 8), (8, 11)]
    assert progress_of(cluster, F5).live
    cluster.advance(100)
    cluster.assert_converged()


@pytest.mark.parametrize(
    ("written", "wanted"), [(0, [(0, 10), (4, 10), (8, 10)]), (3, [(0, 10), (4, 13), (8, 13), (12, 13)])]
)
def test_a_range_that_is_cut_is_followed_by_the_next_with_its_acknowledgement(
    written: int, wanted: list[tuple[int, int]]
) -> None:
    """No time passes here: a timer would make catching up as slow as one cut range a second."""
    cluster = away(10)
    cluster.range_bytes = 4
    cluster.hold_appends(F5)
    cluster.start(F5)
    cluster.run()
    assert not progress_of(cluster, F5).live
    fill(cluster, written)
    cluster.release()
    assert ranges(cluster) == wanted
    assert progress_of(cluster, F5).live
    cluster.advance(100)
    cluster.assert_converged()


def test_a_follower_beyond_the_window_leaves_live_mode_and_the_others_do_not_notice() -> None:
    cluster = Cluster(limits=Limits(window=3))
    cluster.hold_appends(F5)
    fill(cluster, 5)
    assert [name for name in FOLLOWERS if progress_of(cluster, name).live] == [F1, F2, F3, F4]
    cluster.assert_committed(*range(1, 6))
    cluster.release()
    cluster.advance(2000)
    cluster.advance(100)
    assert progress_of(cluster, F5).live
    cluster.assert_converged()


# --- retransmission ---


def test_a_lost_entry_or_range_is_retransmitted_after_a_timeout() -> None:
    cluster = Cluster()
    cluster.hold_appends(F5)
    fill(cluster, 3)
    cluster.lose()
    cluster.advance(999)
    assert ranges(cluster) == []
    cluster.hold_appends(F5)
    cluster.advance(1)
    assert ranges(cluster) == [(0, 3)]
    cluster.lose()
    cluster.advance(1000)
    assert ranges(cluster) == [(0, 3), (0, 3)]
    cluster.advance(100)
    cluster.assert_converged()


def test_the_timer_of_a_follower_that_had_everything_starts_when_it_is_sent_something() -> None:
    """Otherwise the first write after a pause would be sent again at once, and without its simulated delay."""
    cluster = Cluster()
    fill(cluster, 1)
    cluster.advance(5000)
    cluster.hold_appends(F5)
    fill(cluster, 1)
    cluster.advance(20)
    assert ranges(cluster) == []
    cluster.advance(980)
    assert ranges(cluster) == [(1, 2)]


def test_the_timer_runs_on_when_more_is_sent_and_starts_again_with_progress() -> None:
    cluster = Cluster()
    cluster.hold_appends(F5)
    fill(cluster, 1)
    cluster.advance(600)
    fill(cluster, 1)
    cluster.advance(400)
    assert ranges(cluster) == [(0, 2)]
    cluster.advance(600)
    cluster.ack(F5, contiguous=1)
    cluster.advance(600)
    assert ranges(cluster) == [(0, 2)]
    cluster.advance(400)
    assert ranges(cluster) == [(0, 2), (1, 2)]


@pytest.mark.parametrize("is_live", [True, False])
def test_nothing_is_sent_again_while_a_slow_link_or_disk_holds_it(is_live: bool) -> None:
    cluster = Cluster()
    if not is_live:
        cluster.stop(F5)
        fill(cluster, 3)
        cluster.start(F5)
    cluster.hold(lambda sender, to, message: to == F5 and not isinstance(message, Seal))
    cluster.run()
    fill(cluster, 2)
    cluster.advance(500, times=120)
    cluster.release()
    cluster.advance(100)
    cluster.assert_converged()
    assert ranges(cluster) == ([] if is_live else [(0, 3)])


def test_an_acknowledgement_that_arrives_after_its_link_is_lost_starts_no_range() -> None:
    cluster = Cluster(limits=Limits(catch_up_batch=2))
    cluster.stop(F5)
    fill(cluster, 4)
    cluster.hold(lambda sender, to, message: sender == F5 and isinstance(message, Ack))
    cluster.start(F5)
    cluster.run()
    cluster.handle(L, LinkDown(F5))
    cluster.release()
    assert (progress_of(cluster, F5).contiguous, ranges(cluster)) == (2, [(0, 2)])


def test_only_what_was_sent_before_a_probe_counts_as_lost() -> None:
    cluster = Cluster()
    cluster.hold_appends(F5)
    fill(cluster, 2)
    cluster.lose()
    cluster.hold(lambda sender, to, message: to == F5)
    cluster.advance(1000)
    fill(cluster, 2)
    cluster.advance(100, times=5)
    cluster.release()
    assert ranges(cluster) == [(0, 2)], "each copy of the probe got its response"
    cluster.advance(100)
    cluster.assert_converged()


def test_a_lost_probe_is_repeated_with_the_next_heartbeat() -> None:
    cluster = Cluster()
    cluster.hold(lambda sender, to, message: to == F5)
    fill(cluster, 1)
    cluster.advance(1000)
    cluster.lose()
    cluster.advance(100)
    assert ranges(cluster) == [(0, 1)]


def test_the_response_to_a_probe_confirms_no_strong_read() -> None:
    cluster = Cluster()
    cluster.hold(lambda sender, to, message: isinstance(message, Append | Confirmed))
    cluster.propose(write(1, "other"))
    cluster.advance(1000)
    probed = [each for each in cluster.held if isinstance(each[2], Confirmed)]
    assert len(probed) == len(FOLLOWERS)
    cluster.handle(L, StrongRead(2, "k", 1e9))
    for sender, _, response in probed:
        cluster.handle(L, Received(sender, response))
    assert 2 not in cluster.replies


def test_a_slow_simulated_network_makes_the_leader_wait_longer() -> None:
    cluster = Cluster()
    cluster.handle(L, Paced(3000.0))
    cluster.hold_appends(F5)
    fill(cluster, 1)
    cluster.advance(2999)
    assert ranges(cluster) == []
    cluster.advance(1)
    assert ranges(cluster) == [(0, 1)]


def test_retransmission_sends_one_batch_at_a_time() -> None:
    cluster = Cluster(limits=Limits(catch_up_batch=2))
    cluster.hold_appends(F5)
    fill(cluster, 5)
    cluster.lose()
    cluster.hold_appends(F5)
    cluster.advance(1000, times=2)
    assert ranges(cluster) == [(0, 2), (0, 2)]
    cluster.release()
    cluster.advance(1000, times=3)
    cluster.assert_converged()


def test_a_dropped_send_queue_is_recovered_from_the_last_acknowledgement() -> None:
    cluster = Cluster()
    cluster.hold_appends(F5)
    fill(cluster, 3)
    cluster.lose()
    cluster.handle(L, LinkFull(F5))
    assert not progress_of(cluster, F5).live
    fill(cluster, 1)
    cluster.advance(1000)
    assert ranges(cluster) == [(0, 4)]
    cluster.advance(100)
    cluster.assert_converged()


# --- snapshots ---


def snapshots(cluster: Cluster) -> int:
    """The number of snapshots that the nodes have begun to send."""
    return len([effect for _, effect in cluster.effects if isinstance(effect, SendSnapshot)])


def needing_a_snapshot(*, links_are_fast: bool = False, wiped: bool = False) -> Cluster:
    """F5 lacks what the leader has compacted, and the snapshot is in flight."""
    cluster = Cluster(limits=Limits(retention=2, log_bytes=200))
    cluster.stop(F5)
    fill(cluster, 10, keys=2)
    cluster.propose(write(90, "k0", request_id="x"), write(91, "k0"))
    cluster.advance(1, times=6)
    assert cluster[L].log.floor == 10
    cluster.links_are_fast = links_are_fast
    cluster.hold(lambda sender, to, message: isinstance(message, Snapshot | Confirm))  # A probe is behind it.
    if wiped:
        cluster.wipe(F5)
    cluster.start(F5)
    cluster.run()
    assert progress_of(cluster, F5).snapshot
    return cluster


def test_a_follower_that_lacks_what_is_compacted_gets_a_snapshot_and_then_the_rest() -> None:
    cluster = needing_a_snapshot(links_are_fast=True)
    fill(cluster, 2, keys=2)
    cluster.advance(2000)
    assert snapshots(cluster) == 1, "it is given time"
    cluster.release()
    cluster.advance(100)
    assert (progress_of(cluster, F5).snapshot, progress_of(cluster, F5).live) == (False, True)
    assert ranges(cluster) == [(12, 14)]
    cluster.assert_converged()
    assert dict(cluster[F5].scan()).keys() == {"k0", "k1"}


def test_a_snapshot_brings_the_request_ids_above_the_floor() -> None:
    cluster = needing_a_snapshot(links_are_fast=True)
    cluster.release()
    assert cluster[F5].log.requests == cluster[L].log.requests
    assert cluster[F5].log.requests["x"][0] == 11


def test_a_lost_snapshot_is_sent_again() -> None:
    cluster = needing_a_snapshot(links_are_fast=True)
    cluster.lose()
    cluster.advance(900)
    assert snapshots(cluster) == 1
    cluster.advance(100, times=4)
    assert snapshots(cluster) == 2, "the follower responded a second later, without it"
    cluster.assert_converged()


def test_a_snapshot_may_take_as_long_as_the_link_and_the_follower_need() -> None:
    cluster = needing_a_snapshot()
    cluster.advance(10_000, times=20)
    cluster.hold(lambda sender, to, message: sender == F5)  # it is storing the snapshot and does not respond
    cluster.handle(L, SnapshotLeft(F5, 12, whole=True))
    cluster.advance(10_000, times=20)
    cluster.release()
    cluster.advance(100)
    cluster.assert_converged()
    assert snapshots(cluster) == 1


def test_a_follower_gets_no_probe_while_its_snapshot_is_streaming() -> None:
    cluster = needing_a_snapshot()
    cluster.now += 5000
    assert sent(cluster.handle(L, Tick()), Confirm) == []
    cluster.handle(L, SnapshotLeft(F5, 12, whole=True))
    cluster.now += 1000
    assert [to for to, _ in sent(cluster.handle(L, Tick()), Confirm)] == [F5]


def test_a_follower_that_knows_no_leader_yet_responds_while_a_message_arrives() -> None:
    """The leader would close a silent link."""
    cluster = needing_a_snapshot(links_are_fast=True)
    assert cluster[F5].leader is None
    progress_of(cluster, F5).silent = True
    effects = cluster.handle(F5, FrameArriving(L))
    assert [type(effect.message) for effect in effects] == [Ack]
    cluster.run()
    assert not progress_of(cluster, F5).silent
    assert snapshots(cluster) == 1


def test_a_node_that_is_sent_a_snapshot_has_a_leader() -> None:
    """So no accepted loss makes it lead beside that leader, though no heartbeat comes for minutes."""
    cluster = needing_a_snapshot(wiped=True)
    cluster.advance(5000)
    cluster.handle(F5, SnapshotArriving(L))
    cluster.handle(F5, PromoteRequested(95, True, cluster.now + 1000))
    cluster.assert_refused(95, Reason.NOT_VOTER)


@pytest.mark.parametrize("ended", ["broken off", "new link"])
def test_an_aborted_snapshot_is_restarted(ended: str) -> None:
    cluster = needing_a_snapshot()
    cluster.lose()
    cluster.links_are_fast = True
    if ended == "broken off":
        cluster.handle(L, SnapshotLeft(F5, 12, whole=False))
        cluster.advance(100)
    else:
        cluster.relink(L, F5)
    assert snapshots(cluster) == 2
    cluster.advance(100)
    cluster.assert_converged()


@pytest.mark.parametrize("ticks", [0, 6])
def test_a_live_follower_that_fell_below_the_floor_gets_a_snapshot(ticks: int) -> None:
    """Also if the same tick compacts what it lacks: a range is never read from what has just gone."""
    cluster = Cluster(limits=Limits(retention=2, log_bytes=200))
    cluster.hold_appends(F5)
    fill(cluster, 12, keys=2)
    cluster.lose()
    cluster.advance(1, times=ticks)
    assert progress_of(cluster, F5).live
    cluster.advance(1000)
    cluster.advance(100)
    cluster.assert_converged()
    assert ranges(cluster) == []


def test_what_a_link_reports_too_late_changes_nothing() -> None:
    cluster = needing_a_snapshot()
    cluster.handle(L, RangeCut(F5, 3))
    cluster.handle(L, SnapshotLeft(F5, 11, whole=False))
    assert (progress_of(cluster, F5).snapshot, progress_of(cluster, F5).sent) == (True, 12)
    for late in (RangeCut(F5, 3), SnapshotLeft(F5, 12, whole=True), SnapshotArriving(L), LinkFull(L)):
        assert cluster.handle(F1, late) == []


# --- heartbeats ---


def test_an_idle_follower_gets_the_commit_point_and_the_chain_periodically() -> None:
    cluster = Cluster()
    cluster.advance(300)
    fill(cluster, 1)
    cluster.now += 1
    assert len(sent(cluster.handle(L, Tick()), Heartbeat)) == 5, "a new commit point is sent at the next tick"
    cluster.run()
    chain = cluster[L].log.chain
    assert chain == cluster[F1].log.chain != 0
    cluster.now += 99
    assert cluster.handle(L, Tick()) == []
    cluster.now += 1
    beats = sent(cluster.handle(L, Tick()), Heartbeat)
    assert beats == [(follower, Heartbeat(1, 1, 1, chain, sent_ms=int(cluster.now))) for follower in FOLLOWERS]


def test_a_follower_that_cannot_be_reached_is_sent_nothing() -> None:
    cluster = Cluster()
    cluster.stop(F5)
    assert only(cluster.handle(L, Proposed([write(1)])), Replicate)[0].to == [F1, F2, F3, F4]
    cluster.now += 5000
    assert receivers(cluster.handle(L, Tick()), Heartbeat) == [F1, F2, F3, F4]


def test_a_key_is_undecided_while_a_write_to_it_is_pending() -> None:
    cluster = silent()
    cluster.propose(write(1, "a"))
    assert (cluster.leading().undecided("a"), cluster.leading().undecided("b")) == (True, False)
    cluster.release()
    assert not cluster.leading().undecided("a")


def test_an_entry_lists_its_requests_and_a_batch_with_a_known_one_is_refused() -> None:
    cluster = Cluster()

    def listing(call_id: int, request_id: str = "", **fingerprints: int):
        return msgspec.structs.replace(write(call_id, request_id=request_id), fingerprints=fingerprints)

    cluster.propose(listing(1, x=7, y=8), listing(2, z=9, y=8))
    cluster.propose(listing(3, "y", y=8), write(4, request_id="x"))
    assert (cluster.result(1).version, cluster.result(3).version, cluster.result(3).replayed) == (1, 1, True)
    cluster.assert_refused(2, Reason.RECOVERING)
    assert cluster.result(4).reason is Reason.REQUEST_ID_REUSED
