"""The header `Retinue-Stale`."""

import pytest

from tests.waiting import wait_until


def is_stale(nodes, name):
    return "retinue-stale" in nodes.send("GET", "/kv/color", number=name).headers


@pytest.mark.parametrize("failover_ms", [0, 60_000], ids=["no elections", "late elections"])
def test_a_follower_is_stale_while_it_has_no_leader(nodes, failover_ms):
    nodes.start(1, failover_ms=failover_ms)
    assert is_stale(nodes, 1)
    nodes.start(0, failover_ms=failover_ms, followers=(nodes.url(1),))
    nodes.put("blue")
    wait_until(lambda: not is_stale(nodes, 1))
    nodes.stop(0)
    wait_until(lambda: is_stale(nodes, 1))
    assert nodes.send("GET", "/kv/color", number=1).json_object["value"] == "blue"


@pytest.mark.parametrize("failover_ms", [0, 1500], ids=["no elections", "elections"])
def test_a_leader_is_stale_while_it_cannot_write(nodes, failover_ms):
    nodes.start(1, failover_ms=failover_ms)
    nodes.start(0, failover_ms=failover_ms, followers=(nodes.url(1),))
    nodes.put("blue")
    assert not is_stale(nodes, 0)
    nodes.stop(1)
    wait_until(lambda: is_stale(nodes, 0))


def test_a_follower_in_quarantine_is_stale(nodes):
    nodes.start(1)
    nodes.start(0, followers=(nodes.url(1),))
    wait_until(lambda: not is_stale(nodes, 1))
    nodes.node(1).replica.quarantined = True
    assert is_stale(nodes, 1)
