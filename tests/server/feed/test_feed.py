"""`GET /events`: the leader publishes ticks and traced writes, and followers refer to the leader."""

import json
import re
import socket
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import msgspec
import pytest
import redis
from jsonschema import Draft202012Validator

from retinue import tokens
from retinue.server.feed.canvas import PAINTED
from retinue.server.feed.events import HelloEvent, LiveEvent, NoteEvent, TickEvent, WriteEvent
from retinue.server.feed.feed import UNREAD_LIMIT_BYTES, VIEWERS
from retinue.server.feed.traces import MINE_PER_TICK
from retinue.server.http.openapi import describe
from retinue.server.http.routes import ROUTES
from tests.serving import PEER_SECRET, WAIT_S, Cluster, EventReader, Host, Secured, Served, StartLeader, event_stream
from tests.waiting import wait_until

decode: Callable[[str], LiveEvent] = msgspec.json.Decoder(LiveEvent).decode


class Viewer:
    """A client of the event stream."""

    def __init__(self, reader: EventReader) -> None:
        self.block = reader.block

    def next[Event: (HelloEvent, TickEvent, WriteEvent, NoteEvent)](
        self, kind: type[Event], when: Callable[[Event], bool] = lambda _: True
    ) -> Event:
        """Return the next event of this kind that satisfies `when`, skipping others."""
        while True:
            block = self.block()
            assert block, "the stream has ended"
            event = decode(block["data"])
            if isinstance(event, kind) and when(event):
                return event

    def last(self) -> dict[str, Any]:
        """The error at the end of the stream."""
        deadline_s = time.monotonic() + WAIT_S
        while (block := self.block())["event"] != "error":
            assert time.monotonic() < deadline_s, "the stream goes on"
        assert self.block() == {}
        error: dict[str, Any] = json.loads(block["data"])
        return error


@contextmanager
def viewing(served: Served, **headers: str) -> Iterator[Viewer]:
    """Open the event stream of a node."""
    with event_stream(served, "/events", headers) as reader:
        yield Viewer(reader)


def paint(served: Served, key: str, value: object, query: str = "?trace=1") -> dict[str, Any]:
    """Write a value and return the receipt."""
    receipt: dict[str, Any] = served("PUT", f"/kv/{key}{query}", {"value": value}).json()
    return receipt


def delays(served: Served, **changes: object) -> None:
    assert served("PATCH", "/config", changes).status == 200


@pytest.fixture
def slow(own_cluster: Cluster) -> Cluster:
    """A cluster with a simulated network."""
    delays(own_cluster.leader, min_delay_ms=20, max_delay_ms=60)
    return own_cluster


def test_a_write_is_traced_from_the_leader_to_all_followers(slow: Cluster) -> None:
    with viewing(slow.leader) as viewer:
        hello = viewer.next(HelloEvent)
        assert [member.name for member in hello.members] == ["leader", "follower1", "follower2"]
        assert (hello.url, set(hello.can)) == (f"http://127.0.0.1:{slow.leader.client.port}", {"write", "config"})
        receipt = paint(slow.leader, "canvas/3,1", 2)
        sent, completed = (viewer.next(WriteEvent, lambda event: event.mine) for _ in range(2))
    assert (sent.v, sent.key, sent.cell, sent.value, sent.k) == (receipt["version"], "canvas/3,1", 19, 2, 2)
    assert sent.drawn == pytest.approx(receipt["delays_ms"], abs=0.01)
    assert (sent.outcome, sent.acked, sent.took) == ("pending", {}, None)
    assert (completed.outcome, completed.t) == ("committed", sent.t)
    assert completed.acked.keys() == {"follower1", "follower2"}
    for name, ms in completed.acked.items():
        assert sent.drawn[name] <= ms <= (completed.took or 0)


def test_a_write_is_published_again_when_the_last_follower_has_it(slow: Cluster) -> None:
    delays(slow.leader, links={"follower2": {"min_ms": 250, "max_ms": 250}}, write_quorum=1)
    with viewing(slow.leader) as viewer:
        with slow.holding_back(slow.followers[1]):
            paint(slow.leader, "canvas/0,0", 1)
            events = [viewer.next(WriteEvent, lambda event: event.mine) for _ in range(2)]
        events.append(viewer.next(WriteEvent, lambda event: event.mine))
    assert [event.outcome for event in events] == ["pending", "committed", "committed"]
    assert [len(event.acked) for event in events] == [0, 1, 2]
    assert (list(events[1].acked), events[1].took) == (["follower1"], events[2].took)
    assert events[2].acked["follower2"] >= 250


@pytest.mark.parametrize("quorum", [0, 1])
def test_a_traced_write_is_an_entry_of_its_own(own_cluster: Cluster, quorum: int) -> None:
    """Without a simulated network puts are batched, and with write quorum 0 the result is immediate."""
    delays(own_cluster.leader, write_quorum=quorum)
    with viewing(own_cluster.leader) as viewer:
        viewer.next(TickEvent)
        for number in range(12):
            version = paint(own_cluster.leader, f"plain/{number}", number)["version"]
            event = viewer.next(WriteEvent, lambda event: event.mine and event.outcome == "committed")
            while event.v < version:
                event = viewer.next(WriteEvent)
            assert (event.v, event.key, event.k) == (version, f"plain/{number}", quorum)


def test_an_accepted_write_is_not_published_as_committed(slow: Cluster) -> None:
    with viewing(slow.leader) as viewer:
        assert slow.leader("PUT", "/kv/k?w=0&trace=1", {"value": 1}).json()["outcome"] == "accepted"
        event = viewer.next(WriteEvent, lambda event: event.outcome != "pending")
        assert (event.outcome, event.acked) == ("accepted", {})
        event = viewer.next(WriteEvent, lambda event: len(event.acked) == 2)
        assert event.outcome == "accepted"
        assert viewer.next(TickEvent).tally.acknowledged == 0


def test_writes_over_the_redis_protocol_are_traced(alone: Served) -> None:
    with viewing(alone) as viewer, socket.create_connection(("127.0.0.1", alone.resp.port)) as redis:
        viewer.next(TickEvent)
        redis.sendall(b"SET traced 1\r\n")
        assert redis.recv(100) == b"+OK\r\n"
        event = viewer.next(WriteEvent, lambda event: event.key == "traced" and event.outcome == "committed")
        assert not event.mine


def test_a_tick_shows_the_data_and_who_has_it(slow: Cluster) -> None:
    leader = slow.leader
    with viewing(leader) as viewer:
        for place, value in enumerate([3, 1, 2]):
            paint(leader, f"canvas/{place},0", value, "")
        tick = viewer.next(TickEvent, lambda tick: tick.tally.acknowledged == 3 and not int(tick.pending, 16))
        assert tick.keys == "312" + "0" * 125
        assert [node.state for node in tick.nodes] == ["up"] * 3
        assert [node.counts for node in tick.nodes] == [False, True, True]
        assert tick.config.max_delay_ms == 60
        delays(leader, write_quorum=1)
        assert viewer.next(NoteEvent).text == "quorum 1"
        delays(leader, cut=["follower2"])
        assert viewer.next(NoteEvent).text == "follower2 unreachable"
        paint(leader, "canvas/1,0", 0, "")
        tick = viewer.next(TickEvent, lambda tick: tick.keys.startswith("302"))
        assert tick.holds["follower2"] == "b" + "f" * 31
        assert [node.state for node in tick.nodes] == ["up", "up", "unreachable"]


def test_without_a_canvas_the_keys_written_last_are_shown(own_cluster: Cluster) -> None:
    leader = own_cluster.leader
    for number in range(130):
        paint(leader, f"before/{number}", 3, "")
    with viewing(leader) as viewer:
        assert viewer.next(TickEvent).keys == "3" * 128
        paint(leader, "after", 1)
        event = viewer.next(WriteEvent, lambda event: event.key == "after")
        tick = viewer.next(TickEvent, lambda tick: "1" in tick.keys)
        assert tick.keys.count("3") == 127
        paint(leader, "after", 2)
        event = viewer.next(WriteEvent, lambda event: event.mine and event.value == 2)
        assert event.cell == tick.keys.index("1")


def test_every_key_fills_a_cell_also_beside_the_picture(start_leader: StartLeader) -> None:
    leader = start_leader()

    def write(values: dict[str, object]) -> None:
        leader("POST", "/batch", {"writes": [{"key": key, "value": each} for key, each in values.items()]}).checked()

    write({"color": "blue", "zero": 0} | {f"k{number}": f"text {number}" for number in range(8)})
    with viewing(leader) as viewer:
        assert viewer.next(TickEvent).keys.count("0") == 118
        write({"canvas/0,0": 3, "canvas/1,0": 0})
        assert viewer.next(TickEvent, lambda tick: tick.keys.count("0") == 117).keys.startswith("30")
    for key in PAINTED:
        write({key: 0})
    with viewing(leader) as viewer:
        keys = viewer.next(TickEvent).keys
        assert (keys[:118], keys[118:].count("0")) == ("0" * 118, 0)


@pytest.mark.parametrize("job_count", [16, 300])
def test_deleted_keys_give_their_cells_back(start_leader: StartLeader, job_count: int) -> None:
    """Short-lived keys, such as those of jobs, leave no holes in the picture, and hide no key that still exists."""
    leader = start_leader()
    for key in PAINTED:
        paint(leader, key, 3, "")
    paint(leader, "kept", 1, "")
    jobs = [f"job/{number}" for number in range(job_count)]

    def shows(viewer: Viewer, others: str) -> None:
        expected = sorted(others.ljust(128, "3"))
        wait_until(lambda: sorted(viewer.next(TickEvent).keys) == expected, f"the picture is shown with {others!r}")

    with viewing(leader) as viewer:
        for key in jobs:
            paint(leader, key, 2, "")
        shows(viewer, "2" * 16)
        for key in jobs:
            leader("DELETE", f"/kv/{key}").checked()
        shows(viewer, "1")
        leader("DELETE", "/kv/kept").checked()
        shows(viewer, "")
    with viewing(leader) as viewer:
        shows(viewer, "")


def test_a_new_key_is_shown_although_its_batch_deletes_many(start_leader: StartLeader) -> None:
    leader = start_leader()
    old = [f"old/{number}" for number in range(1000)]
    with redis.Redis(port=leader.resp.port) as client, viewing(leader) as viewer:
        client.mset(dict.fromkeys(old, 3))
        viewer.next(TickEvent, lambda tick: tick.keys == "3" * 128)
        client.pipeline().set("new", 1).delete(*old[:300]).execute()
        wait_until(lambda: "1" in viewer.next(TickEvent).keys, "the new key is shown")


def test_latencies_are_ignored_in_the_warm_up_after_a_config_change(slow: Cluster) -> None:
    leader = slow.leader
    with viewing(leader) as viewer:
        first = viewer.next(TickEvent)
        receipt = paint(leader, "k", 1, "")
        tick = viewer.next(TickEvent, lambda tick: tick.took.count == 1)
        assert tick.since == first.since
        assert 20 <= tick.took.ms[0] <= receipt["total_time_ms"] + 0.01  # Both are rounded.
        delays(leader, max_delay_ms=200, write_quorum=1)
        assert viewer.next(NoteEvent).text in ("quorum 1", "delay 20 to 200 ms")
        tick = viewer.next(TickEvent, lambda tick: tick.config.max_delay_ms == 200)
        assert tick.since >= tick.t + 190
        paint(leader, "k", 2, "")
        while tick.t < tick.since:
            assert tick.took.count == 0
            tick = viewer.next(TickEvent)


def test_write_outcomes_are_counted(own_cluster: Cluster) -> None:
    leader = own_cluster.leader
    with viewing(leader) as viewer:
        with own_cluster.holding_back():
            assert leader("PUT", "/kv/k?timeout_ms=50", {"value": 1}).status == 504
            tick = viewer.next(TickEvent, lambda tick: tick.tally.unknown == 1)
        assert tick.tally.unknown_saved == 0
        viewer.next(TickEvent, lambda tick: tick.tally.unknown_saved == 1)
        assert leader("PUT", "/kv/k", {"value": 1}, {"If-None-Match": "*"}).status == 412
        own_cluster.host.stop(own_cluster.followers[0])
        wait_until(lambda: leader("PUT", "/kv/k?timeout_ms=50", {"value": 1}).status == 503)
        tick = viewer.next(TickEvent, lambda tick: tick.tally.refused == 1)
        assert tick.tally.acknowledged == 0


def test_only_the_leader_publishes_events(own_cluster: Cluster) -> None:
    follower = own_cluster.followers[0]
    refused = follower("GET", "/events")
    assert (refused.status, refused.json()["type"]) == (403, "urn:retinue:not-leader")
    assert refused.json()["leader"] == f"http://127.0.0.1:{own_cluster.leader.client.port}"
    with viewing(own_cluster.leader) as viewer:
        viewer.next(TickEvent)
        assert follower("POST", "/promote", {}).status == 200
        assert viewer.last()["type"] == "urn:retinue:not-leader"
    assert own_cluster.leader.node.driver.observer is None
    with viewing(follower) as viewer:
        assert viewer.next(TickEvent).leader == follower.node.name


def test_every_event_matches_its_openapi_schema(alone: Served) -> None:
    document = json.loads(describe(ROUTES))
    content = document["paths"]["/events"]["get"]["responses"]["200"]["content"]
    schema = Draft202012Validator(document | content["text/event-stream"]["schema"])
    with viewing(alone) as viewer:
        paint(alone, "described", 1)
        kinds: set[str] = set()
        while kinds != {"hello", "tick", "write"}:
            block = viewer.block()
            assert schema.is_valid(json.loads(block["data"]))
            kinds.add(block["event"])
    assert not schema.is_valid({"event": "tick"})


def test_a_viewer_that_does_not_read_is_dropped(start_leader: StartLeader) -> None:
    leader = start_leader()
    with socket.socket() as stalled, viewing(leader) as viewer:
        stalled.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1024)
        stalled.connect(("127.0.0.1", leader.client.port))
        stalled.sendall(b"GET /events HTTP/1.1\r\nHost: localhost\r\n\r\n")
        wait_until(lambda: len(leader.http.app.feed._viewers) == 2)
        sent_bytes = 0
        while len(leader.http.app.feed._viewers) == 2 and sent_bytes < 20 * UNREAD_LIMIT_BYTES:
            for _ in range(MINE_PER_TICK):
                paint(leader, "x" * 1000, 1)
                sent_bytes += 1000
            viewer.next(TickEvent)
        assert len(leader.http.app.feed._viewers) == 1
        viewer.next(TickEvent)


def test_viewers_are_limited(start_leader: StartLeader) -> None:
    leader = start_leader()
    with ExitStack() as stack:
        for _ in range(VIEWERS):
            stack.enter_context(viewing(leader)).next(TickEvent)
        assert leader("GET", "/events").status == 503
    wait_until(lambda: leader.node.driver.observer is None)
    with viewing(leader) as viewer:
        viewer.next(TickEvent)


def test_viewers_with_a_read_token_cannot_lock_an_admin_out(secured: Secured) -> None:
    with ExitStack() as stack:
        for _ in range(VIEWERS):
            stack.enter_context(viewing(secured.served, Authorization=f"Bearer {secured.tokens['read']}"))
        assert secured("read", "GET", "/events").status == 503
        with viewing(secured.served, Authorization=f"Bearer {secured.tokens['admin']}") as admin:
            admin.next(TickEvent)
    wait_until(lambda: secured.served.node.driver.observer is None)


def test_a_cross_site_page_cannot_occupy_a_viewer_slot(alone: Served) -> None:
    """Any page can send this with `fetch` and `no-cors`, and keep the response open without reading it."""
    assert alone("HEAD", "/events", headers={"Sec-Fetch-Site": "cross-site"}).status == 403


def test_a_node_that_stops_ends_its_events(host: Host, start_leader: StartLeader) -> None:
    leader = start_leader()
    with viewing(leader) as viewer:
        host._loop.call_soon_threadsafe(leader.http.app.feed.stop)
        while viewer.block():
            pass
        assert leader("GET", "/events").status == 503


def test_hello_lists_the_permissions_of_the_client(secured: Secured, start_leader: StartLeader, tmp_path: Path) -> None:
    assert secured(None, "GET", "/events").status == 401
    for role, can in {"read": [], "write": ["write"], "admin": ["write", "config"]}.items():
        with viewing(secured.served, Authorization=f"Bearer {secured.tokens[role]}") as viewer:
            assert viewer.next(HelloEvent).can == can
    token_file, peer_secret = tmp_path / "tokens", tmp_path / "peers"
    peer_secret.write_text(PEER_SECRET)
    peer_secret.chmod(0o600)
    token = tokens.create(token_file, "read")
    leader = start_leader(token_file=token_file, peer_secret_file=peer_secret)
    with viewing(leader, Authorization=f"Bearer {token}") as viewer:
        token_file.write_text("")
        assert viewer.last()["status"] == 401


def test_browsers_get_the_page_and_other_clients_the_index(secured: Secured) -> None:
    browser = {"Accept": "text/html,application/xhtml+xml,application/xml;q=0.9,*/*;q=0.8"}
    page = secured.served("GET", "/", headers=browser)
    assert (page.status, page.headers["content-type"]) == (200, "text/html; charset=utf-8")
    assert "default-src 'none'" in (page.headers["content-security-policy"] or "")
    assert page.headers["x-content-type-options"] == "nosniff"
    files = re.findall(r'(?:href|src)="([^":]+\.[a-z]+)"', page.body.decode())
    assert len(files) >= 2
    for name in files:
        kind = secured.served("GET", f"/{name}").headers["content-type"]
        assert kind is not None
        assert "javascript" in kind if name.endswith(".js") else "css" in kind
    for accept in ({}, {"Accept": "*/*"}, {"Accept": "application/json, text/html;q=0.5"}):
        assert secured.served("GET", "/", headers=accept).json()["links"]["events"] == "/events"
    assert secured.served("GET", "/live.py").status == 404
