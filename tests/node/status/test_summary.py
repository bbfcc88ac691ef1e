"""The summary in `GET /status` agrees with what a write gets, and claims nothing that its node cannot know."""

import pytest

from retinue import cli
from retinue.node.status.summary import _survivable
from retinue.plumbing.status import Tolerance
from tests.serving import NAMED_FOLLOWERS
from tests.waiting import wait_until


@pytest.fixture
def start_three(nodes):
    def start(**settings):
        nodes.own = dict(NAMED_FOLLOWERS)
        nodes.start(1, 2, 0, **settings)
        nodes.wait_for(2)

    return start


def summary(nodes, name=0):
    return nodes.status(name)["summary"]


def write(nodes, name=0, key="color", value="blue"):
    return nodes.send("PUT", f"/kv/{key}", {"value": value}, name)


def test_from_all_nodes_to_no_quorum(nodes, start_three):
    start_three(min_delay_ms=1, max_delay_ms=2.5)
    assert summary(nodes) == {
        "leader": "leader",
        "write_quorum": 1,
        "delays": "1 to 2.5 ms",
        "failures_survivable": 1,
        "takes_writes": True,
        "refusal": None,
        "warning": None,
        "lines": [
            "led by: leader",
            "write quorum: 1 of 2 followers",
            "simulated delay: 1 to 2.5 ms",
            "failures survivable: any one node",
            "writes: accepted",
        ],
    }
    wait_until(lambda: summary(nodes, 1)["leader"] == "leader")
    assert [summary(nodes, 1)[name] for name in ("delays", "failures_survivable", "takes_writes")] == [None] * 3

    nodes.stop(2)
    wait_until(lambda: summary(nodes)["failures_survivable"] == 0)
    assert summary(nodes)["lines"][-1].endswith("Bring back follower2.")
    assert (summary(nodes)["takes_writes"], write(nodes).status) == (True, 200)

    nodes.stop(1)
    wait_until(lambda: summary(nodes)["takes_writes"] is False)
    assert summary(nodes)["refusal"] == write(nodes).json_object["detail"]


def test_writes_that_time_out_are_not_called_accepted(nodes, start_three):
    start_three(write_timeout_ms=100, min_delay_ms=200, max_delay_ms=200)
    assert summary(nodes)["takes_writes"] is None
    assert "Lower the delay" in summary(nodes)["warning"]
    nodes.send("PATCH", "/config", {"min_delay_ms": 0, "max_delay_ms": 0}).checked()
    wait_until(lambda: summary(nodes)["takes_writes"])

    for follower in (1, 2):
        nodes.send("PATCH", "/config", {"held_back": True}, follower).checked()
    assert write(nodes).status == 504
    wait_until(lambda: "writes: may time out" in summary(nodes)["lines"])
    nodes.send("PATCH", "/config", {"held_back": False}, 1).checked()
    wait_until(lambda: summary(nodes)["takes_writes"])


def test_a_follower_that_is_no_longer_held_back_keeps_its_leader(nodes, start_three):
    start_three(failover_ms=30_000)
    wait_until(lambda: summary(nodes, 1)["leader"] == "leader")
    nodes.send("PATCH", "/config", {"held_back": True}, 1).checked()
    nodes.send("PATCH", "/config", {"cut": ["follower1"]}).checked()  # so that no new link hides a doubt
    nodes.send("PATCH", "/config", {"held_back": False}, 1).checked()
    assert nodes.status(1)["leader"] == "leader"


def test_delays_in_words(nodes, start_three):
    start_three()
    for change, words in [
        ({}, "none"),
        ({"links": {"follower2": {"min_ms": 9, "max_ms": 9}}}, "none for follower1; 9 ms for follower2"),
        ({"links": None, "max_delay_ms": 5, "delay_distribution": "fixed"}, "5 ms"),
        ({"delay_distribution": "exponential"}, "exponential with min_delay_ms=0 and max_delay_ms=5"),
        ({"max_delay_ms": 0, "loss": 0.001}, "none (0.1% of messages are lost)"),
    ]:
        nodes.send("PATCH", "/config", change).checked()
        assert summary(nodes)["delays"] == words


def test_a_follower_without_a_leader(nodes, start_three):
    start_three()
    nodes.stop(2, 0)
    wait_until(lambda: summary(nodes, 1)["takes_writes"] is False)
    wait_until(lambda: summary(nodes, 1)["refusal"] == write(nodes, 1).json_object["detail"])


def test_a_dead_leader_is_not_named_and_its_lag_is_unknown(nodes, start_three, capsys):
    start_three(failover_ms=0)
    write(nodes).checked()
    nodes.stop(0)
    wait_until(lambda: summary(nodes, 1)["leader"] is None)
    assert summary(nodes, 1)["refusal"] == write(nodes, 1).json_object["detail"]
    assert "`retinue promote`" in summary(nodes, 1)["warning"]
    nodes.send("POST", "/promote", {}, 1).checked()
    assert cli.main(["status", "--url", nodes.url(1)]) == 0
    rows = [line.split() for line in capsys.readouterr().out.splitlines()]
    assert ["leader", "unreachable", *["unknown"] * 3, nodes.url(0)] in rows


def test_a_full_store_warns_and_then_refuses_until_keys_are_deleted(nodes):
    nodes.start(0, followers=(), write_quorum=0, max_data_bytes=1 << 20)
    nodes.wait_for(0)
    write(nodes, value="x" * 1_000_000).checked()
    assert write(nodes, key="large", value="x" * 100_000).status == 507
    assert summary(nodes)["takes_writes"]
    assert "max_data_bytes" in summary(nodes)["warning"]
    write(nodes, value="x" * (1_000_000 + (1 << 20) - nodes.status(0)["data_bytes"])).checked()
    assert summary(nodes)["refusal"].replace("This write", "Key 'k'") == write(nodes, key="k").json_object["detail"]
    nodes.send("DELETE", "/kv/color").checked()
    assert summary(nodes)["lines"][-1] == "writes: accepted"


@pytest.mark.parametrize(
    ("counts", "text"),
    [
        ((2, 2, 2, 2), "any 2 nodes"),
        ((4, 1, 4, 1), "any one node or 4 followers"),
        ((5, 0, 5, 0), "5 followers (not the leader)"),
        ((0, 0, 0, 0), "none"),
        ((4, 1, 3, 0), "3 followers (not the leader) now; with all nodes up, any one node or 4 followers"),
        ((2, 2, None, None), "unknown now; with all nodes up, any 2 nodes"),
    ],
)
def test_survivable_failures_are_counted_in_nodes_and_followers(counts, text):
    assert _survivable(Tolerance(*counts, None), has_stopped=False) == text


def test_a_candidate_does_not_call_itself_the_leader(nodes, start_three):
    start_three()
    for name in 1, 2, 0:
        nodes.stop(name)
    nodes.start(0)
    assert nodes.status(0)["summary"]["refusal"].startswith("No leader is known here")


def test_the_status_of_a_healthy_cluster_names_the_leader_once_and_no_votes(nodes, start_three, capsys):
    start_three()
    wait_until(lambda: nodes.status(0)["leader_reason"] and all(f["voter"] for f in nodes.status(0)["followers"]))
    assert cli.main(["status", "--url", nodes.url(0)]) == 0
    shown = capsys.readouterr().out
    assert shown.startswith("leader has led for ")
    assert [word for word in ("leads", "led by", "vote") if word in shown] == []
