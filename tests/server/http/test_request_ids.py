"""Chosen request ids on every route: they outlast the log, until their time is up or for as long as there is room."""

import json

import pytest

from retinue import Client, cli
from retinue.client.blocking import call
from retinue.core.request_ids import MAX_LINE_OVERHEAD_BYTES
from retinue.errors import RequestIdLimitReached, RequestIdReused
from retinue.plumbing.clock import wall_ms
from tests.serving import Cluster
from tests.waiting import wait_until

pytestmark = pytest.mark.main

WRITES = {
    "put": ("PUT", "/kv/k", {"value": 1}),
    "put with a TTL": ("PUT", "/kv/k?ttl=600", {"value": 1}),
    "put with a quorum": ("PUT", "/kv/k?w=0", {"value": 1}),
    "large put": ("PUT", "/kv/k", {"value": "x" * 20_000}),
    "delete": ("DELETE", "/kv/k", None),
    "renew": ("PATCH", "/kv/k?ttl=600", None),
    "update": ("POST", "/update/k", {"value": 1}),
    "increment": ("POST", "/incr/k?by=-5", None),
    "batch": ("POST", "/batch", {"writes": [{"key": "k", "value": 1}, {"key": "l", "value": 2}]}),
    "delete by prefix": ("DELETE", "/kv?prefix=k", None),
    "records": ("POST", "/records", {"records": [{"key": "k", "value": 1}]}),
    "the exercise's write": ("POST", "/write", {"key": "k", "value": "1"}),
}


def forget_recent_ids(served):
    for _ in range(2):
        served("PUT", "/kv/other", {"value": 0})
    wait_until(lambda: not served.node.replica.log.requests)


@pytest.mark.parametrize(("request_id", "is_kept"), [("order-7", True), ("~auto~7", False), ('"~auto~7"', False)])
@pytest.mark.parametrize("kind", WRITES)
def test_a_late_repeat_writes_again_only_with_an_automatic_id(start_leader, kind, request_id, is_kept):
    leader = start_leader(log_retention=1)
    leader("PUT", "/kv/k", {"value": 0})
    first = leader(*WRITES[kind], {"Idempotency-Key": request_id})
    leader("PUT", "/kv/k", {"value": 100})
    forget_recent_ids(leader)
    last = leader.node.replica.log.last
    repeat = leader(*WRITES[kind], {"Idempotency-Key": request_id})
    assert (first.status, repeat.status, leader.node.replica.log.last == last) == (200, 200, is_kept)
    if is_kept and kind != "update":
        names = "version", "value", "writes"
        assert [repeat.json().get(name) for name in names] == [first.json().get(name) for name in names]


def test_an_id_that_a_follower_forwards_is_kept_whatever_its_form(host):
    cluster = Cluster(host, forward_writes=True)
    try:
        assert cluster.followers[0]("POST", "/incr/n", None, {"Idempotency-Key": "a" * 24}).status == 200
        assert cluster.leader.node.replica.log.kept.find("a" * 24)
    finally:
        cluster.stop()


def test_a_late_repeat_that_differs_learns_the_version_of_the_first_write(start_leader):
    leader = start_leader(log_retention=1)
    with Client(leader.http.url) as client:
        version = client.put("account", 70, request_id="payment").version
        forget_recent_ids(leader)
        with pytest.raises(RequestIdReused, match="taken effect") as raised:
            client.put("account", 40, request_id="payment")
        assert (raised.value.fields["version"], client.get("account").value) == (version, 70)


def test_the_client_makes_up_only_automatic_ids(start_leader):
    leader = start_leader()
    with Client(leader.http.url) as client:
        for first in 0, 1000:
            client.batch({f"k/{first + number}": 1 for number in range(1000)})
        assert client.delete_prefix("k/") == 2000
        client.update("n", lambda _: client.incr("m"))
        with client.lock("lock", ttl=3):
            version = client.get("lock").version
            wait_until(lambda: client.get("lock").version > version, "the lock is renewed")
        assert client.request("GET", "/status")["request_id_bytes"] == 0


def test_an_id_is_kept_for_a_day_and_then_dropped(start_leader, monkeypatch):
    leader = start_leader(log_retention=1)
    with Client(leader.http.url) as client:

        def after_hours(hours):
            for name in "earliest_ms", "latest_ms":
                monkeypatch.setattr(leader.node.cluster_time, name, lambda: wall_ms() + int(hours * 3_600_000))

        client.incr("early", request_id="early")
        after_hours(1)
        client.incr("late", request_id="late")
        forget_recent_ids(leader)
        after_hours(25.1)
        wait_until(lambda: leader.node.replica.log.kept.find("early") is None)
        assert (client.incr("early", request_id="early"), client.incr("late", request_id="late")) == (2, 1)


def test_the_limit_is_announced_refuses_only_new_ids_and_yields_to_the_setting(nodes, capsys):
    alone = {"followers": (), "write_quorum": 0, "log_retention": 1}
    nodes.start(0, max_data_bytes=8 * 20 * (200 + MAX_LINE_OVERHEAD_BYTES), **alone)
    nodes.wait_for(0)

    def sell(number):
        return client.incr("sales", request_id=str(number).ljust(200, "x"))

    def findings():
        cli.main(["doctor", "--json", "--url", nodes.url(0)])
        return [each for each in json.loads(capsys.readouterr().out)["findings"] if each["check"] == "request_ids"]

    with Client(nodes.url(0)) as client:
        assert ([*map(sell, range(10))][-1], findings()) == (10, [])
        assert [*map(sell, range(10, 18))][-1] == 18
        assert "request_id_ttl_s" in json.dumps(findings())
        with pytest.raises(RequestIdLimitReached, match="request_id_ttl_s"):
            [*map(sell, range(18, 30))]
        sold = client.get("sales").value
        assert (sell(0), client.incr("sales")) == (1, sold + 1)
        metrics, status = call(nodes.url(0), "GET", "/metrics").body.decode(), nodes.status(0)
        assert 0.9 < status["request_id_bytes"] / status["max_request_id_bytes"] <= 1
        assert f"retinue_request_id_bytes {status['request_id_bytes']}.0" in metrics
        assert 'retinue_http_refusals_total{reason="request_id_limit"} 1.0' in metrics

        nodes.stop()
        nodes.start(0, max_data_bytes=8 * status["max_request_id_bytes"], request_id_ttl_s=1, **alone)
        wait_until(lambda: nodes.status(0)["request_id_bytes"] == 0)
        assert sell(30) == sold + 2
