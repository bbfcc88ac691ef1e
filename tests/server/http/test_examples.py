"""Each route has an example in the OpenAPI document, and a real cluster accepts it."""

from urllib.parse import quote, urlencode

import pytest
from jsonschema import Draft202012Validator

from retinue.server.http.examples import GROUPS
from retinue.server.http.routes import ROUTES
from tests.server.http.test_openapi import DESCRIPTION, OPERATIONS
from tests.serving import NAMED_FOLLOWERS, PEER_SECRET, Nodes

ENDLESS = ("GET /watch", "GET /events")
FOR_A_FOLLOWER = ("POST /replicate", "GET /replica")
WITH_PLACEHOLDERS = {
    "POST /members": 422,
    "PUT /members/{name}": 422,
    "DELETE /members/{name}": 404,
    "PUT /addresses": 404,
    "POST /join": 422,
}


def request_of(name):
    """The method, the target and the body of an operation's example."""
    method, path = name.split()
    given = [each for each in OPERATIONS[name].get("parameters", ()) if "example" in each]
    path = path.format_map({each["name"]: quote(str(each["example"])) for each in given if each["in"] == "path"})
    query = urlencode({each["name"]: each["example"] for each in given if each["in"] == "query"})
    content = OPERATIONS[name].get("requestBody", {}).get("content", {})
    return method, f"{path}?{query}".removesuffix("?"), content.get("application/json", {}).get("example")


def test_every_route_has_one_example():
    named = sorted(name for group in GROUPS for name in group.examples)
    assert named == sorted(route.name for route in ROUTES), "give each route an example in server/http/examples.py"


def test_no_example_names_an_unknown_parameter():
    for group in GROUPS:
        for name, example in group.examples.items():
            assert example.parameters.keys() <= {each["name"] for each in OPERATIONS[name].get("parameters", ())}, name


def test_every_example_matches_its_schema():
    for name, operation in OPERATIONS.items():
        parts = [each for each in operation.get("parameters", ()) if each["required"] or "example" in each]
        if "requestBody" in operation:
            parts.append(operation["requestBody"]["content"]["application/json"])
        for part in parts:
            assert Draft202012Validator(DESCRIPTION | part["schema"]).is_valid(part["example"]), name


@pytest.fixture
def nodes(host, tmp_path):
    """Three nodes with TLS and tokens, so that every route has a use."""
    started = Nodes(host, tmp_path, tls=True, require_token=True)
    started.secret, started.own = PEER_SECRET.encode(), NAMED_FOLLOWERS
    started.start(1, 2, 0)
    started.wait_for(2)
    yield started
    started.stop()


def test_the_examples_work_from_top_to_bottom_and_leave_the_cluster_as_it_was(nodes):
    def arrangement():
        return nodes.send("GET", "/members").json(), nodes.send("GET", "/config").json()

    before = arrangement()
    for name in OPERATIONS:
        method, target, body = request_of(name)
        access = {"token": PEER_SECRET} if name == "POST /replicate" else {}
        number = 1 if name in FOR_A_FOLLOWER else 0
        response = nodes.send("HEAD" if name in ENDLESS else method, target, body, number, **access)
        assert response.status == WITH_PLACEHOLDERS.get(name, 200), (name, response.body)
    assert arrangement() == before
    nodes.put("blue")
