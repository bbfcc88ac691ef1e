"""A version names one value of one cluster: entity tags, session tokens and the cluster id."""

import json
from contextlib import closing

import pytest

from retinue import Client
from retinue.errors import BadRequest, ConditionFailed
from retinue.plumbing.ports import free_ports
from retinue.plumbing.settings import Settings
from tests.serving import Cluster, Host, Served, StartLeader, event_stream
from tests.waiting import wait_until

pytestmark = pytest.mark.quick


@pytest.mark.parametrize(
    ("method", "condition", "deleted", "status"),
    [
        ("PUT", {"If-None-Match": "*"}, False, 412),
        ("PUT", {"If-Match": '"1"'}, False, 412),
        ("PUT", {"If-Match": "*"}, True, 412),
        ("DELETE", {"If-Match": '"1"'}, False, 412),
        ("DELETE", {}, True, 404),
    ],
)
def test_a_failed_condition_has_a_session_token(
    alone: Served, method: str, condition: dict[str, str], deleted: bool, status: int
) -> None:
    alone("PUT", "/kv/refused", b"first")
    last = alone("DELETE", "/kv/refused") if deleted else alone("PUT", "/kv/refused", b"second")
    refused = alone(method, "/kv/refused", b"third" if method == "PUT" else None, condition)
    assert refused.status == status
    assert refused.headers["Retinue-Session"] == refused.json()["session"] == last.json()["session"]


def replace_leader(cluster: Cluster, follower: Served) -> None:
    """Promote a follower while the leader is cut off and does not notice."""
    cluster.leader("PATCH", "/config", {"cut": ["follower1", "follower2"]}).checked()
    wait_until(lambda: follower("POST", "/promote", {}).status == 200)


def test_the_tag_of_a_lost_write_does_not_name_its_successor(host: Host) -> None:
    cluster = Cluster(host, write_quorum=1, failover_ms=0)
    old, new = cluster.leader, cluster.followers[0]
    try:
        old("PUT", "/kv/stock?w=all", {"value": 10}).checked()
        old("PATCH", "/config", {"min_delay_ms": 50_000, "max_delay_ms": 50_000}).checked()
        lost = {}
        with Client([old.http.url, new.http.url]) as reader:
            for _ in range(5):  # The next leader takes some versions for entries of its own.
                tag = old("PUT", "/kv/stock?w=0", {"value": 9}).checked().headers["ETag"]
                assert old("GET", "/kv/stock?read=local").headers["ETag"] == tag
                found = reader.get("stock", read="local")
                assert (type(found.version), found.etag) == (int, tag)
                lost[found.version] = tag
        replace_leader(cluster, new)
        new("PATCH", "/config", {"min_delay_ms": 0, "max_delay_ms": 0}).checked()
        while (version := new("PUT", "/kv/stock", {"value": 500}).checked().json()["version"]) < min(lost):
            pass
        tag = lost[version]
        assert new("GET", "/kv/stock", headers={"If-None-Match": tag}).status == 200
        assert new("PUT", "/kv/stock", {"value": 8}, {"If-Match": tag}).status == 412
        with Client(new.http.url) as writer, pytest.raises(ConditionFailed):
            writer.put("stock", 8, if_version=tag)
        cluster.host.stop(old)
        with reader, pytest.raises(ConditionFailed):
            reader.put("stock", 8, if_version=version)
    finally:
        cluster.stop()


@pytest.mark.parametrize("reads_again", [False, True])
def test_the_version_of_a_lost_batch_names_no_other_write(host, reads_again):
    cluster = Cluster(host, write_quorum=1, failover_ms=0, on_leader={"write_timeout_ms": 200})
    old, new = cluster.leader, cluster.followers[0]
    try:
        old("PATCH", "/config", {"min_delay_ms": 50_000, "max_delay_ms": 50_000}).checked()
        with Client(f"{old.http.url},{new.http.url}") as client:
            lost = [client.batch({"stock": 9}, w=0).version for _ in range(5)]
            assert old("GET", "/kv/stock?read=local", headers={"If-Match": f'"{lost[-1]}"'}).status == 412
            replace_leader(cluster, new)
            new("PATCH", "/config", {"min_delay_ms": 0, "max_delay_ms": 0}).checked()
            while (version := new("PUT", "/kv/stock", {"value": 500}).checked().json()["version"]) < lost[0]:
                pass
            cluster.host.stop(old)
            if reads_again:
                assert client.get("stock", read="committed").version == version
            with pytest.raises(BadRequest):  # Only a failed condition retires the lost write's tag.
                client.put("stock", 8, if_version=version, w=9)
            with pytest.raises(ConditionFailed):
                client.put("stock", 8, if_version=version)
            found = client.get("stock", read="committed") if reads_again else client.scan("stock").items[0]
            assert client.put("stock", 499, if_version=found.version).committed
    finally:
        cluster.stop()


def test_the_tag_of_an_uncommitted_write_holds_once_it_commits(cluster: Cluster) -> None:
    leader = cluster.leader
    accepted = leader("PUT", "/kv/early?w=0", {"value": 1})
    receipt, tag = accepted.json(), accepted.headers["ETag"]
    assert (receipt["committed"], tag) == (False, f'"{receipt["version"]}-{receipt["epoch"]}"')
    wait_until(lambda: leader("GET", "/kv/early", headers={"If-None-Match": tag}).status == 304)
    assert leader("PUT", "/kv/early", {"value": 2}, {"If-Match": tag}).status == 200
    with Client(leader.http.url) as client:
        assert client.put("early", 4, if_version=client.put("early", 3, w=0).version).committed


def test_a_follower_accepts_the_tag_of_a_commit_that_it_does_not_know_of_yet(cluster):
    leader, follower = cluster.leader, cluster.followers[0]
    for number in range(10):
        written = leader("PUT", "/kv/fresh?w=all", {"value": number})
        tag, in_session = written.headers["ETag"], f"/kv/fresh?min_version={written.json()['session']}"
        assert follower("GET", in_session, headers={"If-None-Match": tag}).status == 304
        assert follower("GET", "/kv/fresh", headers={"If-Match": tag}).status == 200


def test_a_replaced_leader_does_not_deny_a_committed_version(host: Host) -> None:
    cluster = Cluster(host, write_quorum=1, failover_ms=0, on_leader={"write_timeout_ms": 200})
    old, new = cluster.leader, cluster.followers[0]
    try:
        replace_leader(cluster, new)
        with Client(f"{old.http.url},{new.http.url}", timeout_s=60) as client:
            client.put("color", "earlier")
            version = client.put("color", "new").version
            assert old.node.replica.serving
            for path in ("/watch?since=", "/kv/color?min_version=", "/kv?read=committed&min_version="):
                assert old("GET", f"{path}{version}").status == 503
            assert [item.value for item in client.scan()] == ["new"]
            with closing(client.watch(since=version - 1)) as changes:
                assert next(changes).value == "new"
    finally:
        cluster.stop()


def test_a_list_waits_for_min_version(cluster: Cluster) -> None:
    receipt = cluster.leader("PUT", "/kv/listed", {"value": 1}).json()
    page = cluster.followers[0]("GET", f"/kv?prefix=listed&min_version={receipt['session']}").json()
    assert [item["version"] for item in page["items"]] == [receipt["version"]]
    assert cluster.leader("GET", "/kv?min_version=9000000000").status == 409
    assert cluster.followers[0]("GET", "/kv?read=committed&min_version=9000000000").status == 403


@pytest.mark.parametrize(
    ("method", "path"), [("GET", "/kv/k"), ("GET", "/kv"), ("HEAD", "/watch"), ("PUT", "/kv/k"), ("DELETE", "/kv/k")]
)
def test_a_request_for_another_cluster_is_refused(alone: Served, method: str, path: str) -> None:
    own, body = alone("GET", "/status").json()["cluster_id"], b"v" if method == "PUT" else None
    assert alone("PUT", "/kv/k", b"v").headers["Retinue-Cluster"] == own
    before = alone.last_version
    refused = alone(method, path, body, {"Retinue-Cluster": "other"})
    assert (refused.status, refused.headers["Retinue-Cluster"], alone.last_version) == (409, own, before)
    assert alone(method, path, body, {"Retinue-Cluster": own}).status == 200


def test_a_watch_names_its_cluster_in_the_query(alone: Served) -> None:
    refused = alone("GET", "/watch?since=0&cluster=other")
    assert refused.status == 409
    assert alone("HEAD", f"/watch?cluster={refused.json()['cluster']}").status == 200


def test_a_node_that_joins_later_names_its_cluster_in_the_stream(host: Host, start_leader: StartLeader) -> None:
    follower = host.start(Settings(role="follower", port=free_ports(1)[0], memory=True, follower_id="1"))
    try:
        assert follower("GET", "/kv", headers={"Retinue-Cluster": "any"}).status == 503
        with event_stream(follower, "/watch", {}) as events:
            assert events.block() == {"id": "0"}
            leader = start_leader(followers=(follower.http.url,), write_quorum=1)
            wait_until(lambda: leader("PUT", "/kv/k", b"v").status == 200)
            assert events.block() == {"cluster": leader.node.replica.cluster_id}
            while "data" not in (block := events.block()):
                assert block
            assert json.loads(block["data"])["key"] == "k"
    finally:
        host.stop(follower)
