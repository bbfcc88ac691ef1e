"""A first leader with its old settings and an empty disk joins its cluster, although the members have changed."""

import math
import os

import pytest

from retinue import tokens
from retinue.node.driver import exclusion
from retinue.plumbing import processes
from tests.serving import WAIT_S, wait_until


def listening(node):
    """The first call of a member ends the wait, so no test depends on the speed of its machine."""
    node.driver.bootstrap.listen_s = WAIT_S


def add(nodes, names):
    nodes.start(*names)
    for name in names:
        nodes.at_leader("POST", "/members", {"url": nodes.url(name), "write_quorum": 1})


def has_data(nodes, name):
    return nodes[name]("GET", "/kv/color").status == 200 and nodes.status(name)["voter"]


def write_and_wipe(nodes):
    nodes.put("blue")
    wait_until(lambda: has_data(nodes, "b") and has_data(nodes, "c"))
    nodes.wipe("a")


@pytest.fixture
def nodes(nodes):
    """The first leader is `a`. Without elections, the others call it only with inquiries."""
    nodes.settings["failover_ms"] = 0
    nodes.own["a"] = {"role": "leader", "followers": (), "write_quorum": 0}
    return nodes


def promote(nodes):
    wait_until(lambda: nodes["b"]("POST", "/promote", {}).status == 200)


def assert_waits_for_a_promotion(nodes):
    wait_until(lambda: "promote a follower" in nodes["a"]("GET", "/health").json().get("detail", ""))
    assert nodes["a"]("PUT", "/kv/color", {"value": "astray"}).json()["outcome"] == "not_written"
    promote(nodes)
    wait_until(lambda: has_data(nodes, "a"))


def test_the_first_node_of_a_grown_cluster_joins_its_new_leader(nodes):
    nodes.start("a")
    add(nodes, "bc")
    write_and_wipe(nodes)
    promote(nodes)
    for _ in range(2):  # The old settings also fit the data that it has fetched.
        nodes.start("a", prepare=listening)
        wait_until(lambda: has_data(nodes, "a"))
        nodes.stop("a")


def test_members_without_a_leader_prevent_the_bootstrap_too(nodes):
    nodes.start("a")
    add(nodes, "bc")
    write_and_wipe(nodes)
    nodes.start("a", prepare=listening)
    assert_waits_for_a_promotion(nodes)


@pytest.mark.parametrize("is_late", [False, True])
def test_a_removed_follower_that_is_empty_again_makes_no_second_cluster(nodes, is_late):
    nodes.own["a"] |= {"followers": (nodes.url("x"),), "write_quorum": 1}
    nodes.start("x", "a")
    add(nodes, "bc")
    nodes.at_leader("DELETE", "/members/follower1")
    nodes.wipe("x")
    write_and_wipe(nodes)
    if is_late:  # The members call while the leader waits for that follower.
        nodes.start("a")
        wait_until(lambda: nodes.status("a")["role"] == "follower")
    nodes.start("x")
    if not is_late:
        nodes.start("a", prepare=listening)
    assert_waits_for_a_promotion(nodes)
    assert not nodes.status("x")["cluster_id"]


def test_members_on_loopback_call_between_their_usual_inquiries(nodes, monkeypatch):
    monkeypatch.setattr(exclusion, "ASK_EVERY_S", math.inf)
    test_members_without_a_leader_prevent_the_bootstrap_too(nodes)


def test_new_settings_make_a_new_cluster_beside_the_old_followers(nodes):
    nodes.start("b", "c")
    nodes.start("a", followers=(nodes.url("b"), nodes.url("c")), write_quorum=1)
    write_and_wipe(nodes)
    promote(nodes)
    nodes.start("a", prepare=lambda node: node.driver.bootstrap.enable())
    wait_until(lambda: nodes.status("a")["writable"])
    assert nodes.status("a")["cluster_id"] != nodes.status("b")["cluster_id"]


def test_retinue_serve_listens_for_the_members(nodes):
    """On all addresses, it listens long enough for a busy machine."""
    secret = nodes.settings["peer_secret_file"] = nodes.folder / "secret"
    tokens.create_secret(secret)
    nodes.start("a")
    add(nodes, "bc")
    write_and_wipe(nodes)
    promote(nodes)
    options = [f"--port={nodes.ports['a']}", f"--data-dir={nodes.directory('a')}", "--host=0.0.0.0"]
    options += ["--require-token", f"--peer-secret-file={secret}"]
    process = processes.spawn([*processes.RETINUE, "serve", *options], os.environ, nodes.folder / "log")
    try:
        nodes.wait_for(2, "b")
    finally:
        processes.terminate([process], WAIT_S)
