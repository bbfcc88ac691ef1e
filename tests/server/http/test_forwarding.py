"""`forward_writes`, on nodes in this process. `tests/system/cluster/test_forwarding.py` has real faults."""

import asyncio
import json
import socket
from contextlib import contextmanager
from urllib.parse import urlsplit

import pytest

from retinue import AsyncClient, Client, tokens
from retinue.plumbing.ports import free_ports
from retinue.plumbing.settings import MIB, Settings
from tests.lab.serving import responding
from tests.serving import PEER_SECRET, Cluster, Host, lone_leader
from tests.waiting import wait_until

RAW = {"Content-Type": "application/octet-stream"}


@contextmanager
def forwarding(**settings):
    host = Host()
    try:
        yield Cluster(host, forward_writes=True, failover_ms=0, **settings)
    finally:
        host.close()


@pytest.fixture(scope="module")
def nodes():
    with forwarding() as cluster:
        yield cluster


@contextmanager
def follower_of_a_leader_at(port, host=None):
    """A follower whose leader advertises this port, and that leader."""
    host, (first, second) = host or Host(), free_ports(2)
    try:
        follower = host.start(Settings(role="follower", port=second, follower_id="1", memory=True, forward_writes=True))
        url = f"http://localhost:{port or second}"
        leader = lone_leader(host, port=first, followers=(f"http://127.0.0.1:{second}",), advertise_url=url)
        wait_until(lambda: follower("GET", "/readyz").status == 200)
        yield follower, leader
    finally:
        host.close()


def outcome(response):
    return response.status, response.json()["outcome"]


def test_every_write_route_is_forwarded(nodes):
    follower = nodes.followers[0]
    for method, path, body, key, value in [
        ("PUT", "/kv/a%2Fb%20%25?w=all", {"value": {"n": 1}}, "a%2Fb%20%25", {"n": 1}),
        ("PATCH", "/kv/a%2Fb%20%25?ttl=600", None, "a%2Fb%20%25", {"n": 1}),
        ("DELETE", "/kv/a%2Fb%20%25", None, "a%2Fb%20%25", None),
        ("POST", "/batch", {"writes": [{"key": "b", "value": 2}]}, "b", 2),
        ("POST", "/set", {"key": "c", "value": "grüß"}, "c", "grüß"),
        ("POST", "/write", {"key": "c", "value": 4}, "c", 4),
        ("DELETE", "/delete/c", None, "c", None),
    ]:
        response = follower(method, path, body)
        assert outcome(response) == (200, "committed"), path
        assert response.headers["retinue-leader"] == nodes.leader.http.url
        assert response.headers["etag"] == f'"{response.json()["version"]}"'
        assert nodes.leader("GET", f"/kv/{key}").json().get("value") == value
        assert follower("GET", f"/kv/{key}?min_version={response.json()['session']}").json().get("value") == value


def test_counters_and_the_routes_for_many_keys_are_forwarded(nodes):
    follower = nodes.followers[0]
    assert [follower("POST", "/incr/many/n?by=2&db=3").json()["value"] for _ in range(2)] == [2, 4]
    assert follower("POST", "/update/many/u?db=3", {"value": [1]}).status == 200
    read = follower("POST", "/mget?db=3", {"keys": ["many/u", "many/n"]})
    assert [item["value"] for item in read.json()["items"]] == [[1], 4]
    counted = follower("GET", "/count?prefix=many/&db=3")
    assert counted.json()["count"] == 2
    assert read.headers["retinue-leader"] == counted.headers["retinue-leader"] == nodes.leader.http.url
    assert follower("DELETE", "/kv?prefix=many/&db=3").json()["writes"] == 2


def test_the_response_has_the_headers_of_a_direct_one_once(nodes):
    def names(node):
        head = b"PUT /kv/h HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nContent-Length: 1\r\n\r\nx"
        lines = node.client.send_raw(head).partition(b"\r\n\r\n")[0].split(b"\r\n")[1:]
        return sorted(line.partition(b":")[0] for line in lines)

    assert names(nodes.followers[0]) == sorted([*names(nodes.leader), b"retinue-leader"])


def test_conditions_ttls_and_idempotency_keys_are_the_leaders(nodes):
    one, other = nodes.followers
    once = {"Idempotency-Key": "once", "If-None-Match": "*"}
    first = one("PUT", "/kv/lease?ttl=600", {"value": 1}, once).json()
    again = other("PUT", "/kv/lease?ttl=600", {"value": 1}, once).json()
    assert (again["version"], again["expires_ms"], again["replayed"]) == (first["version"], first["expires_ms"], True)
    failed = one("PUT", "/kv/lease", {"value": 2}, {"If-None-Match": "*"})
    assert outcome(failed) == (412, "not_written")
    assert failed.headers["retinue-session"] == failed.json()["session"]
    assert one("DELETE", "/kv/lease", None, {"If-Match": failed.headers["etag"]}).status == 200


@pytest.mark.parametrize(
    ("method", "path", "body", "headers"),
    [
        ("PUT", "/kv/k", b"{", {"Content-Type": "application/json"}),
        ("PUT", "/kv/k", None, {}),
        ("PUT", "/kv/%ff", b"v", {}),
        ("PUT", "/kv/", b"v", {}),
        ("PUT", "/kv/k?w=9", b"v", {}),
        ("PUT", "/kv/k?timeout_ms=never", b"v", {}),
        ("PUT", "/kv/k", b"v", {"Content-Range": "bytes 0-0/2"}),
        ("PUT", "/kv/k", b"v", {"Content-Encoding": "gzip"}),
        ("PUT", "/kv/k", b"v", {"Idempotency-Key": "caf\xe9"}),
        ("PUT", "/kv/k", b"v", {"Origin": "http://elsewhere.example"}),
        ("PUT", "/kv/k", b"v", {"Retinue-Cluster": "another"}),
        pytest.param("PUT", "/kv/k", bytes(20 * MIB + 1), {}, id="large"),
        pytest.param("POST", "/batch", bytes(4 * MIB + 1), {}, id="large batch"),
        ("DELETE", "/kv/absent", None, {}),
    ],
)
def test_a_bad_request_gets_the_error_that_the_leader_gives(nodes, method, path, body, headers):
    direct, forwarded = (node(method, path, body, headers) for node in (nodes.leader, nodes.followers[0]))
    assert direct.status >= 400
    assert (forwarded.status, forwarded.json()) == (direct.status, direct.json())


def test_large_binary_chunked_and_empty_bodies(nodes):
    follower = nodes.followers[0]
    for value in (bytes(range(256)) * 4096, b""):
        assert follower("PUT", "/kv/raw", value, RAW).status == 200
        assert nodes.leader("GET", "/kv/raw", None, {"Accept": RAW["Content-Type"]}).body == value
    assert follower("PUT", "/kv/escaped", {"value": "\x01" * MIB}).status == 200
    response = follower.client.send_raw(
        b"PUT /kv/raw HTTP/1.1\r\nHost: localhost:1\r\nOrigin: http://localhost:1\r\nConnection: close\r\n"
        b"Expect: 100-continue\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nab\r\n1\r\nc\r\n0\r\n\r\n"
    )
    assert json.loads(response.rpartition(b"\r\n\r\n")[2])["value"] == "abc"
    wait_until(lambda: follower.http.app.held_bytes == 0)


def test_what_is_not_forwarded(nodes):
    follower = nodes.followers[0]
    for refused in (
        follower("PUT", "/kv/k", b"v", {"Retinue-Forward": "no"}),
        follower("GET", "/kv/k?read=strong", None, {"Retinue-Forward": "no"}),
        follower("PATCH", "/config", {"write_quorum": 1}),
    ):
        assert (refused.status, refused.json()["leader"]) == (403, nodes.leader.http.url)


def test_a_caller_that_disconnects_writes_all_or_nothing(nodes):
    follower = nodes.followers[0]
    for key, body in ((b"half", b"a"), (b"whole", b"ab")):
        with socket.create_connection(("127.0.0.1", follower.http.port)) as caller:
            caller.sendall(b"PUT /kv/%b HTTP/1.1\r\nHost: localhost\r\nContent-Length: 2\r\n\r\n%b" % (key, body))
    wait_until(lambda: nodes.leader("GET", "/kv/whole").status == 200)
    wait_until(lambda: follower.http.app.held_bytes == 0)
    assert nodes.leader("GET", "/kv/half").status == 404


def test_the_python_clients_go_to_the_leader_themselves(nodes):
    follower = nodes.followers[1]

    def accepted():
        lines = follower("GET", "/metrics").body.decode().splitlines()
        return [line for line in lines if 'method="PUT"' in line and '"200"' in line]

    async def put():
        async with AsyncClient(follower.http.url) as client:
            return await client.put("direct", 2)

    assert follower("PUT", "/kv/direct", b"0").status == 200
    before = accepted()
    with Client(follower.http.url) as client:
        assert client.put("direct", 1).version < asyncio.run(put()).version
    assert accepted() == before != []


def test_connections_are_reused_and_closed_ones_replaced(nodes):
    follower, leader = nodes.followers[0], nodes.leader

    async def close_all():
        for connection in list(leader.http.connections):
            connection.transport.close()

    before = set(leader.http.connections)
    assert [follower("PUT", "/kv/k", b"v").status for _ in range(20)] == [200] * 20
    assert len(leader.http.connections - before) < 5
    nodes.host.run(close_all())
    wait_until(lambda: not leader.http.connections)
    assert follower("GET", "/livez").status == 200  # Its loop has seen the close by now.
    assert follower("PUT", "/kv/k", b"v").status == 200


def test_a_reused_connection_that_breaks_is_an_unknown_outcome_and_no_retry():
    received, host = [], Host()

    async def respond_once(reader, writer):
        received.append(await reader.readuntil(b"\r\n\r\n"))
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n{}")
        received.append(await reader.readuntil(b"\r\n\r\n"))
        writer.close()

    async def close():
        proxy.close()

    [port] = free_ports(1)
    proxy = host.run(asyncio.start_server(respond_once, "127.0.0.1", port))
    with follower_of_a_leader_at(port, host) as (follower, _):
        pipeline = b"DELETE /kv/k HTTP/1.1\r\nHost: localhost\r\n%b\r\n"
        responses = follower.client.send_raw(pipeline % b"" + pipeline % b"Connection: close\r\n")
        assert responses.startswith(b"HTTP/1.1 200")
        lost = json.loads(responses.rpartition(b"\r\n\r\n")[2])
        assert (lost["status"], lost["outcome"], lost["key"], len(received)) == (504, "unknown", "k", 2)
        host.run(close())
        refused = follower("DELETE", "/kv/k")
        assert (*outcome(refused), refused.headers["retry-after"]) == (503, "not_written", "1")
        assert "cannot connect" in refused.json()["detail"]


def test_a_write_is_not_forwarded_twice():
    with follower_of_a_leader_at(None) as (follower, _):  # The leader's URL leads back to the follower.
        assert outcome(follower("PUT", "/kv/k", b"v")) == (403, "not_written")


def test_another_cluster_at_the_leaders_address_gets_no_write():
    host = Host()
    other = lone_leader(host)
    with follower_of_a_leader_at(other.http.port, host) as (follower, _):
        assert outcome(refused := follower("PUT", "/kv/k", b"v")) == (503, "not_written")
        assert "to another cluster" in refused.json()["detail"]
        assert other("GET", "/kv/k").status == 404


def test_without_a_leader_the_refusal_is_the_usual_one():
    host = Host()
    try:
        alone = host.start(Settings(role="follower", port=free_ports(1)[0], memory=True, forward_writes=True))
        assert alone("PUT", "/kv/k", b"v").json()["type"] == "urn:retinue:no-leader"
    finally:
        host.close()


def test_the_leader_sees_the_callers_token(tmp_path):
    secret = tmp_path / "secret"
    secret.touch(0o600)
    secret.write_text(PEER_SECRET)
    admin = {"Authorization": f"Bearer {tokens.operator_token(PEER_SECRET.encode())}"}
    host, ports = Host(), free_ports(2)
    try:
        shared = {"memory": True, "peer_secret_file": secret, "require_token": True}
        own = tokens.create(tmp_path / "tokens", "write")
        follower = host.start(
            Settings(role="follower", port=ports[1], forward_writes=True, token_file=tmp_path / "tokens", **shared)
        )
        lone_leader(host, port=ports[0], followers=(follower.http.url,), **shared)
        wait_until(lambda: follower("GET", "/readyz").status == 200)
        assert follower("PUT", "/kv/k", b"v", admin).status == 200
        anonymous = follower("PUT", "/kv/k", b"v")
        assert (anonymous.status, anonymous.headers["retinue-leader"]) == (401, None)
        unknown_to_leader = follower("PUT", "/kv/k", b"v", {"Authorization": f"Bearer {own}"})
        assert (unknown_to_leader.status, bool(unknown_to_leader.headers["retinue-leader"])) == (401, True)
    finally:
        host.close()


@pytest.mark.parametrize("status", [502, 504])
def test_the_error_page_of_a_proxy_before_the_leader_is_an_unknown_outcome(status):
    with (
        responding(lambda *_: (status, {"Content-Type": "text/html"}, b"<h1>No response</h1>")) as proxy,
        follower_of_a_leader_at(urlsplit(proxy).port) as (follower, _),
    ):
        response = follower("DELETE", "/kv/k")
        assert response.headers["content-type"] != "text/html"
        assert outcome(response) == (504, "unknown")


def test_reads_of_keys_are_forwarded_unless_they_ask_for_the_copy():
    with forwarding(write_quorum=1) as cluster:
        follower, leader = cluster.followers[0], cluster.leader
        keys = [f"a b/{number:04}" for number in range(1001)]
        with cluster.holding_back(follower):
            for part in (keys[:1000], keys[1000:]):
                leader("POST", "/batch", {"writes": [{"key": key, "value": "é"} for key in part]}).checked()
            for path in ("/kv/a%20b/0001", "/kv/a%20b/0001?read=strong", "/kv/absent", "/kv?prefix=a%20b&limit=2"):
                direct, forwarded = leader("GET", path), follower("GET", path)
                assert (forwarded.status, forwarded.body) == (direct.status, direct.body)
                assert forwarded.headers["retinue-leader"] == leader.http.url
            head = follower("HEAD", "/kv/a%20b/0001")
            assert int(head.headers["content-length"]) == len(leader("GET", "/kv/a%20b/0001").body)
            assert follower("GET", "/kv/a%20b/0001", None, {"If-None-Match": head.headers["etag"]}).status == 304
            lines = follower("GET", "/kv?limit=1000", None, {"Accept": "application/x-ndjson"}).body.splitlines()
            assert [json.loads(line)["key"] for line in lines] == keys[:1000]
            assert follower("GET", "/kv/a%20b/0001?read=local").status == 404
            assert follower("GET", "/get/a%20b/0001").json()["value"] == "é"
            assert follower("GET", "/dump").json() == {}
            assert follower("GET", "/kv/a%20b/0001", None, {"Retinue-Forward": "no"}).status == 404
        cluster.stop(0)
        assert {follower("GET", path).status for path in ("/kv/a%20b/0001", "/kv")} == {503}


def test_more_reads_than_may_be_in_flight_wait_for_their_turn():
    async def read_at_once(url):
        async with AsyncClient(url, retry=False) as client:
            return await asyncio.gather(*(client.get("k") for _ in range(24)))

    with forwarding(max_connections=32) as cluster:
        cluster.leader("PUT", "/kv/k", b"v")
        found = asyncio.run(read_at_once(cluster.followers[0].http.url))
    assert {(each.value, each.answer["node"]) for each in found} == {("v", "leader")}
