"""Health and refusals of real nodes: after a quorum change, beside another cluster, and with lagging followers."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import redis

from retinue.cluster.ports import free_ports
from retinue.settings import Settings
from tests.serving import Host, Served, wait_until

LEADER, FIRST, SECOND = range(3)


class Nodes:
    """Three members with data directories, each started and stopped by its number."""

    def __init__(self, directory: Path) -> None:
        self.host = Host()
        self.directory = directory
        self.ports = free_ports(3)
        self.running: dict[int, Served] = {}

    def __getitem__(self, number: int) -> Served:
        return self.running[number]

    def start(self, *numbers: int, **changes: Any) -> None:
        urls = tuple(f"http://127.0.0.1:{port}" for port in self.ports[1:])
        for number in numbers:
            role = {"role": "follower", "follower_id": str(number)} if number else {"followers": urls}
            given = {"write_quorum": 1, "synchronous": "OFF"} | role | changes
            place = {"port": self.ports[number], "data_dir": self.directory / str(number)}
            self.running[number] = self.host.start(Settings(**given, **place, sources={name: name for name in given}))

    def stop(self, *numbers: int) -> None:
        for number in numbers:
            self.host.stop(self.running.pop(number))

    def wipe(self, *numbers: int) -> None:
        self.stop(*numbers)
        for number in numbers:
            shutil.rmtree(self.directory / str(number))

    def put(self, query: str = "", at: int = LEADER) -> Any:
        return self[at]("PUT", f"/kv/color{query}", {"value": "blue"})

    def status(self, number: int) -> dict[str, Any]:
        return self[number]("GET", "/status").json()

    def replica_ports(self, number: int) -> set[int]:
        with redis.Redis(port=self[number].resp.port) as client:
            return {each["port"] for each in client.sentinel_slaves("mymaster")}

    def bootstrap(self, follower: int) -> None:
        """Bootstrap with the leader and one follower; the promotion skips the wait for the third node."""
        self.start(follower, LEADER)
        assert self[LEADER]("POST", "/promote", {}).status == 200


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[Nodes]:
    made = Nodes(tmp_path)
    yield made
    made.host.close()


@pytest.fixture
def healthy(nodes: Nodes) -> Nodes:
    """All three run and have one write."""
    nodes.start(SECOND, FIRST, LEADER)
    wait_until(lambda: nodes.put("?w=all").status == 200)
    wait_until(lambda: all(len(nodes.replica_ports(number)) == 2 for number in range(3)))
    return nodes


def test_no_write_is_acknowledged_at_the_quorum_from_before_a_restart(healthy: Nodes) -> None:
    healthy.stop(FIRST, SECOND, LEADER)
    healthy.start(FIRST, LEADER, write_quorum=2)
    wait_until(lambda: healthy.status(LEADER)["serving"])
    refusal = healthy.put()
    assert (refusal.status, refusal.json()["outcome"], refusal.json()["required_quorum"]) == (503, "not_written", 2)
    for path in ("/health", "/leader"):
        assert "write_quorum=2, and 1 is still in force" in healthy[LEADER]("GET", path).json()["detail"]
    healthy.start(SECOND, write_quorum=2)
    wait_until(lambda: healthy[LEADER]("GET", "/health").status == 200)
    assert healthy.put().json()["acks"] == 2


def test_a_second_cluster_stops_and_both_sides_report_it(nodes: Nodes, caplog: pytest.LogCaptureFixture) -> None:
    nodes.bootstrap(FIRST)
    assert nodes.put().status == 200
    nodes.stop(FIRST)
    nodes.wipe(LEADER)
    nodes.bootstrap(SECOND)
    nodes.start(FIRST)
    for number in (LEADER, FIRST):
        wait_until(lambda number=number: nodes[number]("GET", "/health").status == 503)
        conflict = nodes.status(number)["cluster_conflict"]
        assert all(nodes.status(side)["cluster_id"] in conflict for side in (LEADER, FIRST))
        wait_until(lambda conflict=conflict: conflict in caplog.messages)
    assert nodes[LEADER]("GET", "/kv/color?read=strong").status == 503
    assert nodes.put().json()["outcome"] == "not_written"

    nodes.wipe(LEADER, SECOND)
    nodes.start(LEADER, SECOND)
    assert nodes[FIRST]("POST", "/promote?timeout_ms=1000", {"accept_loss": True}).status == 200
    wait_until(lambda: nodes[LEADER]("GET", "/kv/color").status == 200)
    wait_until(lambda: not any(nodes.status(number)["cluster_conflict"] for number in range(3)))


def test_a_known_member_with_a_foreign_directory_is_reported_and_stops_nothing(nodes: Nodes) -> None:
    nodes.bootstrap(SECOND)
    wait_until(lambda: nodes.status(SECOND)["cluster_id"])
    nodes.stop(SECOND)
    nodes.wipe(LEADER)
    foreign = (nodes.directory / str(SECOND)).rename(nodes.directory / "foreign")
    nodes.start(SECOND, FIRST, LEADER)
    wait_until(lambda: nodes.put("?w=all").status == 200)
    nodes.wipe(SECOND)
    foreign.rename(nodes.directory / str(SECOND))
    nodes.start(SECOND)
    wait_until(lambda: nodes.status(LEADER)["cluster_conflict"])
    assert (nodes.put().status, nodes[LEADER]("GET", "/health").status) == (200, 200)


def test_an_empty_follower_is_not_offered_for_reads_until_it_has_caught_up(healthy: Nodes) -> None:
    healthy.wipe(SECOND)
    slow = {"links": {"follower2": {"min_ms": 60_000, "max_ms": 60_000}}}
    assert healthy[LEADER]("PATCH", "/config", slow).status == 200
    assert healthy.put().status == 200
    healthy.start(SECOND)
    assert healthy[SECOND]("GET", "/readyz").status == 503
    wait_until(lambda: healthy.status(SECOND)["commit"] > healthy.status(SECOND)["trusted"])
    assert [healthy[SECOND]("GET", path).status for path in ("/health", "/readyz", "/replica")] == [200, 503, 503]
    wait_until(lambda: all(healthy.replica_ports(number) == {healthy[FIRST].resp.port} for number in range(3)))

    assert healthy[LEADER]("PATCH", "/config", {"links": None}).status == 200
    assert healthy[FIRST]("PATCH", "/config", {"links": None}).status == 200
    assert healthy[FIRST]("POST", "/promote", {}).status == 200  # The next leader has drawn no delays.
    wait_until(lambda: healthy[SECOND]("GET", "/replica").status == 200)
    wait_until(lambda: healthy[SECOND].resp.port in healthy.replica_ports(FIRST))


def test_a_silent_follower_is_unreachable_before_its_link_times_out_and_sentinel_announces_it(healthy: Nodes) -> None:
    port, leader_port = healthy[SECOND].resp.port, healthy[LEADER].resp.port
    event = f"slave 127.0.0.1:{port} 127.0.0.1 {port} @ mymaster 127.0.0.1 {leader_port}".encode()
    with redis.Redis(port=healthy[FIRST].resp.port) as client, client.pubsub() as events:
        events.psubscribe("?sdown")
        assert events.get_message(timeout=20)["type"] == "psubscribe"

        def next_event() -> tuple[bytes, bytes]:
            message = events.get_message(timeout=20)
            return message["channel"], message["data"]

        # All messages are lost, but pings pass: the link stays up.
        assert healthy[SECOND]("PATCH", "/config", {"loss": 1}).status == 200
        assert next_event() == (b"+sdown", event)
        shown = healthy.status(LEADER)["followers"][1]
        assert (shown["state"], shown["link"]["connected"]) == ("unreachable", True)
        assert healthy.replica_ports(LEADER) == {healthy[FIRST].resp.port}
        assert healthy[SECOND]("PATCH", "/config", {"loss": 0}).status == 200
        assert next_event() == (b"-sdown", event)


def test_sentinel_announces_a_new_replica(nodes: Nodes) -> None:
    nodes.bootstrap(FIRST)
    with redis.Redis(port=nodes[LEADER].resp.port) as client, client.pubsub() as events:
        events.subscribe("+slave")
        assert events.get_message(timeout=20)["type"] == "subscribe"
        nodes.start(SECOND)
        announced = f"slave 127.0.0.1:{nodes[SECOND].resp.port} ".encode()
        while not events.get_message(timeout=20)["data"].startswith(announced):
            pass
    assert nodes[SECOND].resp.port in nodes.replica_ports(LEADER)
