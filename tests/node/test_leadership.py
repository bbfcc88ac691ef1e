"""Health and refusals of real nodes: after a quorum change, beside another cluster, and with lagging followers."""

import pytest
import redis

from tests.serving import NAMED_FOLLOWERS, Nodes, Reply, wait_until

LEADER, FIRST, SECOND = range(3)


def put(nodes: Nodes, query: str = "") -> Reply:
    return nodes[LEADER]("PUT", f"/kv/color{query}", {"value": "blue"})


def replica_ports(nodes: Nodes, number: int) -> set[int]:
    with redis.Redis(port=nodes[number].resp.port) as client:
        return {each["port"] for each in client.sentinel_slaves("mymaster")}


def bootstrap(nodes: Nodes, follower: int) -> None:
    """Bootstrap with the leader and one follower; the promotion skips the wait for the third node."""
    nodes.start(follower, LEADER)
    assert nodes[LEADER]("POST", "/promote", {}).status == 200


@pytest.fixture
def nodes(nodes: Nodes) -> Nodes:
    nodes.settings |= {"write_quorum": 1, "sources": {"write_quorum": "write_quorum"}}
    nodes.own |= NAMED_FOLLOWERS
    return nodes


@pytest.fixture
def healthy(nodes: Nodes) -> Nodes:
    """All three run and have one write."""
    nodes.start(SECOND, FIRST, LEADER)
    wait_until(lambda: put(nodes, "?w=all").status == 200)
    wait_until(lambda: all(len(replica_ports(nodes, number)) == 2 for number in range(3)))
    return nodes


def test_no_write_is_acknowledged_at_the_quorum_from_before_a_restart(healthy: Nodes) -> None:
    healthy.stop(FIRST, SECOND, LEADER)
    healthy.start(FIRST, LEADER, write_quorum=2)
    wait_until(lambda: healthy.status(LEADER)["serving"])
    refusal = put(healthy)
    assert (refusal.status, refusal.json()["outcome"], refusal.json()["required_quorum"]) == (503, "not_written", 2)
    for path in ("/health", "/leader"):
        assert "write_quorum=2, and 1 is still in force" in healthy[LEADER]("GET", path).json()["detail"]
    healthy.start(SECOND, write_quorum=2)
    wait_until(lambda: healthy[LEADER]("GET", "/health").status == 200)
    assert put(healthy).json()["acks"] == 2


def test_a_second_cluster_stops_and_both_sides_report_it(nodes: Nodes, caplog: pytest.LogCaptureFixture) -> None:
    bootstrap(nodes, FIRST)
    assert put(nodes).status == 200
    nodes.stop(FIRST)
    nodes.wipe(LEADER)
    bootstrap(nodes, SECOND)
    nodes.start(FIRST)
    for number in (LEADER, FIRST):
        wait_until(lambda number=number: nodes[number]("GET", "/health").status == 503)
        conflict = nodes.status(number)["cluster_conflict"]
        assert all(nodes.status(side)["cluster_id"] in conflict for side in (LEADER, FIRST))
        wait_until(lambda conflict=conflict: conflict in caplog.messages)
    assert nodes[LEADER]("GET", "/kv/color?read=strong").status == 503
    assert put(nodes).json()["outcome"] == "not_written"

    nodes.wipe(LEADER, SECOND)
    nodes.start(LEADER, SECOND)
    assert nodes[FIRST]("POST", "/promote?timeout_ms=1000", {"accept_loss": True}).status == 200
    wait_until(lambda: nodes[LEADER]("GET", "/kv/color").status == 200)
    wait_until(lambda: not any(nodes.status(number)["cluster_conflict"] for number in range(3)))


def test_a_known_member_with_a_foreign_directory_is_reported_and_stops_nothing(nodes: Nodes) -> None:
    bootstrap(nodes, SECOND)
    wait_until(lambda: nodes.status(SECOND)["cluster_id"])
    nodes.stop(SECOND)
    nodes.wipe(LEADER)
    foreign = nodes.directory(SECOND).rename(nodes.folder / "foreign")
    nodes.start(SECOND, FIRST, LEADER)
    wait_until(lambda: put(nodes, "?w=all").status == 200)
    nodes.wipe(SECOND)
    foreign.rename(nodes.directory(SECOND))
    nodes.start(SECOND)
    wait_until(lambda: nodes.status(LEADER)["cluster_conflict"])
    assert (put(nodes).status, nodes[LEADER]("GET", "/health").status) == (200, 200)


def test_an_empty_follower_is_not_offered_for_reads_until_it_has_caught_up(healthy: Nodes) -> None:
    healthy.wipe(SECOND)
    slow = {"links": {"follower2": {"min_ms": 60_000, "max_ms": 60_000}}}
    assert healthy[LEADER]("PATCH", "/config", slow).status == 200
    assert put(healthy).status == 200
    healthy.start(SECOND)
    assert healthy[SECOND]("GET", "/readyz").status == 503
    wait_until(lambda: healthy.status(SECOND)["commit"] > healthy.status(SECOND)["trusted"])
    assert [healthy[SECOND]("GET", path).status for path in ("/health", "/readyz", "/replica")] == [200, 503, 503]
    wait_until(lambda: all(replica_ports(healthy, number) == {healthy[FIRST].resp.port} for number in range(3)))

    assert healthy[LEADER]("PATCH", "/config", {"links": None}).status == 200
    assert healthy[FIRST]("PATCH", "/config", {"links": None}).status == 200
    assert healthy[FIRST]("POST", "/promote", {}).status == 200  # The next leader has drawn no delays.
    wait_until(lambda: healthy[SECOND]("GET", "/replica").status == 200)
    wait_until(lambda: healthy[SECOND].resp.port in replica_ports(healthy, FIRST))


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
        assert replica_ports(healthy, LEADER) == {healthy[FIRST].resp.port}
        assert healthy[SECOND]("PATCH", "/config", {"loss": 0}).status == 200
        assert next_event() == (b"-sdown", event)


def test_sentinel_announces_a_new_replica(nodes: Nodes) -> None:
    bootstrap(nodes, FIRST)
    with redis.Redis(port=nodes[LEADER].resp.port) as client, client.pubsub() as events:
        events.subscribe("+slave")
        assert events.get_message(timeout=20)["type"] == "subscribe"
        nodes.start(SECOND)
        announced = f"slave 127.0.0.1:{nodes[SECOND].resp.port} ".encode()
        while not events.get_message(timeout=20)["data"].startswith(announced):
            pass
    assert nodes[SECOND].resp.port in replica_ports(nodes, LEADER)
