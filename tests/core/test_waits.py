"""Requests in flight on a leader: writes that wait for acknowledgements, reads that wait for confirmation."""

import pytest

from retinue.core.entries import Change, Kind, merge_changes
from retinue.core.events import DiskLow, LinkDown, LinkUp, Outcome, ReadResult, Reason, Received, StrongRead, Write
from retinue.core.messages import Confirm, Confirmed
from tests.core.cluster import Cluster, silent
from tests.core.parts import F1, F2, F3, F4, F5, FOLLOWERS, QUORUM, L, sent, value, write

# --- more or fewer acknowledgements than the quorum ---


def test_a_request_may_wait_for_more_acknowledgements_than_a_commit_needs() -> None:
    cluster = silent()
    cluster.propose(write(1, acks=5), write(2, "j"))
    assert cluster.leading().pending.undecided == 2
    cluster.ack((*QUORUM, F4), contiguous=2)
    cluster.ack(F4, contiguous=2)  # it counts once
    assert cluster.replies.keys() == {2}
    assert cluster[L].log.trusted == 2
    assert cluster.leading().pending.undecided == 0
    cluster.ack(F5, contiguous=2)
    result = cluster.result(1)
    assert (result.outcome, result.acks, result.required) == (Outcome.COMMITTED, 5, 5)
    assert cluster.acked_by(1) == [*FOLLOWERS]
    assert not cluster.leading().pending.awaited
    assert not cluster.leading().pending.versions


def test_a_write_that_requests_fewer_is_accepted_and_still_commits() -> None:
    cluster = silent()
    cluster.propose(write(1, acks=1), write(2, acks=0))
    assert cluster.result(2).outcome is Outcome.ACCEPTED
    cluster.ack(F1, 1)
    result = cluster.result(1)
    assert (result.outcome, result.acks, result.required) == (Outcome.ACCEPTED, 1, 1)
    assert not cluster[L].is_committed(1)
    cluster.release()
    assert cluster[L].is_committed(1)


# --- deadlines ---


def test_a_write_without_its_quorum_at_the_deadline_is_unknown_and_may_still_commit() -> None:
    cluster = silent()
    cluster.propose(write(1, deadline=50), write(2, "j", deadline=500))
    cluster.ack(F1, 1)
    cluster.advance(50)
    result = cluster.result(1)
    assert (result.outcome, result.reason, result.version, result.acks) == (Outcome.UNKNOWN, Reason.TIMEOUT, 1, 1)
    assert 2 not in cluster.replies
    cluster.release()
    assert cluster[L].is_committed(1)
    cluster.advance(1000)
    cluster.assert_committed(2)


def test_a_committed_write_that_waits_for_more_is_committed_at_the_deadline() -> None:
    cluster = silent()
    cluster.propose(write(1, acks=5, deadline=50))
    cluster.ack(QUORUM, 1)
    cluster.advance(50)
    result = cluster.result(1)
    assert (result.outcome, result.reason, result.acks) == (Outcome.COMMITTED, Reason.TIMEOUT, 3)
    assert not cluster.leading().pending.versions


def test_each_request_times_out_at_its_own_deadline() -> None:
    cluster, deadlines = silent(), {1: 101, 2: 149, 3: 125, 4: 10, 5: 1e9}
    cluster.propose(
        *(write(call_id, request_id="x" * (call_id < 3), deadline=deadline) for call_id, deadline in deadlines.items())
    )
    replied_at: dict[int, float] = {}
    for _ in range(30):
        cluster.advance(5)
        replied_at |= dict.fromkeys(cluster.replies.keys() - replied_at.keys(), cluster.now)
    assert replied_at == {1: 105, 2: 150, 3: 125, 4: 10}
    cluster.propose(write(6, deadline=1))
    cluster.advance(50)
    assert cluster.result(6).outcome is Outcome.UNKNOWN, "its deadline had passed before it came"


# --- request ids ---


def test_a_retry_gets_the_first_result_and_writes_nothing() -> None:
    cluster = Cluster()
    cluster.propose(write(1, request_id="x"))
    cluster.propose(write(2, request_id="x"), write(3, value=b"other", request_id="x"))
    second, other = cluster.result(2), cluster.result(3)
    assert (second.outcome, second.version, second.replayed, second.acks) == (Outcome.COMMITTED, 1, True, 5)
    assert (other.outcome, other.reason, other.version) == (Outcome.NOT_WRITTEN, Reason.REQUEST_ID_REUSED, 1)
    assert cluster[L].log.last == 1


def test_a_retry_waits_for_the_first_attempt_and_may_wait_for_more() -> None:
    cluster = silent()
    cluster.propose(write(1, request_id="x"), write(2, request_id="x"))
    assert cluster.replies == {}
    cluster.ack(QUORUM, 1)
    assert cluster.result(1).version == cluster.result(2).version == 1
    cluster.propose(write(3, request_id="x", acks=4))
    assert 3 not in cluster.replies
    cluster.ack(F4, 1)
    assert cluster.acked_by(3) == [*QUORUM, F4]


def test_a_retry_gets_its_result_even_when_a_new_write_would_be_refused() -> None:
    cluster = Cluster()
    cluster.propose(write(1, request_id="x"))
    cluster.stop(*QUORUM)
    cluster.handle(L, DiskLow(True))
    cluster.propose(write(2, request_id="x"), write(3))
    cluster.assert_committed(2)
    cluster.assert_refused(3, Reason.DISK_LOW)


@pytest.mark.parametrize("batch", [True, False])
def test_a_retry_is_recognised_by_a_later_leader_and_after_a_restart(batch: bool) -> None:
    cluster = Cluster()
    change = merge_changes([Change(Kind.PUT, "a", b"1"), Change(Kind.PUT, "b", b"2")][: 2 if batch else 1])
    cluster.propose(Write(1, change, 1e9, request_id="x"))
    cluster.advance(2000)
    cluster.stop(L)
    cluster.promote(F2)
    cluster.propose(Write(2, change, 1e9, request_id="x"), to=F2)
    cluster.restart(F2)
    cluster.propose(Write(3, change, 1e9, request_id="x"), to=F2)
    for call_id in (2, 3):
        assert (cluster.result(call_id).version, cluster.result(call_id).replayed) == (1, True)
    assert cluster[F2].log.last == 1


# --- strong reads ---


def quiet() -> Cluster:
    """A cluster with one key, in which the test fabricates the confirmations."""
    cluster = Cluster()
    cluster.propose(write(1, value=b"old"))
    cluster.hold(lambda sender, to, message: isinstance(message, Confirm))
    return cluster


def strong_read(
    cluster: Cluster, call_id: int, key: str = "k", deadline: float = 1e9, to: str = L
) -> list[tuple[str, Confirm]]:
    effects = cluster.handle(to, StrongRead(call_id, key, deadline))
    cluster.run()
    return sent(effects, Confirm)


def confirm(cluster: Cluster, number: int, *followers: str, epoch: int = 1) -> None:
    for follower in followers:
        cluster.handle(L, Received(follower, Confirmed(epoch, number)))


def shown(cluster: Cluster, call_id: int) -> bytes | None:
    assert cluster.read(call_id).reason is Reason.OK
    return value(cluster.read(call_id).row)


def test_a_strong_read_takes_its_value_at_arrival_and_returns_when_k_followers_have_confirmed() -> None:
    cluster = quiet()
    assert strong_read(cluster, 2) == [(follower, Confirm(1, 1)) for follower in FOLLOWERS]
    cluster.propose(write(3, value=b"new"))
    confirm(cluster, 1, F1, F2, F2)
    confirm(cluster, 1, *FOLLOWERS, epoch=7)
    assert 2 not in cluster.replies
    confirm(cluster, 1, F5)
    assert shown(cluster, 2) == b"old"


def test_a_strong_read_shows_neither_a_pending_write_nor_an_absent_key() -> None:
    cluster = quiet()
    cluster.hold_appends(*FOLLOWERS)
    cluster.propose(write(2, value=b"pending"))
    strong_read(cluster, 3)
    confirm(cluster, 1, *QUORUM)
    strong_read(cluster, 4, "missing")
    confirm(cluster, 2, *QUORUM)
    assert (shown(cluster, 3), shown(cluster, 4)) == (b"old", None)


def test_one_round_serves_all_reads_that_waited_when_it_began() -> None:
    cluster = quiet()
    assert strong_read(cluster, 2)
    assert strong_read(cluster, 3) == strong_read(cluster, 4) == []
    confirm(cluster, 1, *FOLLOWERS)
    assert cluster.replies.keys() == {1, 2}, "the round began before the other reads"
    confirm(cluster, 2, *QUORUM)
    assert shown(cluster, 3) == shown(cluster, 4) == b"old"
    assert strong_read(cluster, 5)


def test_only_followers_that_can_be_reached_and_may_vote_count() -> None:
    cluster = quiet()
    cluster.handle(L, LinkDown(F5))
    assert [to for to, _ in strong_read(cluster, 2)] == [F1, F2, F3, F4]
    cluster.handle(L, LinkUp(F1, "another disk", "c", 1))
    confirm(cluster, 1, *QUORUM)
    assert 2 not in cluster.replies
    cluster.stop(F2, F3)
    strong_read(cluster, 3)
    assert cluster.read(3) == ReadResult(Reason.NO_QUORUM)


def test_with_a_quorum_of_zero_no_confirmation_is_requested() -> None:
    cluster = Cluster(1, 0)
    strong_read(cluster, 2)
    assert shown(cluster, 2) is None


def test_a_read_that_is_not_confirmed_by_its_deadline_has_timed_out() -> None:
    cluster = quiet()
    strong_read(cluster, 2, deadline=50)
    strong_read(cluster, 3, deadline=80)
    strong_read(cluster, 4, deadline=500)
    cluster.advance(50)
    assert cluster.read(2) == ReadResult(Reason.TIMEOUT)
    assert {3, 4}.isdisjoint(cluster.replies)
    cluster.advance(30)
    assert cluster.read(3) == ReadResult(Reason.TIMEOUT)
    confirm(cluster, 1, *QUORUM)
    assert 4 not in cluster.replies, "a new round began when the first read had timed out"
    confirm(cluster, 2, *QUORUM)
    assert shown(cluster, 4) == b"old"


def test_confirmation_requests_are_resent_to_followers_that_have_not_confirmed() -> None:
    cluster = quiet()
    strong_read(cluster, 2)
    cluster.lose()
    cluster.advance(499)
    assert 2 not in cluster.replies
    cluster.advance(1)
    assert shown(cluster, 2) == b"old"


def test_a_deposed_leader_serves_no_strong_read() -> None:
    cluster = Cluster()
    cluster.propose(write(1, value=b"old"))
    cluster.cut(L)
    cluster.promote(F2)
    cluster.advance(1000)
    cluster.propose(write(2, value=b"new"), to=F2)
    strong_read(cluster, 3)
    strong_read(cluster, 4)
    assert {3, 4}.isdisjoint(cluster.replies)
    cluster.heal()
    cluster.advance(500)
    assert cluster.read(3) == cluster.read(4) == ReadResult(Reason.LEADERSHIP_LOST)
    strong_read(cluster, 5)
    assert cluster.read(5) == ReadResult(Reason.NOT_LEADER)


# --- retries during a recovery ---


def test_a_retry_that_gave_up_before_the_recovery_barrier_leaves_nothing_pending() -> None:
    cluster = Cluster()
    cluster.propose(write(1, request_id="x"))
    cluster.hold_appends(F1, F3, F4, F5)
    cluster.propose(write(2))
    cluster.lose()
    cluster.stop(L)
    cluster.hold_appends(F1, F3, F4, F5)
    cluster.promote(F2)
    cluster.propose(write(3, request_id="x", deadline=cluster.now + 10), to=F2)
    cluster.advance(20)
    assert cluster.result(3).reason is Reason.TIMEOUT
    cluster.release()
    assert cluster[F2].serving
    assert not cluster.leading(F2).pending.versions
