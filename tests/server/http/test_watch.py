"""Watches: every committed change once and in order, on any node, or else a clear error."""

import json
import socket
import sqlite3
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import pytest
from jsonschema import Draft202012Validator

from retinue import tokens
from retinue.core.entries import Row
from retinue.node.watches import BOOKMARK_S, RECENT_BYTES, WatchUpdate
from retinue.plumbing.ports import free_ports
from retinue.plumbing.settings import Settings
from retinue.server.http.openapi import describe
from retinue.server.http.routes import ROUTES
from retinue.server.http.watch import _encoded
from tests.fast_forward import FastForwardHost
from tests.serving import PEER_SECRET, Cluster, EventReader, Host, Served, StartLeader, event_stream, lone_leader
from tests.waiting import wait_until


class Watcher:
    """A client of a watch."""

    def __init__(self, reader: EventReader) -> None:
        self.block = reader.block

    def events(self, count: int) -> list[tuple[str, str, Any, str | None]]:
        """Read the next events as (name, key, value, id), skipping bookmarks."""
        found: list[tuple[str, str, Any, str | None]] = []
        while len(found) < count:
            block = self.block()
            assert block, "the stream has ended"
            if "event" in block:
                data = json.loads(block["data"])
                found.append((block["event"], data.get("key"), data.get("value"), block.get("id")))
        return found


@contextmanager
def watching(served: Served, query: str = "", **headers: str) -> Iterator[Watcher]:
    """Open a watch on this node, and consume its first bookmark."""
    given = {name.replace("_", "-"): text for name, text in headers.items()}
    with event_stream(served, f"/watch{query}", given) as reader:
        assert reader.block().keys() == {"id"}
        yield Watcher(reader)


def put(served: Served, key: str, value: object) -> int:
    """Write a value and return its version."""
    version: int = served("PUT", f"/kv/{key}", {"value": value}).json()["version"]
    return version


def test_changes_come_in_order_from_now_on(alone: Served) -> None:
    put(alone, "watch/before", 0)
    with watching(alone, "?prefix=watch/") as watcher:
        first = put(alone, "watch/a", {"b": [1, "\n\u2028"]})
        put(alone, "elsewhere", 1)
        second = alone("PUT", "/kv/watch/raw", b"\xff\x00").json()["version"]
        third = alone("DELETE", "/kv/watch/a").json()["version"]
        assert watcher.events(3) == [
            ("put", "watch/a", {"b": [1, "\n\u2028"]}, str(first)),
            ("put", "watch/raw", "/wA=", str(second)),
            ("delete", "watch/a", None, str(third)),
        ]


def test_event_data_matches_its_openapi_schema(alone: Served) -> None:
    document = json.loads(describe(ROUTES))
    content = document["paths"]["/watch"]["get"]["responses"]["200"]["content"]
    schema = Draft202012Validator(document | content["text/event-stream"]["schema"])
    with watching(alone, "?prefix=described") as watcher:
        receipt = alone("PUT", "/kv/described", b"\xff").json()
        alone("DELETE", "/kv/described")
        events = [json.loads(watcher.block()["data"]) for _ in range(2)]
    assert all(schema.is_valid(data) for data in events)
    common = {"key": "described", "epoch": receipt["epoch"]}
    assert events == [
        common | {"version": receipt["version"], "value": "/w==", "encoding": "base64"},
        common | {"version": receipt["version"] + 1},
    ]


def test_a_batch_has_its_id_at_its_last_event(alone: Served) -> None:
    with watching(alone, "?prefix=batch/") as watcher:
        writes = [{"key": f"batch/{number}", "value": number} for number in range(3)]
        version = alone("POST", "/batch", {"writes": [*writes, {"key": "unwatched", "value": 1}]}).json()["version"]
        events = watcher.events(3)
    assert [(key, version) for _, key, _, version in events] == [
        ("batch/0", None),
        ("batch/1", None),
        ("batch/2", str(version)),
    ]


def test_several_changes_of_a_key_in_one_version_have_one_id() -> None:
    rows = [Row(5, 1, b"a"), Row(5, 1, b"b"), Row(6, 1, b"c")]
    blocks = _encoded(WatchUpdate(6, [("k", row) for row in rows])).split(b"\n\n")[:-1]
    assert [block.partition(b"\n")[0] for block in blocks] == [b"event: put", b"id: 5", b"id: 6"]
    assert [json.loads(block.partition(b"data: ")[2])["value"] for block in blocks] == ["a", "b", "c"]


def test_a_watch_resumes_after_a_version(alone: Served) -> None:
    versions = [put(alone, "again", number) for number in range(4)]
    expected = [("put", "again", number, str(versions[number])) for number in range(4)]
    with watching(alone, f"?prefix=again&since={versions[0] - 1}") as watcher:
        assert watcher.events(4) == expected
    # The header overrides the URL, which a browser resends unchanged.
    with watching(alone, f"?prefix=again&since={versions[0] - 1}", Last_Event_ID=str(versions[1])) as watcher:
        assert watcher.events(2) == expected[2:]


def test_every_node_sends_the_same_changes(cluster: Cluster) -> None:
    begin = put(cluster.leader, "same/0", 0)
    query = f"?prefix=same/&since={begin}"
    with watching(cluster.leader, query) as one, watching(cluster.followers[0], query) as other:
        for number in range(50):
            put(cluster.leader, f"same/{number % 7}", number)
        assert one.events(50) == other.events(50)
    # A follower that does not have this version yet waits for it.
    last = put(cluster.leader, "same/last", 1)
    with watching(cluster.followers[1], f"?prefix=same/&since={last}") as watcher:
        following = put(cluster.leader, "same/last", 2)
        assert watcher.events(1) == [("put", "same/last", 2, str(following))]


def test_a_slow_watcher_reads_the_log(start_leader: StartLeader, tmp_path: Path) -> None:
    leader = start_leader(memory=False, data_dir=tmp_path)
    count = 3 * RECENT_BYTES // 500_000
    with watching(leader) as watcher:
        versions = [put(leader, "large", "x" * 500_000 + str(number)) for number in range(count)]
        assert leader.node.watches._recent_bytes <= RECENT_BYTES
        events = watcher.events(count)
    assert [(value[500_000:], int(version or 0)) for _, _, value, version in events] == [
        (str(number), version) for number, version in enumerate(versions)
    ]


def test_a_watcher_that_does_not_read_ends_when_the_log_is_compacted(start_leader: StartLeader) -> None:
    leader = start_leader(log_retention=5)
    with watching(leader) as watcher:
        for number in range(200):
            put(leader, "large", "x" * 200_000 + str(number))
        wait_until(lambda: leader("GET", "/status").json()["floor"] > 150)
        versions = []
        while (block := watcher.block())["event"] == "put":
            versions.append(int(block["id"]))
        assert versions == [*range(versions[0], versions[0] + len(versions))]
        assert len(versions) < 150
        assert json.loads(block["data"])["type"] == "urn:retinue:compacted"
        assert watcher.block() == {}


def test_a_snapshot_ends_the_watches_of_a_follower(host: Host) -> None:
    cluster = Cluster(host, log_retention=5, write_quorum=1)
    leader, follower = cluster.leader, cluster.followers[0]
    begin = put(leader, "k", 0)
    with watching(follower, f"?since={begin}") as watcher:
        leader("PATCH", "/config", {"cut": ["follower1"]}).checked()
        last = [put(leader, "k", number) for number in range(60)][-1]
        wait_until(lambda: leader("GET", "/status").json()["floor"] > last - 20)
        leader("PATCH", "/config", {"cut": []}).checked()
        while "event" not in (block := watcher.block()):
            assert block, "the stream has ended"
        assert (block["event"], json.loads(block["data"])["status"]) == ("error", 410)
    with watching(follower, f"?since={last}") as watcher:
        put(leader, "k", "after")
        assert watcher.events(1)[0][2] == "after"
    cluster.stop()


def test_an_idle_watch_is_told_again_and_again_that_its_node_is_stale_and_goes_on(host, monkeypatch):
    monkeypatch.setattr("retinue.node.watches.BOOKMARK_S", 3600)
    cluster = Cluster(host, write_quorum=1, idle_timeout_s=3600)
    leader, follower = cluster.leader, cluster.followers[0]
    begin = put(leader, "k", 0)
    wait_until(lambda: not follower.node.cluster.is_stale)
    with watching(follower, f"?since={begin}") as watcher:
        leader("PATCH", "/config", {"cut": ["follower1"]}).checked()
        assert [watcher.block() for _ in range(4)] == [{"id": str(begin)}, {"stale": "true"}] * 2
        leader("PATCH", "/config", {"cut": []}).checked()
        put(leader, "k", "after")
        assert watcher.events(1)[0][2] == "after"
    cluster.stop()


def test_a_change_is_sent_once_it_is_durable(
    host: Host, start_leader: StartLeader, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With write quorum 0 a leader trusts a write before it is on disk. Here an SQLite lock blocks the disk."""
    leader = start_leader(memory=False, data_dir=tmp_path)
    put(leader, "slow", 1)
    host.finish_saving(leader)
    monkeypatch.setattr("retinue.node.driver.commits.SLOW_MS", -1)  # Commits run in a thread, and block no request.
    with (
        closing(sqlite3.connect(tmp_path / "retinue.db", isolation_level=None)) as shell,
        ThreadPoolExecutor() as pool,
        watching(leader) as watcher,
    ):
        shell.execute("BEGIN IMMEDIATE")
        assert leader("PUT", "/kv/slow?timeout_ms=200", {"value": 2}).status == 504
        events = pool.submit(watcher.events, 1)
        time.sleep(0.2)
        assert not events.done()
        shell.execute("ROLLBACK")
        assert events.result()[0][:3] == ("put", "slow", 2)


def test_a_watch_from_a_compacted_version_is_410(start_leader: StartLeader) -> None:
    leader = start_leader(log_retention=5)
    for number in range(30):
        put(leader, "k", number)
    wait_until(lambda: leader("GET", "/status").json()["floor"] > 10)
    response = leader("GET", "/watch?since=3")
    assert (response.status, response.json()["type"]) == (410, "urn:retinue:compacted")
    assert "list the keys again" in response.json()["detail"]
    assert response.json()["floor"] >= 10
    version = leader("GET", "/kv").json()["version"]
    with watching(leader, f"?since={version}"):
        pass


@pytest.mark.parametrize(
    ("query", "headers", "status"),
    [
        ("?since=-1", {}, 400),
        ("?since=x", {}, 400),
        ("?since=1.5", {}, 400),
        ("?since=99999999999999999999", {}, 400),
        ("?since=1&since=2", {}, 400),
        ("?prefix=%ff", {}, 400),
        ("", {"Last-Event-ID": "x"}, 400),
        ("?since=9000000000", {}, 409),
    ],
)
def test_invalid_watch_requests(alone: Served, query: str, headers: dict[str, str], status: int) -> None:
    response = alone("GET", f"/watch{query}", headers=headers)
    assert (response.status, response.headers["content-type"]) == (status, "application/problem+json")


def test_a_follower_times_out_waiting_for_a_version(host: Host) -> None:
    follower = host.start(Settings(role="follower", port=free_ports(1)[0], memory=True, write_timeout_ms=100))
    refused = follower("GET", "/watch?since=7")
    assert (refused.status, "version 7" in refused.json()["detail"]) == (503, True)
    host.stop(follower)


def test_head_and_http_1_0(alone: Served) -> None:
    head = alone("HEAD", "/watch")
    assert (head.status, head.body) == (200, b"")
    assert b"HTTP/1.1 400" in alone.client.send_raw(b"GET /watch HTTP/1.0\r\n\r\n")


def test_watchers_are_counted_and_limited(start_leader: StartLeader, monkeypatch: pytest.MonkeyPatch) -> None:
    # Nothing is sent that would reveal a closed connection.
    monkeypatch.setattr("retinue.node.watches.BOOKMARK_S", 3600)
    leader = start_leader(max_connections=5)
    with watching(leader), watching(leader):
        assert b"retinue_watchers 2.0" in leader("GET", "/metrics").body
        refused = leader("GET", "/watch")
        assert (refused.status, "max_connections" in refused.json()["detail"]) == (503, True)
    wait_until(lambda: leader("GET", "/status").json()["watchers"] == 0)
    with watching(leader) as watcher:
        put(leader, "k", 2)
        assert watcher.events(1)[0][:3] == ("put", "k", 2)


def test_timeouts_do_not_end_a_watch(fast_forward: FastForwardHost) -> None:
    leader = lone_leader(fast_forward, idle_timeout_s=300, header_timeout_s=300)
    with watching(leader, "?prefix=quiet") as watcher:
        last = put(leader, "other", 1)
        leader.client.close()
        for _ in range(3):
            fast_forward.pass_time(301)
            while (bookmark := watcher.block()) != {"id": str(last)}:
                assert bookmark.keys() == {"id"}
                fast_forward.pass_time(BOOKMARK_S)
        put(leader, "quiet", 1)
        assert watcher.events(1)[0][:3] == ("put", "quiet", 1)


def test_a_node_that_stops_ends_its_watches_at_once(
    host: Host, start_leader: StartLeader, monkeypatch: pytest.MonkeyPatch
) -> None:
    # No timer wakes the watcher.
    monkeypatch.setattr("retinue.node.watches.BOOKMARK_S", 3600)
    leader = start_leader(idle_timeout_s=3600)
    with watching(leader) as watcher:
        host._loop.call_soon_threadsafe(leader.node.watches.stop)
        assert watcher.block() == {}
        refused = leader("GET", "/watch")
        assert (refused.status, "is stopping" in refused.json()["detail"]) == (503, True)


def test_quarantine_ends_a_watch_with_an_error(start_leader: StartLeader) -> None:
    leader = start_leader()
    with watching(leader) as watcher:
        leader.node.replica.quarantined = True
        put(leader, "k", 1)
        block = watcher.block()
        assert (block["event"], json.loads(block["data"])["status"]) == ("error", 503)
        assert watcher.block() == {}


def test_a_revoked_token_ends_its_watches(fast_forward: FastForwardHost, tmp_path: Path) -> None:
    token_file, peer_secret = tmp_path / "tokens", tmp_path / "peers"
    peer_secret.write_text(PEER_SECRET)
    peer_secret.chmod(0o600)
    token, operator = tokens.create(token_file, "read"), tokens.operator_token(PEER_SECRET.encode())
    leader = lone_leader(fast_forward, token_file=token_file, peer_secret_file=peer_secret)
    assert leader("GET", "/watch").status == 401
    with watching(leader, Authorization=f"Bearer {token}") as watcher:
        token_file.write_text("")
        fast_forward.speed_up(50)
        wait_until(lambda: leader("GET", "/kv", headers={"Authorization": f"Bearer {token}"}).status == 401)
        assert leader("PUT", "/kv/a", {"value": 1}, {"Authorization": f"Bearer {operator}"}).status == 200
        block = next(block for block in iter(watcher.block, None) if block.keys() != {"id"})
        assert json.loads(block["data"]).get("status") == 401, "the watch gets no write after the revocation"
        assert watcher.block() == {}


def test_an_early_disconnect_leaks_no_watcher(start_leader: StartLeader) -> None:
    leader = start_leader()
    for _ in range(20):
        with socket.create_connection(("127.0.0.1", leader.client.port)) as raw:
            raw.sendall(b"GET /watch HTTP/1.1\r\nHost: localhost\r\n\r\n")
    wait_until(lambda: leader("GET", "/status").json()["watchers"] == 0)
