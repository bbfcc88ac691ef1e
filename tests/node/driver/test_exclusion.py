"""Real nodes that are not the member that they take themselves for: they stop serving, or heal themselves."""

import shutil

import pytest
import redis
from msgspec import structs

from retinue.cli import main
from retinue.core.events import LinkUp, SaveState
from retinue.core.origin import successor_id
from retinue.node.storage.store import Store
from tests.node.links.linking import LinkedNode, listening
from tests.waiting import until, wait_until


def wait_for(nodes, name, value):
    wait_until(lambda: nodes[name]("GET", "/kv/color").json().get("value") == value and nodes.status(name)["voter"])


def assert_shut_out(nodes, name, verdict):
    served = nodes[name]
    wait_until(lambda: nodes.status(name)["shut_out"] == verdict and nodes.status(name)["role"] == "follower")
    reads = ("/health", "/readyz", "/leader", "/kv/color", "/kv", "/all", "/watch", "/writes/1")
    replies = [served("GET", path) for path in reads]
    replies += [served("PUT", "/kv/color", {"value": "lost"}), served("POST", "/promote", {"accept_loss": True})]
    assert {reply.status for reply in replies} == {503}
    assert replies[-1].json()["detail"] == nodes.status(name)["why_not_serving"]
    with redis.Redis(port=served.resp.port) as client:
        for command in ("GET color", "MGET color", "KEYS *", "SCAN 0", "DBSIZE", "SET color lost"):
            with pytest.raises(redis.ResponseError, match="It serves no data"):
                client.execute_command(*command.split())
        assert client.sentinel_slaves("mymaster") == []


async def refusal_of_link(node):
    """Why a node refuses the link of another member of its cluster; empty if it accepts the link."""
    members = node.driver.members
    other = next(member.name for member in members if member.name != node.replica.name)
    async with listening(LinkedNode(other, cluster_id=node.replica.cluster_id, secret=b"")) as (caller,):
        caller.peers.set_members(members)
        caller.peers.open_links()
        await until(lambda: caller.peers.status()[node.replica.name].refused or caller.events_of(LinkUp))
        return caller.peers.status()[node.replica.name].refused


@pytest.fixture
def three(nodes):
    """`a` is the first node; `b` and `c` are added to it."""
    nodes.settings |= {"followers": (), "write_quorum": 0}
    nodes.start("a", role="leader")
    nodes.start("b", "c")
    for name in "bc":
        member = {"url": nodes.url(name), "label": f"host-{name}", "write_quorum": "majority"}
        nodes.at_leader("POST", "/members", member)
    nodes.put("blue")
    for name in "bc":
        wait_for(nodes, name, "blue")
    return nodes


def test_a_node_that_slept_through_its_removal_finds_out_and_remembers(three):
    three.stop("c")
    three.at_leader("DELETE", "/members/host-c")
    three.start("c")
    assert_shut_out(three, "c", "removed")
    assert three["c"]("GET", "/backup?read=local").status == 503
    three.stop("a", "b", "c")
    three.start("c")
    assert_shut_out(three, "c", "removed")
    assert "Node host-c was removed" in three.status("c")["why_not_serving"]


def test_a_replaced_machine_is_shut_out_and_its_replacement_is_not(three):
    three.stop("c")
    three.start("d")
    three.at_leader("PUT", "/members/host-c", {"url": three.url("d")})
    three.start("c")
    assert_shut_out(three, "c", "replaced")
    three.put("red")
    wait_for(three, "d", "red")


def test_a_clone_of_the_leader_is_shut_out_and_serves_once_it_has_replaced_the_original(three):
    wait_until(lambda: three["c"]("POST", "/promote", {}).status == 200)
    three.stop("a", "b", "c")
    three.copy("c", "d")
    three.start("c", "a", "b")
    three.put("red")
    three.start("d")
    assert_shut_out(three, "d", "clone")
    wait_until(lambda: three.status("d")["node_id"] != three.status("c")["node_id"])
    assert three.status("c")["shut_out"] is None
    three.stop("c")
    three.at_leader("PUT", "/members/host-c", {"url": three.url("d")})
    wait_for(three, "d", "red")


def test_a_disk_on_a_new_machine_serves_while_the_original_is_gone(three):
    three.stop("c")
    three.copy("c", "d")
    three.start("d")
    wait_for(three, "d", "blue")
    three.at_leader("PUT", "/members/host-c", {"url": three.url("d")})
    three.start("c")
    assert_shut_out(three, "c", "clone")


def test_a_recovered_cluster_supersedes_the_old_one_and_is_not_disturbed(three):
    three.stop("a", "b", "c")
    store = Store(three.folder / "c")
    hard = store.load().hard
    store.commit([SaveState(structs.replace(hard, cluster_id=successor_id(hard.cluster_id, 1000, "f" * 32)))])
    store.close()
    three.start("a", "c")
    assert_shut_out(three, "a", "superseded")
    assert [three.status("c")[field] for field in ("shut_out", "cluster_conflict")] == [None, None]
    assert three.host.run(refusal_of_link(three.node("a"))).endswith(three.status("a")["why_not_serving"])
    three.stop("c", "a")
    three.start("a", "b")
    for name in "ab":
        assert_shut_out(three, name, "superseded")


def test_a_wiped_first_node_stops_and_rejoins_by_its_own_advice(three):
    three.stop("a", "b", "c")
    shutil.rmtree(three.folder / "a")
    three.start("a", role="leader")
    three.put("astray")
    three.start("b", "c")
    assert_shut_out(three, "a", "second_cluster")
    three.stop("a")
    three.start("a", role="leader")
    assert_shut_out(three, "a", "second_cluster")
    saved = three.folder / "saved"
    assert main(["backup", "--stale", str(saved), "--url", three.url("a")]) == 0
    assert "astray" in saved.read_text()
    three.wipe("a")
    three.start("a")
    wait_for(three, "a", "blue")


def test_a_follower_on_a_snapshot_of_its_disk_heals_itself_and_says_so(three):
    three.stop("c")
    three.copy("c", "snapshot")
    three.start("c")
    three.at_leader("PUT", "/kv/color?w=all", {"value": "red"})
    three.stop("c")
    three.copy("snapshot", "c")
    three.start("c")
    wait_for(three, "c", "red")
    assert "Node host-c had lost writes" in three.status("c")["healed"]


def test_without_a_majority_the_status_has_labels_and_survives_nothing(three, capsys):
    three.wipe("b")
    three.stop("a")
    three.start("b")
    wait_until(lambda: "has no vote: host-b" in (three.status("c")["no_leader"] or ""))
    assert "`retinue promote`" in three.status("c")["no_leader"]
    assert main(["status", "--url", three.url("c")]) == 0
    shown = capsys.readouterr().out
    assert "host-c has no leader" in shown
    assert "failures survivable: none now" in shown
    assert "The link to host-b" not in shown
