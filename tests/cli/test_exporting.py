"""An export shows one version, whatever is written between its pages."""

import json
import random
import threading
import tracemalloc
from concurrent.futures import ThreadPoolExecutor

import pytest
import redis

from retinue import LocalCluster, cli
from retinue.cli.exporting import exported
from retinue.client.records import RecordsClient, _lines
from retinue.errors import Compacted, Unreachable
from retinue.plumbing.clock import wall_ms
from retinue.server.http.record_format import ELEMENT_LIMIT
from tests.paging import LOG_RETENTION, client_with, outlast_history
from tests.waiting import wait_until

pytestmark = pytest.mark.main

KEYS = ["b", "d", "f", "h", "😀"]


@pytest.fixture
def leader(start_leader, monkeypatch):
    """A leader whose responses have two records, in two pages."""
    monkeypatch.setattr("retinue.server.http.record_pages.RESPONSE_BYTES", 150)
    monkeypatch.setattr("retinue.server.http.record_pages.PAGE_LIMIT", 1)
    return start_leader(log_retention=LOG_RETENTION)


client = client_with(KEYS)


def export_with_pauses(client, *actions):
    """Export, and perform the next action before each further request. Returns the keys with values, and the export."""
    waiting, records_client = list(actions), RecordsClient(client)
    send = records_client._send

    def send_after_action(method, path, *rest):
        if "since=" in path and waiting:
            waiting.pop(0)()
        return send(method, path, *rest)

    records_client._send = send_after_action
    with exported(records_client, "", None) as export:
        records = [json.loads(line) for chunk in export.chunks() for line in chunk.split(b"\n")]
    assert not waiting
    return [(record["key"], record["value"]) for record in records], export


def test_later_pages_correct_the_earlier_ones(client, leader):
    with redis.Redis(port=leader.resp.port) as other:
        records, export = export_with_pauses(
            client,
            lambda: client.batch({"a": 1, "b": 1, "c": 1, "i": 1, "j": 1, "k": 1, "l": 1, "m": 1, "😀": 1}, ["d"]),
            lambda: (client.batch({"b": None, "d": 2}, ["a", "f"]), other.rpush("e", "x")),
        )
    later = [(key, 1) for key in "ijklm😀"]
    assert records == [("b", None), ("c", 1), ("d", 2), ("e", ["x"]), ("h", 0), *later]
    assert export.version == leader.last_version


def test_values_that_expire_together_leave_an_export_together(client, leader):
    leader.node.expiry.stop()
    client.batch(dict.fromkeys(KEYS, 1), ttl=0.3)
    ends_ms = wall_ms() + 300
    assert export_with_pauses(client, lambda: wait_until(lambda: wall_ms() > ends_ms))[0] == []


def test_an_export_that_outlives_the_history_begins_again_or_fails(client):
    records, _ = export_with_pauses(client, lambda: outlast_history(client, KEYS[0]))
    assert records == [("b", 24), *[(key, 0) for key in KEYS[1:]]]
    with pytest.raises(Compacted, match="could not be listed at one version"):
        export_with_pauses(client, *[lambda: outlast_history(client, KEYS[0])] * 3)


def test_a_key_is_left_out_only_if_it_is_too_large_in_the_end(client, leader):
    with redis.Redis(port=leader.resp.port) as other:
        other.rpush("a", *range(ELEMENT_LIMIT + 1))
        records, export = export_with_pauses(
            client,
            lambda: other.pipeline().ltrim("a", 0, 0).delete("b").rpush("b", *range(ELEMENT_LIMIT + 1)).execute(),
        )
    assert (records[:2], list(export.left_out)) == ([("a", ["0"]), ("d", 0)], ["b"])


def test_changed_collections_of_any_total_size_fit_into_an_export(client, leader, monkeypatch):
    monkeypatch.setattr("retinue.node.listings.CHANGED_BYTES", 500)
    with redis.Redis(port=leader.resp.port) as other:
        other.hset("a", "count", 0)
        records, _ = export_with_pauses(client, lambda: other.hincrby("a", "count"))
    assert records[0] == ("a", {"count": "1"})
    assert leader("GET", f"/records?after=a&since={leader.last_version - 1}").status == 410


def test_a_client_may_continue_after_any_line_of_a_response(client, leader):
    since = leader.last_version
    client.put("b", 1)
    body = leader("GET", f"/records?after=b&since={since}", headers={"Accept": "application/jsonl"}).body
    pages = [json.loads(line) for line in body.splitlines()]
    assert [(page["next"], page["version"], list(page["changed"])) for page in pages] == [
        ("d", since, []),
        ("d", since, ["b"]),
        ("f", since + 1, []),
    ]


def test_an_export_names_no_version_if_a_node_on_its_way_drops_since(client):
    records_client = RecordsClient(client)
    send = records_client._send
    records_client._send = lambda method, path, *rest: send(method, path.partition("&since=")[0], *rest)
    with exported(records_client, "", None) as export:
        assert (len(b"\n".join(export.chunks()).splitlines()), export.version) == (len(KEYS), None)


def test_an_export_fails_if_its_responses_keep_breaking_off_among_the_changes(client, monkeypatch):
    def until_the_changes(chunks):
        client.put("b", 1)
        for line in _lines(chunks):
            yield line
            if b'"changed":{"' in line:
                return

    monkeypatch.setattr("retinue.client.records._lines", until_the_changes)
    with pytest.raises(Unreachable, match="broke off"):
        export_with_pauses(client)


@pytest.mark.full
def test_an_export_keeps_the_total_of_transfers_through_a_killed_leader(retinue_cluster):
    client, accounts, done = retinue_cluster.client(), [f"{number:05}" for number in range(3000)], threading.Event()
    for start in range(0, len(accounts), 100):
        client.batch({key: [100, "x" * 8000] for key in accounts[start : start + 100]})

    def transfer():
        while not done.is_set():
            payer, payee = client.get_many(random.sample(accounts, 2))
            client.batch({payer.key: [payer.value[0] - 1], payee.key: [payee.value[0] + 1]})

    kills = [retinue_cluster.leader.kill]
    with ThreadPoolExecutor() as pool:
        transfers = pool.submit(transfer)
        try:
            with exported(RecordsClient(client), "", lambda *_: kills and kills.pop()()) as export:
                records = [json.loads(line) for chunk in export.chunks() for line in chunk.split(b"\n")]
        finally:
            done.set()
        transfers.result()
    assert [record["key"] for record in records] == accounts
    assert sum(record["value"][0] for record in records) == 300_000


@pytest.mark.full
def test_an_export_of_several_responses_needs_only_a_read_token_over_tls(monkeypatch, capsys):
    keys, value = [f"{number:03}" for number in range(120)], "x" * 100_000
    with LocalCluster(2, tls=True, require_token=True, forward_writes=True) as cluster, cluster.client() as admin:
        for key in keys:
            admin.put(key, value)
        token = admin.request("POST", "/tokens", {"role": "read", "name": "export"}, at_leader=True)["token"]
        monkeypatch.setenv("RETINUE_CA", str(cluster.ca_file))
        monkeypatch.setenv("RETINUE_TOKEN", token)
        for url in cluster.urls:
            wait_until(lambda url=url: cli.main(["status", "--url", url]) == 0)
            capsys.readouterr()
            assert cli.main(["export", "--url", url]) == 0
            records = [json.loads(line) for line in capsys.readouterr().out.splitlines()]
            assert records == [{"key": key, "value": value} for key in keys]
        monkeypatch.setenv("RETINUE_TOKEN", "x" * len(token))
        assert cli.main(["export", "--url", cluster.url]) != 0
        assert list(json.loads(capsys.readouterr().out)) == ["error"]


def test_the_subcommands_report_their_version(client, leader, capsys):
    assert cli.main(["export", "--url", leader.http.url]) == 0
    assert capsys.readouterr().err == f"The export shows version {leader.last_version}.\n"
    assert cli.main(["scan", "--json", "--url", leader.http.url]) == 0
    assert json.loads(capsys.readouterr().out)["version"] == leader.last_version


def test_the_subcommand_scan_lists_in_reverse(client, leader, capsys):
    assert cli.main(["scan", "--reverse", "--after", "h", "--limit", "2", "--url", leader.http.url]) == 0
    assert capsys.readouterr().out == "f\t0\nd\t0\n"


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
