"""The kept request ids: what the log keeps, and how that passes through checkpoints and snapshots."""

import pytest

from retinue.core import request_ids
from retinue.core.entries import Entry, HardState, Image, Kind, encode_requests
from retinue.core.events import Outcome, Reason
from retinue.core.log import LoadedState, Log
from retinue.core.request_ids import MAX_LINE_OVERHEAD_BYTES, KeptIds, is_automatic, stamp_id, word_ids
from tests.core.cluster import silent
from tests.core.parts import F1, F2, F3, write


@pytest.fixture(params=[1, request_ids.SHARDS], ids=["one shard", "all shards"])
def any_shards(request, monkeypatch):
    monkeypatch.setattr(request_ids, "SHARDS", request.param)


def stamped(request_id, written_s=100, fingerprint=7):
    return {request_id: fingerprint, stamp_id(request_id): written_s}


def entry_of(version, fingerprints):
    return Entry(version, 1, Kind.NOOP, request_id=encode_requests(fingerprints))


def log_of(*requests):
    """A log with an entry for each of these, which has forgotten its recent ids."""
    log = Log(Image(HardState("node"), {}, []))
    for fingerprints in requests:
        trust(log, fingerprints)
    log.forget_requests(log.trusted)
    return log


def trust(log, fingerprints):
    log.accept(entry_of(log.last + 1, fingerprints))
    log.trust_next()


def test_the_prefix_makes_an_id_automatic_also_in_quotes():
    assert [*map(is_automatic, ["~auto~1", '"~auto~1"', "auto", "1~auto~"])] == [True, True, False, False]


def test_only_an_id_with_a_stamp_outlasts_the_log(any_shards):
    log = log_of(stamped("order-7") | {"~auto~1": 1, "unstamped": 2} | stamped("order-77", fingerprint=8))
    assert (log.request("order-7"), log.request("order-77")) == ((1, 7), (1, 8))
    # Neither a part of an id nor another field of its line is an id.
    for other in "~auto~1", "unstamped", "order", "7", "1", "0000000100", "1,7,0,0", stamp_id("order-7"):
        assert log.request(other) is None


def test_the_result_of_a_request_is_kept_with_it():
    low, high = word_ids("n")
    log = log_of(stamped("n") | {low: 5, high: 0xFFFFFFFF})
    assert log.result_words("n", 1) == (5, 0xFFFFFFFF)
    # A leader that had dropped the id has used it again.
    log.accept(entry_of(2, stamped("n", 200) | {low: 6}))
    assert (log.request("n"), log.result_words("n", 2)) == ((2, 7), (6, 0))
    log.trust_next()
    log.forget_requests(2)
    assert (log.request("n"), log.result_words("n", 2)) == ((2, 7), (6, 0))


def test_a_sweep_drops_exactly_the_older_ids_whatever_their_order(any_shards):
    log = log_of(*(stamped(f"id{written_s}", written_s) for written_s in (9_999_999_999, 99, 100, 5)))
    log.kept.sweep(-1)
    assert log.request("id5")
    log.kept.sweep(100)
    assert [each for each in ("id5", "id99", "id100", "id9999999999") if log.request(each)] == ["id100", "id9999999999"]
    assert log.kept.size_bytes == log_of(stamped("id100"), stamped("id9999999999")).kept.size_bytes


@pytest.mark.parametrize(("limit", "amount"), [("SWEEP_SHARDS", 10), ("SWEEP_BYTES", 250)])
def test_sweeps_are_bounded_and_reach_every_shard(monkeypatch, limit, amount):
    monkeypatch.setattr(request_ids, limit, amount)
    kept = log_of(*(stamped(f"id{number:02}") for number in range(100))).kept
    full_bytes = kept.size_bytes
    kept.sweep(101)
    assert 0.85 * full_bytes < kept.size_bytes < full_bytes
    for _ in range(10):
        kept.sweep(101)
    assert kept.size_bytes == 0


def test_no_id_takes_more_than_the_leader_reserves_for_it():
    kept = KeptIds()
    kept.add((1 << 53) - 1, stamped("x", 9_999_999_999, 0xFFFFFFFF) | dict.fromkeys(word_ids("x"), 0xFFFFFFFF))
    assert kept.size_bytes == MAX_LINE_OVERHEAD_BYTES + len("x")


@pytest.mark.parametrize("is_loaded_ahead", [False, True])
def test_a_snapshot_has_the_ids_up_to_its_version(any_shards, is_loaded_ahead):
    log = log_of(stamped("old"))
    trust(log, stamped("recent"))
    state = log.state()
    trust(log, stamped("later") | stamped("later2"))
    slices = list(state.cut(1))
    if is_loaded_ahead:
        slices = LoadedState(slices)
        list(slices.load())
    other = log_of(stamped("replaced"))
    other.install(2, 0, slices)
    assert [*other.requests] == ["recent", stamp_id("recent")]
    other.forget_requests(2)
    assert [*map(other.request, ["old", "recent", "later", "later2", "replaced"])] == [(1, 7), (2, 7), None, None, None]


def test_saved_requests_are_a_mapping():
    log = log_of(stamped("old"))
    trust(log, {"~auto~1": 3})
    saved = log.saved_requests()
    recent, shard = saved
    assert (len(saved), saved[recent], saved[shard]) == (2, (2, 3), (0, 0))
    assert shard + "more" not in saved


def test_slices_stay_small_however_many_ids_are_kept():
    log = log_of(*(stamped(f"{number:0200}") for number in range(1000)))
    sizes = [part.size_bytes for part in log.state().cut(10_000)]
    assert sum(sizes) > log.state_bytes > 200_000
    assert max(sizes) < 12_000


def test_a_replay_after_an_incomplete_checkpoint_keeps_each_id_once(any_shards):
    requests = [stamped("a"), stamped("b") | stamped("c"), stamped("d")]
    entries = [entry_of(version, each) for version, each in enumerate(requests, 1)]
    slices = [*log_of(*requests[:2]).state().cut(1)]
    log = Log(Image(HardState("node", trusted=3), {}, entries, slices, covered=0))
    assert dict(log.saved_requests()).keys() - log.requests.keys() == log_of(*requests).saved_requests().keys()


def test_a_recovery_moves_all_ids_to_one_version(any_shards):
    log = log_of(stamped("a,b") | {word_ids("a,b")[0]: 9}, stamped("1"))
    log.kept.move_to(10**15)
    assert [*map(log.kept.find, ["a,b", "1"])] == [(10**15, 7, (9, 0)), (10**15, 7, (0, 0))]


def test_a_differing_repeat_is_refused_only_once_the_first_write_has_committed():
    cluster = silent()
    cluster.propose(write(1, request_id="x"))
    cluster.propose(
        write(2, value=b"other", request_id="x", acks=0), write(3, value=b"other", request_id="x", deadline=5)
    )
    cluster.advance(50)
    assert ([*cluster.replies], cluster.result(3).outcome) == ([3], Outcome.UNKNOWN)
    cluster.ack([F1, F2, F3], 1)
    result = cluster.result(2)
    assert (result.reason, result.version, result.is_final) == (Reason.REQUEST_ID_REUSED, 1, True)
