"""Chosen request ids on real nodes, through everything that rebuilds a node's state."""

import json
from contextlib import closing

import pytest

from retinue import Client
from retinue.core.log import Log
from retinue.node.storage.store import Store
from tests.system.cluster.test_healing import wait_for_damage
from tests.system.cluster.verification import status, wait_for_agreement
from tests.waiting import wait_until

SHORT_LOG = {"log_retention": 5, "history_s": 1}


def pay(url):
    """Make three payments, or repeat them, and check that each has taken effect once."""
    with Client(url, timeout_s=30) as client:
        assert client.incr("points", 5_000_000_000, request_id="points-1") == 5_000_000_000
        assert client.update("debt", lambda debt: (debt or 0) + 30, request_id="debt-1") == 30
        receipt = client.put("order", "pizza", if_absent=True, request_id="order-1")
        assert (client.get("points").value, client.get("order").version) == (5_000_000_000, receipt.version)


def write_until_compacted(url):
    """Write until the log has lost all earlier entries and their ids."""
    with Client(url, timeout_s=30) as client:
        version = [client.put("visit", number).version for number in range(20)][10]
        wait_until(lambda: client.request("GET", "/status")["floor"] > version, "a checkpoint", 60, 0.05)


@pytest.mark.main
def test_chosen_ids_outlast_other_writes_a_snapshot_a_failover_and_a_restart(start_cluster):
    cluster = start_cluster(2, write_quorum=1, **SHORT_LOG)
    wait_for_agreement(cluster, 60)
    cluster.stop(["follower1"])
    pay(cluster.url("leader"))
    write_until_compacted(cluster.url("leader"))
    pay(cluster.url("leader"))

    cluster.start()
    wait_for_agreement(cluster, 60)
    cluster.promote("follower1")
    assert status(cluster, "follower1")["role"] == "leader"
    pay(cluster.url("follower1"))

    for name in cluster.names:
        cluster.kill(name)
    cluster.start()
    pay(cluster.url("leader"))


def test_chosen_ids_outlast_the_rewrite_of_a_damaged_store(start_cluster):
    cluster = start_cluster(0, write_quorum=0, scrub_interval_s=0.05, **SHORT_LOG)
    pay(cluster.url("leader"))
    write_until_compacted(cluster.url("leader"))
    (cluster.node_dir("leader") / "retinue.db").unlink()
    wait_for_damage(cluster, "leader", state="healed")
    cluster.kill("leader")
    cluster.start()
    pay(cluster.url("leader"))


def test_chosen_ids_outlast_a_recovery(machines):
    machines.create("a", "init")
    for name in "bc":
        machines.create(name, "join", machines.invite("a"))
    order = "put", "order", "pizza", "--id", "order-1", "--json"
    machines.run("a", *order)
    machines.run("a", "put", "order", "changed", "--w", "all")
    for name in "ac":
        machines.kill(name)
    machines.run("b", "recover", "--yes")
    repeat = json.loads(machines.run("b", *order))
    assert (repeat["replayed"], machines.run("b", "get", "order")) == (True, "changed")

    # The log's recent ids would have been enough for that repeat.
    machines.kill("b")
    with closing(Store(machines.home("b").data_dir)) as store:
        log = Log(store.load())
    log.forget_requests(log.trusted)
    assert log.request("order-1")[0] == repeat["version"] == log.rows["order"].version
