"""Every JSON response has a schema in `/openapi.json`, and real responses have exactly the fields that it lists."""

import json
import socket
from concurrent.futures import ThreadPoolExecutor

import pytest
from jsonschema import Draft202012Validator

from retinue import tokens
from retinue.core.keyspace.collection import HASH
from retinue.plumbing.settings import peer_address
from retinue.server.http.openapi import describe
from retinue.server.http.routes import ROUTES
from tests.server.http.patches import put_patch
from tests.serving import PEER_SECRET, WAIT_S, wait_until

DOCUMENT = json.loads(describe(ROUTES))
COMPONENTS = DOCUMENT["components"]["schemas"]
RESPONSES = {
    (f"{method.upper()} {path}", int(status)): response.get("content", {})
    for path, methods in DOCUMENT["paths"].items()
    for method, operation in methods.items()
    for status, response in operation["responses"].items()
}
SUCCESSES = {
    key: content["application/json"]["schema"] for key, content in RESPONSES.items() if "application/json" in content
}

# The document itself allows more fields, so that a generated client can read a later release.
CLOSED = {name: {"additionalProperties": False} | schema for name, schema in COMPONENTS.items()}


def has_bare_object(schema) -> bool:
    """Whether a part of the schema is an object with neither fields nor a type of its values."""
    if isinstance(schema, list):
        return any(map(has_bare_object, schema))
    if not isinstance(schema, dict):
        return False
    if "$ref" in schema:
        return has_bare_object(COMPONENTS[schema["$ref"].rpartition("/")[2]])
    is_bare = schema.get("type") == "object" and not (schema.get("properties") or schema.get("additionalProperties"))
    return is_bare or has_bare_object(list(schema.values()))


def test_no_response_is_a_bare_object():
    bare = [operation for (operation, _), schema in SUCCESSES.items() if not schema or has_bare_object(schema)]
    assert bare == ["GET /openapi.json"], "only the parts of that document are defined elsewhere"


def test_every_field_of_the_status_is_described_and_required():
    for name in "Status", "FollowerStatus", "LinkStatus", "MemberStatus", "Tolerance", "Lag":
        schema = COMPONENTS[name]
        assert [field for field, each in schema["properties"].items() if each["description"]] == schema["required"]


@pytest.fixture
def seen():
    """The operations and statuses of the responses that `send` has validated."""
    return set()


@pytest.fixture
def send(nodes, seen):
    """Sends a request to nodes with TLS and tokens, and validates the response."""
    admin = tokens.create(nodes.folder / "tokens", "admin")
    nodes.secret = PEER_SECRET.encode()
    nodes.settings = {"tls": True, "require_token": True, "token_file": nodes.folder / "tokens"}
    nodes.settings |= {"memory": True, "failover_ms": 0}

    def validated(operation, body=None, *, tail="", query="", node=0, token=admin):
        method, path = operation.split()
        response = nodes.send(method, path.partition("{")[0] + tail + query, body, node, token=token)
        schema = RESPONSES[operation, response.status][response.headers["content-type"]]["schema"]
        Draft202012Validator(schema | {"components": {"schemas": CLOSED}}).validate(response.json())
        seen.add((operation, response.status))
        return response

    return validated


def until_done(send, *request, **options):
    wait_until(lambda: send(*request, **options).status == 200, str(request))


def use_keys(nodes, send):
    value = {"key": "a", "value": 1}
    version = send("PUT /kv/{key}", {"value": "/w==", "encoding": "base64", "ttl": 600}, tail="a").json()["version"]
    send("GET /writes/{version}", tail=str(version))
    send("PATCH /kv/{key}", tail="a", query="?ttl=900")
    for operation in "GET /kv/{key}", "GET /get/{key}":
        send(operation, tail="a")
    send("GET /read", query="?key=a")
    nodes.host.run(put_patch(nodes.node(0), "hash", HASH, {b"field": b"\xff"}))
    assert send("GET /kv/{key}", tail="hash").json()["type"] == "hash"
    for path in "/kv", "/all", "/dump", "/data", "/previews", "/replicas", "/keyspace", "/records":
        send(f"GET {path}")
    for path in "/replicas", "/value":
        send(f"GET {path}", query="?key=hash")
    for write, delete in ("POST /set", "DELETE /kv/{key}"), ("POST /write", "DELETE /delete/{key}"):
        send(write, value)
        assert [send(delete, tail="a").status for _ in range(2)] == [200, 404]
    send("POST /batch", {"writes": [value]})
    send("POST /incr/{key}", tail="a")
    send("POST /update/{key}", {"value": 3}, tail="a")
    send("POST /mget", {"keys": ["a", "hash", "absent"]})
    send("GET /count")
    send("GET /reversed")
    send("DELETE /kv", query="?prefix=a")
    send("POST /records", {"records": [value]})
    assert send("POST /set", value, node=1).status == 403


def inspect(send):
    send("PATCH /config", {"seed": 1, "links": {"follower1": {"min_ms": 1, "max_ms": 1}}})
    until_done(send, "GET /replica", node=1)
    assert send("GET /replica", query="?max_lag_ms=0", node=1).status == 503
    probes = [route.path for route in ROUTES if route.probe]
    for path in *probes, "/status", "/links", "/config", "/members", "/openapi.json":
        for node in 0, 1:
            send(f"GET {path}", node=node)


def change_members(nodes, send):
    for node, operation, tail in (2, "POST /members", ""), (3, "PUT /members/{name}", "follower2"):
        assert send(operation, {"url": nodes.url(node)}, tail=tail).status == 202
        nodes.start(node)
        until_done(send, operation, {"url": nodes.url(node)}, tail=tail)
        nodes.stop(node)
        wait_until(lambda: nodes.node(0).cluster.missing)
    assert send("DELETE /members/{name}", tail="leader").status == 409
    send("DELETE /members/{name}", tail="follower2", query="?write_quorum=1")
    send("PUT /addresses", {"urls": {}})


def change_credentials(nodes, send):
    until_done(send, "POST /tokens", {"name": "app", "role": "read"})
    send("GET /tokens")
    send("DELETE /tokens/{name}", tail="app")
    until_done(send, "POST /rotation", {"stage": "begin"})
    key, nonce = send("POST /tickets", {}).json()["ticket"].rpartition(".")[2], "0" * 32
    with socket.create_server(peer_address(nodes.url(2))) as peer_port, ThreadPoolExecutor() as pool:
        peer_port.settimeout(WAIT_S)
        joined = pool.submit(send, "POST /join", {"ticket": key, "url": nodes.url(2), "nonce": nonce})
        with peer_port.accept()[0] as connection:
            connection.sendall(nonce.encode())
        assert joined.result().json()["rotation"]


def test_real_responses_conform(nodes, send, seen):
    nodes.start(1)
    nodes.start(0, followers=nodes.url(1))
    until_done(send, "GET /leader")
    until_done(send, "POST /promote", {})
    use_keys(nodes, send)
    inspect(send)
    change_members(nodes, send)
    change_credentials(nodes, send)
    send("POST /replicate", {"key": "b", "value": 1, "version": 100}, node=1, token=PEER_SECRET)
    assert SUCCESSES.keys() - seen == set(), "send a request that gets each of these"
