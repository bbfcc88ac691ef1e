"""An export shows one version, whatever is written between its pages."""

import json
import tracemalloc

import pytest
import redis

from retinue import Client, cli
from retinue.cli.exporting import exported
from retinue.client.records import RecordsClient
from retinue.errors import Compacted
from retinue.node.ttl import now_ms
from tests.waiting import wait_until

pytestmark = pytest.mark.main

KEYS = ["b", "d", "f", "h", "😀"]


@pytest.fixture
def leader(start_leader, monkeypatch):
    """A leader whose pages have about two records, from two scans."""
    monkeypatch.setattr("retinue.server.http.record_pages.PAGE_BYTES", 150)
    monkeypatch.setattr("retinue.server.http.records.PAGE_LIMIT", 1)
    return start_leader(log_retention=20)


@pytest.fixture
def client(leader):
    with Client(leader.http.url) as made:
        made.batch(dict.fromkeys(KEYS, 0))
        yield made


def export_with_pauses(client, *actions):
    """Export, and perform the next action after each page. Returns the keys with their values, and the version."""
    waiting = list(actions)
    with exported(RecordsClient(client), "", lambda *_: waiting and waiting.pop(0)()) as export:
        records = [json.loads(line) for chunk in export.chunks() for line in chunk.split(b"\n")]
    assert not waiting
    return [(record["key"], record["value"]) for record in records], export.version


def outlast_history(client):
    for number in range(25):
        client.put("b", number)


def test_later_pages_correct_the_earlier_ones(client, leader):
    with redis.Redis(port=leader.resp.port) as other:
        records, version = export_with_pauses(
            client,
            lambda: client.batch({"a": 1, "b": 1, "c": 1, "i": 1, "j": 1, "k": 1, "l": 1, "m": 1, "😀": 1}, ["d"]),
            lambda: (client.batch({"b": None, "d": 2}, ["a", "f"]), other.rpush("e", "x")),
        )
    later = [(key, 1) for key in "ijklm😀"]
    assert records == [("b", None), ("c", 1), ("d", 2), ("e", ["x"]), ("h", 0), *later]
    assert version == leader.last_version


def test_values_that_expire_together_leave_an_export_together(client, leader):
    leader.node.expiry.stop()
    client.batch(dict.fromkeys(KEYS, 1), ttl=0.3)
    ends_ms = now_ms() + 300
    assert export_with_pauses(client, lambda: wait_until(lambda: now_ms() > ends_ms))[0] == []


def test_an_export_that_outlives_the_history_begins_again_or_fails(client):
    records, _ = export_with_pauses(client, lambda: outlast_history(client))
    assert records == [("b", 24), *[(key, 0) for key in KEYS[1:]]]
    with pytest.raises(Compacted, match="could not be listed at one version"):
        export_with_pauses(client, *[lambda: outlast_history(client)] * 3)


def test_the_subcommands_report_their_version(client, leader, capsys):
    for subcommand in ("export", "scan"):
        assert cli.main([subcommand, "--url", leader.http.url]) == 0
        assert f"version {leader.last_version}." in capsys.readouterr().err


@pytest.mark.full
def test_the_memory_of_an_export_grows_neither_with_its_records_nor_with_their_changes(retinue_node):
    client, value, rewritten = retinue_node.client(), "x" * 100_000, []
    for number in range(300):
        client.put(f"{number:03}", value)

    def rewrite_the_last_page(count, _fraction):
        rewritten.extend([client.put(f"{number:03}", value) for number in range(len(rewritten), count)])

    tracemalloc.start()
    try:
        with exported(RecordsClient(client), "", rewrite_the_last_page) as export:
            count = sum(chunk.count(b"\n") + 1 for chunk in export.chunks())
        peak_bytes = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert (count, peak_bytes < 12 << 20) == (300, True), peak_bytes
