"""`Replica` in every role: what it saves, what a read may return, and how it learns its identity."""

import pytest

from retinue.core.entries import Kind, Row
from retinue.core.events import (
    ConfigureRequested,
    DropLog,
    Joined,
    Outcome,
    ReadResult,
    Reason,
    Received,
    SaveState,
    SessionRead,
    Tick,
)
from retinue.core.messages import Heartbeat, Seal
from retinue.core.replica import Limits
from tests.core.cluster import Cluster, recovering, silent
from tests.core.parts import (
    F1,
    F2,
    F3,
    F5,
    FOLLOWERS,
    NAMES,
    QUORUM,
    L,
    blank_image,
    delete,
    member_image,
    only,
    outcome,
    put,
    replica,
    replies,
    value,
    write,
)

# --- saving ---


def test_a_trusted_prefix_that_grew_is_saved_after_a_while() -> None:
    cluster = Cluster()
    cluster.propose(write(1), write(2, "j"))
    cluster.advance(1)
    assert cluster[F1].log.trusted == 2
    cluster.advance(198)
    assert cluster.disks[F1].hard.trusted == 0
    cluster.restart(F2)
    assert cluster[F2].log.trusted == 0
    cluster.advance(1)
    hard = cluster.disks[F1].hard
    assert (hard.trusted, hard.chain) == (2, cluster[F1].log.chain)
    cluster.now += 5000
    assert cluster.handle(F1, Tick()) == [], "nothing has changed, so nothing is saved"
    cluster.advance(100)
    cluster.assert_converged()


def test_a_hard_state_that_was_saved_does_not_change_afterwards() -> None:
    cluster = Cluster(bootstrapped=False)
    cluster.start(L, lead=True)
    cluster.start(F1, F2)
    cluster.run()
    cluster.advance(3000)
    hard = cluster.disks[L].hard
    cluster.start(F3)
    cluster.run()
    assert F3 not in hard.first_node_ids
    assert F3 in cluster.disks[L].hard.first_node_ids


def test_the_log_is_dropped_with_the_floor_that_belongs_to_it() -> None:
    cluster = Cluster(0, 0, Limits(retention=1, log_bytes=0))
    cluster.propose(*(write(call_id) for call_id in range(1, 8)))
    effects = cluster.handle(L, Tick())
    assert only(effects, DropLog) == [DropLog(7)]
    assert only(effects, SaveState)[0].hard.floor == 7
    assert cluster.disks[L].log == {}
    cluster.restart(L)
    assert cluster.value(L) == b"v"


def test_a_deletion_leaves_nothing_behind_below_the_floor() -> None:
    cluster = Cluster(limits=Limits(retention=0, log_bytes=0))
    cluster.propose(write(1), write(2, kind=Kind.DELETE), write(3, "j"))
    cluster.advance(1, times=2)
    cluster.assert_converged()
    assert all(node.log.floor == 3 and node.log.rows.keys() == {"j"} for node in cluster.nodes.values())


# --- roles ---


def test_a_node_learns_its_name_and_the_members_from_its_leader() -> None:
    node = replica("", blank_image("x.1"), members=())
    (state,) = only(node.handle(Joined(F2, NAMES), 0.0), SaveState)
    assert (node.name, node.members, state.hard.name) == (F2, NAMES, F2)
    assert node.handle(Joined(F2, NAMES), 0.0) == []
    node.handle(Received(L, Seal(1, "c", "x.1", True, 3)), 0.0)
    assert node.hard_state().nodes == 6


def test_roles() -> None:
    cluster = Cluster()
    cluster.advance(100)
    cluster.cut(F2)
    cluster.promote(F2)
    assert [cluster[name].role for name in (L, F1, F2)] == ["leader", "follower", "candidate"]
    assert [cluster[name].serving for name in (L, F1, F2)] == [True, False, False]
    assert [(cluster[name].epoch, cluster[name].leader) for name in (L, F1)] == [(1, L), (1, L)]
    effects = cluster[F1].handle(ConfigureRequested(7, 2, 1e9), cluster.now)
    assert outcome(effects) == (Outcome.NOT_WRITTEN, Reason.NOT_LEADER)


# --- reads that never wait ---


def in_order(snapshot):
    return [item for page in snapshot.sorted_pages() for item in page]


def test_a_follower_shows_the_newest_row_and_knows_its_trusted_prefix_to_be_committed() -> None:
    rows = [put(1, 1, "a"), put(2, 1, "b"), put(3, 1, "b", b"new"), delete(4, 1, "a"), put(5, 1, "c")]
    node = replica(F1, member_image("f1.1", *rows, trusted=2))
    assert [value(node.read_local(key)) for key in "abcd"] == [None, b"new", b"v", None]
    assert [value(node.read_committed(key)) for key in "abcd"] == [b"v", b"v", None, None]
    assert (node.is_committed(2), node.is_committed(3)) == (True, False)
    assert [(key, row.value) for key, row in in_order(node.all_rows(local=True))] == [("b", b"new"), ("c", b"v")]


def test_all_rows_is_a_point_in_time_view() -> None:
    cluster = Cluster()
    cluster.propose(write(1, "a"), write(2, "b"), write(3, "c"))
    cluster.propose(write(4, "a", kind=Kind.DELETE))
    cluster.hold_appends(*FOLLOWERS)
    cluster.propose(write(5, "a", b"again"), write(6, "d"))
    follower, leader = cluster[F1].all_rows(local=True), cluster[L].all_rows(local=False)
    cluster.release()
    cluster.propose(write(7, "b", b"later"), write(8, "c", kind=Kind.DELETE), write(9, "e"))
    for rows in (leader, follower):
        assert [(key, row.value) for key, row in in_order(rows)] == [("b", b"v"), ("c", b"v")]
    assert [key for key, _ in in_order(cluster[L].all_rows(local=False))] == ["a", "b", "d", "e"]


def test_committed_reads_and_scans_show_no_pending_write() -> None:
    cluster = Cluster()
    cluster.propose(write(1, "a", b"1"), write(2, "b", b"2"))
    cluster.hold_appends(*FOLLOWERS)
    cluster.propose(write(3, "a", b"3"), write(4, "c"), write(5, "b", kind=Kind.DELETE))
    node = cluster[L]
    assert [key for key, _ in node.scan()] == ["a", "b"]
    assert [cluster.value(L, key) for key in "abc"] == [b"1", b"2", None]
    assert (node.is_committed(2), node.is_committed(3)) == (True, False)
    cluster.release()
    assert [cluster.value(L, key) for key in "abc"] == [b"3", None, b"v"]
    assert node.is_committed(5)
    assert [key for key, _ in node.scan("", "a")] == ["c"]


def test_a_deletion_is_shown_as_committed_once_it_is() -> None:
    cluster = Cluster()
    cluster.propose(write(1, value=b"1"))
    cluster.advance(100)
    cluster.hold(lambda sender, to, message: to == L)
    cluster.propose(write(2, kind=Kind.DELETE))
    for name in (F1, L):
        assert cluster[name].read_now("k", local=True) == ReadResult(Reason.OK)
    cluster.release()
    cluster.advance(100)
    assert cluster[F1].read_now("k", local=True) == ReadResult(Reason.OK, None, (1, 2))


# --- sessions ---


def session(call_id: int, version: int, *, epoch: int = 1, key: str = "k", deadline: float = 1e9) -> SessionRead:
    return SessionRead(call_id, key, epoch, version, deadline)


def found(cluster: Cluster, call_id: int) -> tuple[int, bytes] | None:
    result = cluster.read(call_id)
    assert result.reason is Reason.OK
    return None if result.row is None else (result.row.version, result.row.value)


@pytest.mark.parametrize(
    ("epoch", "version", "shown"),
    [
        pytest.param(1, 1, b"1", id="trusted state"),
        pytest.param(1, 3, b"3", id="the row that the token is about, before it is trusted"),
        pytest.param(3, 3, None, id="not a row of a dead epoch"),
        pytest.param(0, 3, None, id="nor one of a bare version"),
        pytest.param(1, 4, None, id="nor a provisional one"),
        pytest.param(1, 2, None, id="nor one of another version"),
    ],
)
def test_what_a_follower_shows_a_session(epoch: int, version: int, shown: bytes | None) -> None:
    rows = [put(1, 1, value=b"1"), put(3, 1, value=b"3"), put(4, 0, value=b"4"), put(5, 1, value=b"5")]
    node = replica(F1, member_image("f1.1", *rows, trusted=1))
    result = replies(node.handle(session(1, version, epoch=epoch), 0.0)).get(1)
    assert (None if result is None else value(result.row)) == shown  # type: ignore[union-attr]


def test_a_session_read_waits_until_its_version_is_here_or_its_deadline_has_come() -> None:
    cluster = Cluster()
    cluster.hold_appends(F1)
    cluster.propose(write(1, value=b"1"))
    cluster.handle(F1, session(2, 1))
    cluster.handle(F1, session(3, 1, deadline=50))
    cluster.advance(49)
    assert {2, 3}.isdisjoint(cluster.replies)
    cluster.advance(1)
    assert cluster.read(3) == ReadResult(Reason.TIMEOUT)
    cluster.release()
    assert found(cluster, 2) == (1, b"1")


def test_session_reads_on_the_leader_are_monotonic_while_versions_commit_out_of_order() -> None:
    cluster = silent()
    cluster.propose(write(1, "i"), write(2, "j"), *(write(version, value=b"%d" % version) for version in (3, 4, 5)))
    seen = []
    for version in (2, 5, 4, 3, 1):
        cluster.ack(QUORUM, version)
        cluster.handle(L, session(10 + version, 2))
        seen.append(found(cluster, 10 + version) if 10 + version in cluster.replies else None)
    assert seen == [None, *[(5, b"5")] * 4]
    assert cluster.read(11).session == (1, 5)


def test_a_session_continues_on_another_node_from_what_it_has_read() -> None:
    """F1 does not know yet that the newest versions are committed, nor F2 that they exist."""
    cluster = Cluster()
    cluster.propose(write(1, value=b"1"))
    cluster.hold_appends(F2)
    cluster.propose(write(2, value=b"2"))
    cluster.handle(L, session(3, 1))
    assert (found(cluster, 3), cluster.read(3).session) == ((2, b"2"), (1, 2))
    cluster.handle(F1, session(4, 2))
    cluster.handle(F2, session(5, 2))
    assert (found(cluster, 4), cluster.read(4).session) == ((2, b"2"), None)
    assert 5 not in cluster.replies
    cluster.release()
    assert found(cluster, 5) == (2, b"2")


def test_a_client_that_has_found_a_key_deleted_does_not_see_its_value_again() -> None:
    cluster = Cluster()
    cluster.propose(write(1, value=b"1"))
    cluster.advance(100)
    cluster.hold(lambda sender, to, message: to == F1)
    cluster.propose(write(2, kind=Kind.DELETE))
    assert cluster[L].read_now("k", local=False) == ReadResult(Reason.OK, None, (1, 2))
    cluster.handle(F1, session(3, 2))
    assert 3 not in cluster.replies
    cluster.release()
    assert cluster.read(3).row is not None
    assert value(cluster.read(3).row) is None


def test_a_quarantined_node_serves_no_session_read_and_reports_nothing_as_committed() -> None:
    node = replica(F1, member_image("f1.1", put(1, 1), trusted=1, quarantined=True))
    assert replies(node.handle(session(1, 1), 0.0)) == {}
    assert node.read_now("k", local=True) == ReadResult(Reason.OK, Row(1, 1, b"v"))


def test_a_session_read_on_the_leader_shows_only_what_is_committed_also_above_a_hole() -> None:
    cluster = silent()
    cluster.propose(write(1, "j"), write(2, value=b"2"))
    cluster.handle(L, session(3, 2))
    for follower in QUORUM:
        cluster.send(L, follower, Heartbeat(1, 1, 0, 0))
    cluster.run()
    assert 3 not in cluster.replies
    cluster.ack(QUORUM, 2)
    assert cluster[L].log.trusted == 0
    assert found(cluster, 3) == (2, b"2")


def test_a_session_read_on_a_new_leader_waits_for_the_recovery_barrier() -> None:
    cluster = recovering()
    cluster.handle(F2, session(3, 0))
    assert 3 not in cluster.replies
    cluster.release()
    assert found(cluster, 3) == (1, b"tail")


# --- a whole history ---


def test_a_history_with_three_leaders_ends_equal_everywhere() -> None:
    cluster = Cluster(limits=Limits(retention=3, log_bytes=200, catch_up_batch=2))
    call_id, leader = 100, L
    for turn, promoted in enumerate((F3, L, F5)):
        for number in range(4):
            call_id += 1
            cluster.propose(write(call_id, f"k{number}", str(call_id).encode(), request_id=f"r{call_id}"), to=leader)
        cluster.hold_appends(NAMES[turn + 1])
        call_id += 1
        cluster.propose(write(call_id, "k0"), to=leader)
        cluster.lose()
        cluster.promote(promoted, turn)
        cluster.assert_committed(turn)
        leader = promoted
        cluster.advance(1000, times=4)
    cluster.advance(100)
    cluster.assert_converged()
    assert cluster[F5].serving
    assert len({tuple(sorted((k, r.version, r.value) for k, r in n.scan())) for n in cluster.nodes.values()}) == 1
    cluster.assert_committed(*range(101, 116))
