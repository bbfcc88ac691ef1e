"""The OpenAPI document: valid, complete, and generated from the route table."""

import json
import re
from typing import Any

import pytest
from jsonschema import Draft202012Validator

from retinue.server.http.openapi import describe
from retinue.server.http.routes import ROUTES
from retinue.tokens import Role

DESCRIPTION: Any = json.loads(describe(ROUTES))
OPERATIONS: dict[str, Any] = {
    f"{method.upper()} {path}": operation
    for path, methods in DESCRIPTION["paths"].items()
    for method, operation in methods.items()
}


def test_every_schema_is_valid() -> None:
    distinct = set()
    for peers in None, (), ("follower1", "follower2"):
        text = describe(ROUTES, peers, 5).decode()
        schemas = json.loads(text)["components"]["schemas"]
        assert set(re.findall('"#/components/schemas/([^"]+)"', text)) <= schemas.keys()
        distinct.update(map(json.dumps, schemas.values()))
    for schema in distinct:
        Draft202012Validator.check_schema(json.loads(schema))


def test_every_route_is_described_and_nothing_else() -> None:
    assert OPERATIONS.keys() == {f"{route.method} {route.path}" for route in ROUTES} | {"HEAD /kv/{key}"}
    assert len({operation["operationId"] for operation in OPERATIONS.values()}) == len(OPERATIONS)
    for route in ROUTES:
        operation = OPERATIONS[f"{route.method} {route.path}"]
        assert operation["summary"]
        assert ("security" in operation) == (route.role is not Role.PUBLIC)
        has_body = route.method in ("PUT", "POST") or route.name == "PATCH /config"
        assert ("requestBody" in operation) == (has_body and route.name != "POST /incr/{key}")


def test_the_routes_of_the_exercise_come_first() -> None:
    assert list(OPERATIONS)[:5] == ["POST /set", "GET /get/{key}", "GET /all", "DELETE /delete/{key}", "PUT /kv/{key}"]
    assert OPERATIONS["POST /set"]["tags"] == [DESCRIPTION["tags"][0]["name"]]


def test_the_version_in_a_path_is_described_with_its_limits() -> None:
    (version,) = (found for found in OPERATIONS["GET /writes/{version}"]["parameters"] if found["in"] == "path")
    validator = Draft202012Validator(version["schema"])
    assert [validator.is_valid(number) for number in (0, 1, 2**63 - 1, 2**63)] == [False, True, True, False]


def test_links_lead_to_operations_and_their_parameters() -> None:
    parameters = {o["operationId"]: {p["name"] for p in o.get("parameters", ())} for o in OPERATIONS.values()}
    links = [link for o in OPERATIONS.values() for link in o["responses"]["200"].get("links", {}).values()]
    assert len(links) == 18
    for link in links:
        assert link["parameters"].keys() <= parameters[link["operationId"]]


@pytest.mark.parametrize(
    ("operation", "body", "taken"),
    [
        ("PUT /kv/{key}", {"value": {"any": [None]}}, True),
        ("PUT /kv/{key}", {"value": "/wA=", "encoding": "base64"}, True),
        ("PUT /kv/{key}", {"value": "/wA", "encoding": "base64"}, False),
        ("PUT /kv/{key}", {"value": 1, "encoding": "hex"}, False),
        ("PUT /kv/{key}", {"value": 1, "other": 1}, False),
        ("POST /set", {"key": "a", "value": 1, "other": 1}, True),
        ("POST /batch", {"writes": [{"key": "a", "value": 1}, {"key": "a", "delete": True}]}, True),
        ("POST /batch", {"writes": [{"key": "a", "value": 1, "delete": True}]}, False),
        ("POST /batch", {"writes": [{"key": "a"}]}, False),
        ("POST /replicate", {"key": "a", "version": 1, "delete": True}, True),
        ("POST /replicate", {"key": "a", "version": 1, "value": 1, "epoch": None}, True),
        ("POST /replicate", {"key": "a", "version": 1}, False),
    ],
)
def test_bodies(operation: str, body: object, taken: bool) -> None:
    schema = OPERATIONS[operation]["requestBody"]["content"]["application/json"]["schema"]
    assert Draft202012Validator(DESCRIPTION | schema).is_valid(body) is taken
