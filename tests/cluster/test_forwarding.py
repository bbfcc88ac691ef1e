"""curl writes through followers that are real processes, while the leader dies, hangs or changes its certificate."""

import json
import shutil
import subprocess

import pytest

from retinue import cli
from retinue.cluster.local import Cluster
from retinue.cluster.ports import free_ports
from tests.cluster.verification import led, status
from tests.releases.recorded import source_of
from tests.waiting import wait_until

pytestmark = pytest.mark.skipif(shutil.which("curl") is None, reason="needs curl")


def begin(cluster, name, path, *options):
    ca = ["--cacert", cluster.ca_file] if cluster.ca_file else []
    command = ["curl", "-sS", "--noproxy", "*", "-m", "60", *ca, "-X", "PUT", "-d", "blue", *options]
    return subprocess.Popen([*command, cluster.url(name) + path], stdout=subprocess.PIPE)


def end(process):
    return json.loads(process.communicate()[0])


def curl(*arguments):
    return end(begin(*arguments))


def forwarding(folder, **settings):
    return Cluster(folder, free_ports(3), {"forward_writes": "true", "write_quorum": "1"} | settings)


def wait_for_followers(cluster):
    wait_until(lambda: all(cluster.request(name, "GET", "/readyz").status == 200 for name in cluster.names))


def test_a_leader_that_is_killed_leaves_an_unknown_outcome_which_a_retry_resolves(tmp_path):
    with forwarding(tmp_path) as cluster:
        wait_for_followers(cluster)
        slow = {"links": {"follower2": {"min_ms": 50_000, "max_ms": 50_000}}}
        cluster.request("leader", "PATCH", "/config", slow, timeout_s=30).checked()
        once = ("-H", "Idempotency-Key: once")
        waiting = begin(cluster, "follower1", "/kv/color?w=all&timeout_ms=50000", *once)
        wait_until(lambda: cluster.request("follower1", "GET", "/kv/color").json().get("committed"))
        cluster.kill("leader")
        lost = end(waiting)
        assert (lost["status"], lost["outcome"], lost["key"]) == (504, "unknown", "color")
        assert "same Idempotency-Key" in lost["detail"]

        def retry_is_replayed():
            responses = [curl(cluster, name, "/kv/color", *once) for name in ("follower1", "follower2")]
            return all(response.get("replayed") for response in responses)

        wait_until(retry_is_replayed, timeout_s=60)


def test_a_hung_leader_costs_bounded_time_and_connections(tmp_path):
    with forwarding(tmp_path, failover_ms="0", max_connections="12", peer_timeout_ms="60000") as cluster:
        wait_for_followers(cluster)
        cluster.pause("leader")
        try:
            callers = [begin(cluster, "follower1", f"/kv/{number}?timeout_ms=2000") for number in range(5)]
            responses = [end(caller) for caller in callers]
        finally:
            cluster.resume("leader")
        outcomes = sorted((response["status"], response["outcome"]) for response in responses)
        assert outcomes == [(429, "not_written")] * 2 + [(504, "unknown")] * 3
        assert curl(cluster, "follower1", "/kv/after")["outcome"] == "committed"
        for refused in (response for response in responses if response["status"] == 429):
            assert cluster.request("leader", "GET", f"/kv/{refused['key']}").status == 404
        cluster.kill("leader")
        wait_until(lambda: "no link" in curl(cluster, "follower1", "/kv/after")["detail"])


def test_forwarding_with_tls_follows_a_rotation_and_a_new_leader(tmp_path, monkeypatch):
    monkeypatch.setenv("DATA_DIR", str(tmp_path))
    with forwarding(tmp_path, tls="true", failover_ms="0") as cluster:
        wait_for_followers(cluster)
        assert curl(cluster, "follower1", "/kv/before")["outcome"] == "committed"
        for words in (["rotate"], ["rotate", "--finish"]):
            assert cli.main(words) == 0
            assert curl(cluster, "follower1", "/kv/rotated")["outcome"] == "committed"
        cluster.request("follower2", "POST", "/promote", {}, timeout_s=30).checked()
        assert led(cluster) == "follower2"
        for name in ("leader", "follower1"):
            assert curl(cluster, name, "/kv/promoted")["outcome"] == "committed"


def test_a_removed_node_does_not_forward(tmp_path):
    with forwarding(tmp_path, failover_ms="0") as cluster:
        wait_for_followers(cluster)
        url = cluster.url("follower2")
        cluster.request("leader", "DELETE", "/members/follower2", timeout_s=30).checked()
        wait_until(lambda: status(cluster, "follower2")["removed"], url)
        assert curl(cluster, "follower2", "/kv/color")["outcome"] == "not_written"
        assert cluster.request("leader", "GET", "/kv/color").status == 404


@pytest.mark.parametrize(("release", "outcome"), [("a018815", "committed"), ("e345ee1", "not_written")])
def test_an_older_leader_gets_writes_only_if_it_knows_ttls(release, outcome, tmp_path, monkeypatch):
    cluster = Cluster(tmp_path / "cluster", free_ports(2), {"forward_writes": "true", "failover_ms": "0"})
    try:
        with monkeypatch.context() as patched:
            patched.setenv("PYTHONPATH", str(source_of(release, tmp_path)))
            cluster.launch(["leader"])
        cluster.start()
        wait_for_followers(cluster)
        response = curl(cluster, "follower1", "/kv/color?ttl=600")
        assert response["outcome"] == outcome
        assert "expires_ms" in response or response["status"] == 403
    finally:
        cluster.stop()
