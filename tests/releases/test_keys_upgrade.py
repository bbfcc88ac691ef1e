"""Calls on many keys that meet a node of the previous release give the right result or an error."""

import pytest

from retinue import Client, cli
from retinue.client.blocking import call
from retinue.errors import NotFound
from tests.releases.recorded import previous_cluster
from tests.releases.workload import connect
from tests.system.cluster.verification import wait_for_agreement
from tests.waiting import wait_until

KEYS = [f"k/{number:04}" for number in range(1500)]


@pytest.fixture
def cluster(tmp_path):
    """An old leader, the new `follower1` and the old `follower2`. The followers forward."""
    with previous_cluster(tmp_path / "cluster", forward_writes="true", resp="true", failover_ms="0") as made:
        made.restart("follower1")
        wait_for_agreement(made, 60)
        yield made


def refuses_reverse(url):
    with Client(url) as client:
        wait_until(lambda: call(url, "GET", "/count").status == 200)
        with pytest.raises(NotFound, match="upgrade all nodes"):
            client.scan(reverse=True)
    return {call(url, "GET", "/reversed", headers={"Accept": each}).status for each in ("*/*", "application/x-ndjson")}


@pytest.mark.timeout(180)
def test_an_old_node_on_the_way_of_any_page_fails_a_reverse_listing(cluster):
    with Client(cluster.url("leader")) as client:
        client.batch(dict.fromkeys(KEYS[:1000], 0)), client.batch(dict.fromkeys(KEYS[1000:], 0))
    assert [refuses_reverse(cluster.url(name)) for name in cluster.names] == [{404}] * 3

    cluster.request("follower1", "POST", "/promote", {}, timeout_s=30).checked()
    assert refuses_reverse(cluster.url("follower2")) == {404}
    with Client([cluster.url(name) for name in ("follower1", "follower2")]) as client:
        assert [item.key for item in client.scan(reverse=True)] == KEYS[::-1]

        def send(request):
            if "since=" in request.path:
                cluster.request("follower2", "POST", "/promote", {}, timeout_s=30)
            return client._connections.send(request)

        with pytest.raises(NotFound, match="upgrade all nodes"):
            client._run(client._router.scan(reverse=True), send)


@pytest.mark.timeout(180)
def test_a_delete_by_prefix_fails_until_a_new_leader_has_removed_the_binary_keys(cluster, capsys):
    def delete(prefix, name):
        return cli.main(["delete", "--prefix", prefix, "--yes", "--db", "1", "--url", cluster.url(name)])

    with connect(cluster.ports[0]) as redis:
        redis.execute_command("SELECT", 1)
        redis.mset({"a/1": 1, "b/1": 1, b"b/\xff": 1})
    wait_until(lambda: all(call(cluster.url(name), "GET", "/count").status == 200 for name in cluster.names))
    assert delete("a/", "leader") == 0
    for name in cluster.names:
        assert delete("b/", name) == 1
        assert "upgrade all nodes, and delete the rest with a new call. Key 'b/\\xff'" in capsys.readouterr().err
    cluster.request("follower1", "POST", "/promote", {}, timeout_s=30).checked()
    assert (delete("b/", "follower2"), capsys.readouterr().out) == (0, "deleted 1 key\n")
