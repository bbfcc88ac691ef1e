"""A flush: one entry that deletes all keys."""

import pytest

from retinue.core.entries import Change, Entry, HardState, Image, Kind, RichValue, Slice, encode_batch
from retinue.core.events import Write
from retinue.core.keyspace.names import INTERNAL_EXPIRES_MS, RECORDS_PREFIX
from retinue.core.keyspace.table import SMALL_KEYS
from retinue.core.log import Log
from tests.core.cluster import Cluster, silent
from tests.core.parts import F1, F2, F3, FOREVER, L, put, write

QUORUM = (F1, F2, F3)
OLD, OWN = RECORDS_PREFIX + "old", RECORDS_PREFIX + "own"
RECORD = RichValue("reply", expires_ms=INTERNAL_EXPIRES_MS)
SPARING = Change(Kind.SPARING_FLUSH, "", encode_batch({OWN: RECORD}).value)


def flush(call_id, kind=Kind.FLUSH):
    return Write(call_id, Change(kind, "", b"" if kind == Kind.FLUSH else b"{}"), FOREVER)


@pytest.mark.parametrize("kind", [Kind.FLUSH, Kind.SPARING_FLUSH])
def test_a_flush_commits_after_all_earlier_versions_and_before_all_later_ones(kind):
    cluster = silent()
    cluster.propose(write(1, "before"), flush(2, kind), write(3, "after"))
    cluster.ack(QUORUM, 3, 2)
    assert not cluster.replies
    cluster.ack(QUORUM, 1)
    cluster.assert_committed(1, 2, 3)
    log = cluster[L].log
    assert (list(log.rows), [list(table) for table in log.flushed], log.flushes) == (["after"], [["before"]], set())


def test_the_deletes_of_a_flush_are_not_overtaken_by_a_write_of_another_key():
    cluster = silent()
    cluster.propose(Write(1, encode_batch({"before": None}), FOREVER, involves_all_keys=True), write(2, "after"))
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
    assert (follower.read_local("before"), list(follower.all_rows(local=True))) == (None, ["after"])
    assert follower.read_now("before", local=True).session is None
    follower.log.drop([2, 3])
    assert follower.read_local("before") is not None


def test_a_start_replays_a_flush_and_keeps_no_old_table():
    entries = [put(1, 1, "before"), Entry(2, 1, Kind.FLUSH, "", b'{"before":null}'), put(3, 1, "after")]
    log = Log(Image(HardState("n", trusted=3), {}, entries))
    assert (list(log.rows), log.flushed) == (["after"], [])
    assert [(key, row.deleted) for key, row in entries[1].writes()] == [("before", True)]


@pytest.mark.parametrize("covered", [0, 2])
@pytest.mark.parametrize("unlisted", [Change(Kind.FLUSH, ""), SPARING])
def test_a_start_finds_the_last_flush_that_lists_no_keys(unlisted, covered):
    entries = [unlisted.at(1, 1), Entry(2, 1, Kind.FLUSH, "", b"{}")]
    assert Log(Image(HardState("n", trusted=2), {}, entries, covered=covered)).last_unlisted_flush == 1


def log_of(contents):
    return Log(Image(HardState("n", trusted=1), {}, [encode_batch(contents).at(1, 1)]))


def test_a_sparing_flush_keeps_the_internal_strings_with_their_versions():
    log = log_of({"key": "v", OLD: RECORD})
    log.accept(SPARING.at(2, 1))
    assert [log.newest(name).deleted for name in ("key", OLD, OWN)] == [True, False, False]
    log.trust_next()
    assert {name: row.version for name, row in log.rows.live_items()} == {OLD: 1, OWN: 2}
    assert (len(log.rows), log.rows.data_bytes) == (0, 0)
    log.accept(Entry(3, 1, Kind.FLUSH))
    log.accept(SPARING.at(4, 1))
    assert [log.newest(name).deleted for name in (OLD, OWN)] == [True, False]


@pytest.mark.parametrize(("keys", "records"), [(1, 0), (SMALL_KEYS, 1), (1, SMALL_KEYS + 1)])
def test_the_spared_strings_are_counted_as_if_they_had_been_written(keys, records):
    internal = {f"{OLD}{number}": RECORD for number in range(records)}
    log, expected = log_of(dict.fromkeys(map(str, range(keys)), "v") | internal), log_of(internal)
    log.accept(Entry(2, 1, Kind.SPARING_FLUSH, "", b"{}"))
    log.trust_next()
    assert vars(log.rows) == vars(expected.rows) | {"_garbage": log.garbage}


@pytest.mark.parametrize("count", [1, SMALL_KEYS])
def test_a_checkpoint_that_a_sparing_flush_interrupts_still_has_the_internal_strings(count):
    log = log_of({**dict.fromkeys(map(str, range(count)), "v"), OLD: RECORD})
    items = log.rows.live_items()
    saved = [next(items)]
    log.accept(entry := SPARING.at(2, 1))
    log.trust_next()
    list(log.flushed[0].release())
    restarted = Log(Image(HardState("n", trusted=2), {}, [entry], slices=[Slice(dict([*saved, *items]))], covered=1))
    assert dict(restarted.rows.live_items()) == {OLD: log.rows[OLD], OWN: log.rows[OWN]}
