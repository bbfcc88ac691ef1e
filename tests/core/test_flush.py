"""A flush: one entry that deletes all keys."""

import pytest

from retinue.core.entries import Change, Entry, HardState, Image, Kind, encode_batch
from retinue.core.events import Write
from retinue.core.log import Log
from tests.core.cluster import Cluster, silent
from tests.core.parts import F1, F2, F3, FOREVER, L, put, write

QUORUM = (F1, F2, F3)


def flush(call_id, listed=b""):
    return Write(call_id, Change(Kind.FLUSH, "", listed), FOREVER)


def test_a_flush_commits_after_all_earlier_versions_and_before_all_later_ones():
    cluster = silent()
    cluster.propose(write(1, "before"), flush(2), write(3, "after"))
    cluster.ack(QUORUM, 3, 2)
    assert not cluster.replies
    cluster.ack(QUORUM, 1)
    cluster.assert_committed(1, 2, 3)
    log = cluster[L].log
    assert (list(log.rows), [list(table) for table in log.flushed], log.flushes) == (["after"], [["before"]], set())


def test_the_deletes_of_a_flush_are_not_overtaken_by_a_write_of_another_key():
    cluster = silent()
    cluster.propose(Write(1, encode_batch({"before": None}), FOREVER, is_flush=True), write(2, "after"))
    cluster.ack(QUORUM, 2)
    assert not cluster.replies
    cluster.ack(QUORUM, 1)
    cluster.assert_committed(1, 2)
    cluster.propose(write(3, "slow"), write(4, "fast"))
    cluster.ack(QUORUM, 4)
    assert 4 in cluster.replies


def test_a_follower_hides_all_older_keys_before_it_trusts_the_flush():
    cluster = Cluster()
    cluster.propose(write(1, "before"))
    cluster.propose(flush(2), write(3, "after"))
    follower = cluster[F1]
    assert follower.log.flushes == {2}
    assert (follower.read_local("before"), list(follower.all_rows())) == (None, ["after"])
    assert follower.read_now("before", local=True).session is None
    follower.log.drop([2, 3])
    assert follower.read_local("before") is not None


def test_a_start_replays_a_flush_and_keeps_no_old_table():
    entries = [put(1, 1, "before"), Entry(2, 1, Kind.FLUSH, "", b'{"before":null}'), put(3, 1, "after")]
    log = Log(Image(HardState("n", trusted=3), {}, entries))
    assert (list(log.rows), log.flushed) == (["after"], [])
    assert [(key, row.deleted) for key, row in entries[1].writes()] == [("before", True)]


@pytest.mark.parametrize("covered", [0, 2])
def test_a_start_finds_the_last_flush_that_lists_no_keys(covered):
    entries = [Entry(1, 1, Kind.FLUSH), Entry(2, 1, Kind.FLUSH, "", b"{}")]
    assert Log(Image(HardState("n", trusted=2), {}, entries, covered=covered)).last_unlisted_flush == 1
