"""Every JSON response has a schema in `/openapi.json`, and real responses have exactly the fields that it lists."""

from __future__ import annotations

import json
import socket
from concurrent.futures import ThreadPoolExecutor

import pytest
from jsonschema import Draft202012Validator

from retinue import tokens
from retinue.client.blocking import call
from retinue.cluster.ports import free_ports
from retinue.core.collection import HASH
from retinue.http.openapi import describe
from retinue.http.routes import ROUTES
from retinue.settings import Settings, peer_address
from tests.http.patches import put_patch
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


class Nodes:
    """Nodes with TLS and tokens, whose responses are all validated. Node 0 leads node 1."""

    def __init__(self, host, folder):
        self.host, self.folder, self.ports, self.running, self.seen = host, folder, free_ports(4), {}, set()
        self.urls = [f"https://127.0.0.1:{port}" for port in self.ports]
        self.token = tokens.create(folder / "tokens", "admin")
        (folder / "ca.pem").touch()

    def start(self, number):
        secret = self.folder / f"secret{number}"
        secret.touch(0o600)
        secret.write_text(PEER_SECRET)
        own = {"role": "follower"} if number else {"followers": self.urls[1], "write_quorum": 1}
        access = {"tls": True, "require_token": True, "token_file": self.folder / "tokens", "peer_secret_file": secret}
        settings = Settings(port=self.ports[number], memory=True, failover_ms=0, **own, **access)
        self.running[number] = self.host.start(settings)
        (self.folder / "ca.pem").write_text(self.running[number].node.credentials.ca_pem)

    def send(self, operation, body=None, *, tail="", query="", node=0, token=""):
        method, path = operation.split()
        target = path.partition("{")[0] + tail + query
        access = {"token": token or self.token, "ca": self.folder / "ca.pem"}
        response = call(self.urls[node], method, target, body, **access, timeout_s=WAIT_S)
        schema = RESPONSES[operation, response.status][response.headers["content-type"]]["schema"]
        Draft202012Validator(schema | {"components": {"schemas": CLOSED}}).validate(response.json())
        self.seen.add((operation, response.status))
        return response

    def until_done(self, *request, **options):
        wait_until(lambda: self.send(*request, **options).status == 200, str(request))


@pytest.fixture
def nodes(host, tmp_path):
    made = Nodes(host, tmp_path)
    yield made
    for served in made.running.values():
        host.stop(served)


def use_keys(nodes):
    send, value = nodes.send, {"key": "a", "value": 1}
    version = send("PUT /kv/{key}", {"value": "/w==", "encoding": "base64", "ttl": 600}, tail="a").json()["version"]
    send("GET /writes/{version}", tail=str(version))
    send("PATCH /kv/{key}", tail="a", query="?ttl=900")
    for operation in "GET /kv/{key}", "GET /get/{key}":
        send(operation, tail="a")
    send("GET /read", query="?key=a")
    nodes.host.run(put_patch(nodes.running[0].node, "hash", HASH, {b"field": b"\xff"}))
    assert send("GET /kv/{key}", tail="hash").json()["type"] == "hash"
    for path in "/kv", "/all", "/dump", "/data", "/previews", "/replicas", "/keyspace":
        send(f"GET {path}")
    send("GET /replicas", query="?key=hash")
    for write, delete in ("POST /set", "DELETE /kv/{key}"), ("POST /write", "DELETE /delete/{key}"):
        send(write, value)
        assert [send(delete, tail="a").status for _ in range(2)] == [200, 404]
    send("POST /batch", {"writes": [value]})
    assert send("POST /set", value, node=1).status == 403


def inspect(nodes):
    nodes.send("PATCH /config", {"seed": 1, "links": {"follower1": {"min_ms": 1, "max_ms": 1}}})
    nodes.until_done("GET /replica", node=1)
    assert nodes.send("GET /replica", query="?max_lag_ms=0", node=1).status == 503
    probes = [route.path for route in ROUTES if route.probe]
    for path in *probes, "/status", "/links", "/config", "/members", "/openapi.json":
        for node in 0, 1:
            nodes.send(f"GET {path}", node=node)


def change_members(nodes):
    for node, operation, tail in (2, "POST /members", ""), (3, "PUT /members/{name}", "follower2"):
        assert nodes.send(operation, {"url": nodes.urls[node]}, tail=tail).status == 202
        nodes.start(node)
        nodes.until_done(operation, {"url": nodes.urls[node]}, tail=tail)
        nodes.host.stop(nodes.running.pop(node))
        wait_until(lambda: nodes.running[0].node.cluster.missing)
    assert nodes.send("DELETE /members/{name}", tail="leader").status == 409
    nodes.send("DELETE /members/{name}", tail="follower2", query="?write_quorum=1")
    nodes.send("PUT /addresses", {"urls": {}})


def change_credentials(nodes):
    nodes.until_done("POST /tokens", {"name": "app", "role": "read"})
    nodes.send("GET /tokens")
    nodes.send("DELETE /tokens/{name}", tail="app")
    nodes.until_done("POST /rotation", {"stage": "begin"})
    key, nonce = nodes.send("POST /tickets", {}).json()["ticket"].rpartition(".")[2], "0" * 32
    with socket.create_server(peer_address(nodes.urls[2])) as peer_port, ThreadPoolExecutor() as pool:
        peer_port.settimeout(WAIT_S)
        joined = pool.submit(nodes.send, "POST /join", {"ticket": key, "url": nodes.urls[2], "nonce": nonce})
        with peer_port.accept()[0] as connection:
            connection.sendall(nonce.encode())
        assert joined.result().json()["rotation"]


def test_real_responses_conform(nodes):
    nodes.start(1)
    nodes.start(0)
    nodes.until_done("GET /leader")
    nodes.until_done("POST /promote", {})
    use_keys(nodes)
    inspect(nodes)
    change_members(nodes)
    change_credentials(nodes)
    nodes.send("POST /replicate", {"key": "b", "value": 1, "version": 100}, node=1, token=PEER_SECRET)
    assert SUCCESSES.keys() - nodes.seen == set(), "send a request that gets each of these"
