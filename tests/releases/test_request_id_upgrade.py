"""Request ids between today's code and the clients and nodes of the previous release."""

import subprocess
import sys

import pytest

from retinue import Client
from tests.releases.recorded import PREVIOUS, previous_cluster, running
from tests.system.cluster.test_request_ids import pay, write_until_compacted
from tests.system.cluster.verification import status, wait_for_agreement

OLD_PROGRAM = """
import sys, retinue
assert not hasattr(retinue.errors, "RequestIdLimitReached")
with retinue.Client(sys.argv[1]) as client:
    client.put("k", 1), client.incr("n"), client.update("u", str), client.delete_prefix("k")
    with client.lock("lock"):
        print(client.request("GET", "/status")["request_id_bytes"])
    client.put("k", 1, request_id="order-7")
"""


def test_only_the_chosen_ids_of_an_old_client_are_kept(start_leader):
    leader = start_leader()
    with running(PREVIOUS):
        printed = subprocess.check_output([sys.executable, "-c", OLD_PROGRAM, leader.http.url], text=True)
    with Client(leader.http.url) as client:
        client.put("k", 1, request_id="a" * 24)  # It has the form of an old client's automatic id.
    kept = leader.node.replica.log.kept
    assert (printed, bool(kept.find("order-7")), bool(kept.find("a" * 24))) == ("0\n", True, True)


def test_the_id_of_a_waiting_write_of_an_old_client_stays_automatic(start_leader):
    ids = start_leader().node.executor.admission.chosen_ids
    for number in range(25_000):
        ids.exempt(str(number))
        assert not ids.is_chosen(str(max(number - 1000, 0)))


@pytest.mark.timeout(180)
def test_old_nodes_serve_a_new_client_and_take_entries_and_snapshots_with_kept_ids(tmp_path):
    with previous_cluster(tmp_path / "cluster", log_retention="20", history_s="1", failover_ms="0") as cluster:
        with Client(cluster.url("leader")) as client:
            assert [client.incr("n", request_id="across") for _ in range(2)] == [1, 1]
            cluster.restart("follower1")
            wait_for_agreement(cluster, 60)
            cluster.stop(["follower2"])
            cluster.request("follower1", "POST", "/promote", {}, timeout_s=30).checked()
            assert client.incr("n", request_id="across") == 1
        pay(cluster.url("follower1"))
        write_until_compacted(cluster.url("follower1"))
        with running(PREVIOUS):
            cluster.start(["follower2"])
        wait_for_agreement(cluster, 60)
        assert "request_id_bytes" not in status(cluster, "follower2")
        pay(cluster.url("follower1"))
        cluster.restart("follower2")
        wait_for_agreement(cluster, 60)
