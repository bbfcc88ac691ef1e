"""Errors as problem+json."""

import json

import pytest
from prometheus_client import generate_latest

from retinue.errors import (
    BadRequest,
    ConditionFailed,
    KeyNotFound,
    MethodNotAllowed,
    NoQuorum,
    NotLeader,
    Overloaded,
    QuorumTimeout,
    RetinueError,
    Unauthorized,
)
from retinue.plumbing.settings import Settings
from retinue.server.http.requests import NodeRequest
from retinue.server.http.responses import Response, problem
from retinue.server.http.routes import ROUTES, HttpRoute
from retinue.server.http.server import HttpServer
from retinue.tokens import Role
from tests.serving import Client, Host, Served


def test_fields_of_every_problem() -> None:
    response = problem(BadRequest("Send less."))
    assert (response.status, response.media_type) == (400, "application/problem+json")
    assert json.loads(bytes(response.body)) == {
        "type": "urn:retinue:bad-request",
        "title": "Bad request",
        "status": 400,
        "detail": "Send less.",
        "error": "Send less.",
    }


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (BadRequest("x"), {"outcome": "not_written", "version": None, "acks": 0, "required_quorum": 3}),
        (KeyNotFound("x"), {"outcome": "not_written"}),
        (NotLeader("x", leader="http://a:1"), {"outcome": "not_written", "leader": "http://a:1"}),
        (NoQuorum("x", acks=1, required_quorum=4), {"outcome": "not_written", "acks": 1, "required_quorum": 4}),
        (QuorumTimeout("x", version=9, acks=2), {"outcome": "unknown", "version": 9, "acks": 2}),
        (QuorumTimeout("x", version=9, outcome="committed"), {"outcome": "committed", "version": 9}),
        (ConditionFailed("x", current=7), {"outcome": "not_written", "version": 7, "current": 7}),
        (RetinueError("x"), {"outcome": "unknown", "status": 500}),
    ],
)
def test_a_failed_write_reports_its_outcome(error: RetinueError, expected: dict[str, object]) -> None:
    fields = json.loads(bytes(problem(error, {"key": "color", "required_quorum": 3}).body))
    assert fields.items() >= ({"key": "color"} | expected).items()
    assert fields.keys() >= {"outcome", "version", "acks", "required_quorum"}


@pytest.mark.parametrize(
    ("error", "name", "value"),
    [
        (Overloaded("x"), "retry-after", "1"),
        (NoQuorum("x", retry_after_s=7), "retry-after", "7"),
        (Unauthorized("x"), "www-authenticate", 'Bearer realm="retinue"'),
        (MethodNotAllowed("x", allow=["GET", "PUT"]), "allow", "GET, PUT"),
        (ConditionFailed("x", current=7), "etag", '"7"'),
        (KeyNotFound("x", session="1.7"), "retinue-session", "1.7"),
    ],
)
def test_headers(error: RetinueError, name: str, value: str) -> None:
    assert problem(error).headers[name] == value


def test_an_internal_error_hides_its_details(host: Host, alone: Served, caplog: pytest.LogCaptureFixture) -> None:
    async def fail(request: NodeRequest) -> Response:
        request.key_in_path()
        raise RuntimeError("a fault with a secret in it")

    server = HttpServer(
        alone.node, Settings(port=0), (*ROUTES, HttpRoute("PUT", "/broken/{key}", Role.WRITE, fail, str))
    )
    host.run(server.start())
    client = Client(server.port)
    response = client("PUT", "/broken/a", {"value": 1})
    client.close()
    host.run(server.stop())
    fields = response.json()
    assert (response.status, fields["outcome"], fields["key"], fields["version"]) == (500, "unknown", "a", None)
    assert b"secret" not in response.body
    assert "a fault with a secret in it" in caplog.text
    metrics = generate_latest(server.registry).decode()
    assert 'retinue_http_requests_total{method="PUT",route="/broken/{key}",status="500"} 1.0' in metrics
    assert "retinue_http_requests_in_flight 0.0" in metrics
