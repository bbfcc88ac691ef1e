"""TTLs over HTTP: they are kept or refused, shown wherever a value is, and renewed."""

import base64
import json

import pytest
import redis

from retinue.plumbing.clock import wall_ms
from tests.serving import event_stream, wait_until

pytestmark = pytest.mark.quick

VALUE = {"value": 1}


def expiry_of(served, key):
    return served("GET", f"/kv/{key}").json().get("expires_ms")


@pytest.mark.parametrize(
    ("method", "path", "body", "headers"),
    [
        ("PUT", "/kv/ttl:kept?ttl=60.5", VALUE, {}),
        ("PUT", "/kv/ttl:kept?ttl=60.5", b"\xff", {"If-Match": "*"}),
        ("PUT", "/kv/ttl:kept?ttl=5", VALUE | {"ttl": 60.5}, {}),
        ("PATCH", "/kv/ttl:kept?ttl=60.5&w=0", None, {}),
        ("POST", "/batch?ttl=60.5", {"writes": [{"key": "ttl:kept", **VALUE}, {"key": "x", "delete": True}]}, {}),
        ("POST", "/batch?ttl=99", {"writes": [{"key": "ttl:kept", "ttl": 60.5, **VALUE}, {"key": "x", **VALUE}]}, {}),
        ("POST", "/set?ttl=60.5", {"key": "ttl:kept", **VALUE}, {}),
        ("POST", "/write", {"key": "ttl:kept", "ttl": 60.5, **VALUE}, {}),
    ],
)
def test_a_ttl_is_kept_and_a_retry_does_not_restart_it(alone, request, method, path, body, headers):
    assert "expires_ms" not in alone("PUT", "/kv/ttl:kept", VALUE).json()
    assert expiry_of(alone, "ttl:kept") is None
    headers, before_ms = headers | {"Idempotency-Key": str(hash(request.node.name))}, wall_ms()
    first = alone(method, path, body, headers).json()
    after_ms = wall_ms()
    assert before_ms <= first["expires_ms"] - 60_500 <= after_ms
    wait_until(lambda: wall_ms() > after_ms)
    retry = alone(method, path, body, headers).json()
    assert (retry["replayed"], retry["version"]) == (True, first["version"])
    assert retry["expires_ms"] == first["expires_ms"] == expiry_of(alone, "ttl:kept")
    alone("PUT", "/kv/ttl:kept?ttl=999", VALUE)
    late = alone(method, path, body, headers).json()
    assert (late["version"], late.get("expires_ms")) == (first["version"], None)


def test_another_ttl_is_another_request(alone):
    headers = {"Idempotency-Key": "ttl-reused"}
    assert alone("PUT", "/kv/ttl:reused?ttl=60", b"x", headers).status == 200
    for method, query, body in (("PUT", "?ttl=61", b"x"), ("PUT", "", b"x"), ("PATCH", "?ttl=60", None)):
        assert alone(method, f"/kv/ttl:reused{query}", body, headers).json()["type"] == "urn:retinue:request-id-reused"


def test_reads_lists_and_watches_show_the_expiry(cluster):
    receipt = cluster.leader("PUT", "/kv/ttl:shown?ttl=60&w=all", VALUE).json()
    expires_ms, session = receipt["expires_ms"], receipt["session"]
    for node in (cluster.leader, cluster.followers[0]):
        raw = node("GET", f"/kv/ttl:shown?min_version={session}", headers={"Accept": "application/octet-stream"})
        assert (raw.body, raw.headers["Retinue-Expires-Ms"]) == (b"1", str(expires_ms))
        listed = f"/kv?prefix=ttl:shown&min_version={session}"
        with event_stream(node, f"/watch?prefix=ttl:shown&since={receipt['version'] - 1}", {}) as events:
            events.block()
            change = json.loads(events.block()["data"])
        shown = [
            node("GET", "/kv/ttl:shown").json(),
            node("GET", "/get/ttl:shown").json(),
            node("GET", listed).json()["items"][0],
            node("GET", listed, headers={"Accept": "application/x-ndjson"}).json(),
            node("GET", "/dump").json()["ttl:shown"],
            change,
        ]
        assert [each["expires_ms"] for each in shown] == [expires_ms] * 6


def test_redis_clients_see_the_same_ttl(start_leader):
    leader = start_leader()
    with redis.Redis(port=leader.node.resp_port) as client:
        assert leader("PUT", "/kv/a?ttl=60", VALUE).json()["expires_ms"] == client.pexpiretime("a")
        client.set("b", 1, ex=60)
        assert expiry_of(leader, "b") == client.pexpiretime("b")


def test_an_expired_key_is_absent_for_conditions_and_renewals(alone):
    tag = alone("PUT", "/kv/ttl:gone?ttl=0.001", VALUE).headers["ETag"]
    wait_until(lambda: alone("GET", "/kv/ttl:gone").status == 404)
    assert alone("PATCH", "/kv/ttl:gone?ttl=60").status == 404
    assert alone("PATCH", "/kv/ttl:gone?ttl=60", headers={"If-Match": tag}).status == 412
    assert alone("PUT", "/kv/ttl:gone?ttl=60", VALUE, {"If-None-Match": "*"}).status == 200


def test_a_renewal_keeps_the_value_and_honours_its_condition(alone):
    old = {"If-Match": alone("PUT", "/kv/ttl:renewed?ttl=60", {"value": [1]}).headers["ETag"]}
    renewed = alone("PATCH", "/kv/ttl:renewed?ttl=600", headers=old).json()
    refused = alone("PATCH", "/kv/ttl:renewed?ttl=none", headers=old)
    assert (refused.status, refused.json()["current"]) == (412, renewed["version"])
    assert expiry_of(alone, "ttl:renewed") == renewed["expires_ms"]
    assert "expires_ms" not in alone("PATCH", "/kv/ttl:renewed?ttl=none").json()
    found = alone("GET", "/kv/ttl:renewed")
    assert (found.json()["value"], found.json().get("expires_ms")) == ([1], None)
    assert found.headers["Retinue-Expires-Ms"] is None


@pytest.mark.parametrize(
    ("method", "path", "body"),
    [
        *[("PUT", f"/kv/k?ttl={ttl}", VALUE) for ttl in ("", "0", "-1", "1e-9", "1e12", "nan", "inf", "1m", "none")],
        *[("PUT", "/kv/k", VALUE | {"ttl": ttl}) for ttl in (0, "60", True, 10**400)],
        ("PUT", "/kv/k?ttl=1&ttl=2", VALUE),
        ("PATCH", "/kv/k", None),
        ("PATCH", "/kv/k?ttl=0", None),
        ("PATCH", "/kv/k?ttl=60", VALUE),
        ("GET", "/kv/k?ttl=60", None),
        ("DELETE", "/kv/k?ttl=60", None),
        ("DELETE", "/delete/k?ttl=60", None),
        ("POST", "/set", {"key": "k", "ttl": "soon", **VALUE}),
        ("POST", "/batch", {"writes": [{"key": "k", "delete": True, "ttl": 60}]}),
        ("POST", "/batch", {"writes": [{"key": "k", **VALUE}], "ttl": 60}),
        ("POST", "/replicate?ttl=60", {"key": "k", "version": 1, **VALUE}),
        ("POST", "/replicate", {"key": "k", "version": 1, "ttl": 60, **VALUE}),
    ],
    ids=lambda part: str(part)[:40],
)
def test_a_bad_or_meaningless_ttl_is_refused(alone, method, path, body):
    version = alone("PUT", "/kv/k", VALUE).json()["version"]
    refused = alone(method, path, body)
    assert refused.status in (400, 422)
    assert "ttl" in refused.json()["detail"]
    assert alone("GET", "/kv/k").json()["version"] == version


def test_the_largest_value_can_be_sent_as_base64(start_leader):
    leader = start_leader()
    limit_bytes = leader.node.settings.value_limit_bytes
    for size_bytes, status in ((limit_bytes, 200), (limit_bytes + 1, 413)):
        body = {"value": base64.b64encode(b"\xff" * size_bytes).decode(), "encoding": "base64", "ttl": 60}
        assert leader("PUT", "/kv/k", body).status == status
