"""A listing of one request shows one version, although writes go on between its slices."""

import http.client
import json
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager

import pytest
import redis

from retinue import Client
from tests.serving import Cluster
from tests.waiting import wait_until

pytestmark = pytest.mark.main

LINES = {"Accept": "application/x-ndjson"}


def fill(served, count, value=0):
    with Client(served.http.url) as client:
        for start in range(0, count, 500):
            client.batch({f"k/m{number:05}": value for number in range(start, start + 500)})
        return client.put("k/a", "job").version


@contextmanager
def renaming(served):
    """Move one key back and forth between the two ends of the listing."""
    done = threading.Event()

    def rename():
        with redis.Redis(port=served.resp.port) as client:
            while not done.is_set():
                client.rename("k/a", "k/z")
                client.rename("k/z", "k/a")

    with ThreadPoolExecutor() as pool:
        writer = pool.submit(rename)
        try:
            yield
        finally:
            done.set()
        writer.result()


@contextmanager
def stream_of(served, query="", route="kv"):
    with closing(http.client.HTTPConnection("127.0.0.1", served.client.port, timeout=20)) as connection:
        connection.request("GET", f"/{route}?prefix=k/{query}", headers=LINES)
        with connection.getresponse() as response:
            yield response


@pytest.mark.parametrize("count", [3000, 17_000], ids=["a table that is copied", "a table in shards"])
def test_a_key_that_is_being_renamed_is_listed_once(start_leader, count):
    leader = start_leader()
    fill(leader, count)
    with renaming(leader), redis.Redis(port=leader.resp.port) as reader:
        for _ in range(8):
            assert len(reader.keys("k/[az]")) == 1
            assert leader("GET", "/count?prefix=k/").json()["count"] == count + 1
            for route in "kv", "reversed":
                assert leader("GET", f"/{route}?prefix=k/", headers=LINES).body.count(b'"job"') == 1


@pytest.mark.parametrize("count", [0, 1500])
def test_a_count_and_a_stream_report_their_version(start_leader, count):
    leader = start_leader()
    version = fill(leader, count)
    assert leader("GET", "/count").json() == {"count": count + 1, "version": version}
    assert leader("GET", "/kv", headers=LINES).headers["retinue-version"] == str(version)
    assert leader("GET", f"/kv?since={version}", headers=LINES).status == 400


def test_a_stream_of_large_values_keeps_to_its_range_and_limit(start_leader):
    leader = start_leader()
    with Client(leader.http.url, db=3) as client:
        for key in ("j", "k/1", "k/2", "k/3", "k/4", "k/5", "l"):
            client.put(key, "x" * 600_000)
    streams = {
        "kv": {"": "12345", "&after=k/1": "2345", "&after=k/1&limit=3": "234"},
        "reversed": {"": "54321", "&after=k/5": "4321", "&after=k/5&limit=3": "432"},
    }
    for route, queries in streams.items():
        for query, expected in queries.items():
            with stream_of(leader, "&db=3" + query, route) as response:
                assert "".join(json.loads(line)["key"][2:] for line in response) == expected


def test_the_stream_of_a_forwarding_follower_outlasts_the_leader(host):
    cluster = Cluster(host, forward_writes=True)
    version = fill(cluster.leader, 6000, "x" * 2000)
    with stream_of(cluster.followers[0]) as response:
        cluster.leader("PUT", "/kv/k/m05999", {"value": "later"}).checked()
        cluster.stop(0)
        items = [json.loads(line) for line in response]
    cluster.stop()
    assert (len(items), max(item["version"] for item in items)) == (6001, version)
    assert response.headers["retinue-version"] == str(version)


def test_a_stream_outlasts_a_flush_and_its_snapshot_ends_with_it(start_leader):
    leader = start_leader()
    fill(leader, 12_000, "x" * 2000)
    rows = leader.node.replica.log.rows
    with stream_of(leader):
        assert rows.live_snapshots()
    wait_until(lambda: not rows.live_snapshots())
    with stream_of(leader) as response, redis.Redis(port=leader.resp.port) as client:
        client.flushall()
        assert response.read().count(b"\n") == 12_001


@pytest.mark.full
def test_slow_streams_leave_room_for_a_backup(start_leader):
    leader = start_leader(write_timeout_ms=1000)
    fill(leader, 12_000, "x" * 2000)
    with ExitStack() as streams:
        assert [streams.enter_context(stream_of(leader)).status for _ in range(4)] == [200, 200, 200, 429]
        assert leader("GET", "/backup").status == 200


@pytest.mark.full
def test_a_stream_breaks_if_its_node_installs_a_snapshot(host):
    cluster = Cluster(host, write_quorum=1, log_retention=20)
    follower = cluster.followers[0]
    fill(cluster.leader, 12_000, "x" * 2000)
    cluster.wait_until_trusted()
    with stream_of(follower) as response:
        follower("PATCH", "/config", {"cut": ["leader"]}).checked()
        reached = follower.last_version
        wait_until(lambda: cluster.leader("PUT", "/kv/other", b"1") and cluster.status(0)["floor"] > reached + 50)
        follower("PATCH", "/config", {"cut": []}).checked()
        cluster.wait_until_trusted()
        with pytest.raises(http.client.IncompleteRead):
            response.read()
    cluster.stop()


def test_a_forwarding_follower_that_lags_streams_no_old_keys(host):
    cluster = Cluster(host, forward_writes=True, write_quorum=1, write_timeout_ms=500)
    with cluster.holding_back(cluster.followers[0]):
        fill(cluster.leader, 1000)
        assert cluster.followers[0]("GET", "/kv", headers=LINES).status == 503
    cluster.wait_until_trusted()
    assert cluster.followers[0]("GET", "/kv", headers=LINES).body.count(b"\n") == 1001
    cluster.stop()


def test_a_count_and_keys_show_all_or_nothing_of_a_flush(start_leader):
    leader = start_leader()
    fill(leader, 40_000)
    assert leader("GET", "/count").json()["count"] == 40_001
    with ThreadPoolExecutor() as pool, redis.Redis(port=leader.resp.port) as client:
        reads = [pool.submit(lambda: len(client.keys())) for _ in range(3)]
        reads.append(pool.submit(lambda: leader("GET", "/count").checked().json_object["count"]))
        wait_until(lambda: leader.node.listings.queue or all(read.done() for read in reads))
        client.flushall()
        assert {read.result() for read in reads} <= {0, 40_001}
