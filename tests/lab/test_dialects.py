"""Dialects: given by name or detected from an OpenAPI description, and parsing of responses of any schema."""

from __future__ import annotations

import asyncio
import json
from contextlib import AbstractContextManager, closing

import pytest

from retinue.checking.replicas import Cell
from retinue.client.exchange import Response
from retinue.client.pool import Pools
from retinue.core.events import Outcome
from retinue.errors import ClusterError, SettingsError, Unauthorized
from retinue.lab.targets import dialects
from retinue.lab.targets.contract import Acknowledgement
from retinue.lab.targets.dialects import DIALECTS, Dialect
from retinue.lab.targets.http import recognise
from tests.lab.serving import Routes, rude_server, serving, store_routes


def dialect_at(url: str, dialect: str | None = None) -> Dialect:
    async def run() -> Dialect:
        with closing(Pools()) as servers:
            return await recognise(servers.at(url), dialect)

    return asyncio.run(run())


def described(*requests: str) -> AbstractContextManager[str]:
    """A server whose OpenAPI description has these routes."""
    paths: dict[str, dict[str, object]] = {}
    for request in requests:
        method, path = request.split()
        paths.setdefault(path, {})[method.lower()] = {}
    return serving({"GET /openapi.json": lambda *_: (200, {"openapi": "3.1.0", "paths": paths})})


# --- which dialect ---


@pytest.mark.parametrize(
    ("offered", "requests"),
    [
        (
            ["PUT /kv/{name}", "GET /kv/{name}", "DELETE /kv/{name}", "GET /data"],
            "canonical (PUT /kv/{key}, GET /kv/{key}, GET /data, DELETE /kv/{key})",
        ),
        (
            ["POST /set", "GET /get", "DELETE /delete/{key}", "GET /all"],
            "set (POST /set, GET /get?key={key}, GET /all, DELETE /delete/{key})",
        ),
        (
            ["POST /write", "GET /read/{name}", "DELETE /delete", "GET /store"],
            "write (POST /write, GET /read/{key}, GET /store, DELETE /delete?key={key})",
        ),
        (["POST /write", "GET /read", "GET /dump"], "write (POST /write, GET /read?key={key}, GET /dump)"),
    ],
)
def test_the_dialect_is_detected_from_the_description(offered: list[str], requests: str) -> None:
    with described(*offered) as url:
        assert str(dialect_at(url)) == requests


@pytest.mark.parametrize("name", DIALECTS)
def test_a_dialect_by_name_needs_no_description(name: str) -> None:
    with serving({}) as url:
        assert dialect_at(url, name) == DIALECTS[name]


def test_the_requests_of_a_server_can_be_given() -> None:
    routes = store_routes("POST /put", "GET /fetch/{key}", "GET /everything")
    with serving(routes) as url:
        dialect = dialect_at(url, "POST /put, GET /fetch/{key}, GET /everything")
    assert dialect.write.body("k", "v") == {"key": "k", "value": "v"}
    assert dialect.read.address("a/b ?&é") == "/fetch/a%2Fb%20%3F%26%C3%A9"
    assert str(dialect.dump) == "GET /everything"
    assert dialect.delete is None


@pytest.mark.parametrize("server", [described("GET /pets"), serving(store_routes("POST /put", "GET /x", "GET /y"))])
def test_an_unknown_dialect_ends_with_the_requests_that_are_needed(server: AbstractContextManager[str]) -> None:
    with server as url, pytest.raises(ClusterError) as refused:
        dialect_at(url)
    assert all(str(dialect) in refused.value.detail for dialect in DIALECTS.values())
    assert '--dialect "POST /set, GET /get/{key}, GET /all, DELETE /delete/{key}"' in refused.value.detail


@pytest.mark.parametrize("wrong", ["esperanto", "POST /put", "POST /put, GET /fetch/{key}, everything"])
def test_a_dialect_that_does_not_exist(wrong: str) -> None:
    with pytest.raises(SettingsError, match=r"--dialect=.* is not known: use --dialect canonical"):
        dialect_at("http://127.0.0.1:1", wrong)


def test_not_http() -> None:
    async def run() -> None:
        async with rude_server(b"SSH-2.0-OpenSSH_9.2\r\n") as server:
            await recognise(Pools().at(server.url))

    with pytest.raises(ClusterError, match="is not HTTP"):
        asyncio.run(run())


def test_a_token_is_needed() -> None:
    routes: Routes = {"GET /openapi.json": lambda *_: (401, {"error": "who are you?"})}
    with serving(routes) as url, pytest.raises(Unauthorized, match="RETINUE_TOKEN"):
        dialect_at(url)


# --- parsing responses ---


def response(payload: object, status: int = 200, content_type: str = "application/json") -> Response:
    body = payload if isinstance(payload, bytes) else json.dumps(payload).encode()
    return Response(status, {"content-type": content_type}, body, 2.0)


@pytest.mark.parametrize(
    "payload",
    [
        {"a": {"value": "x", "version": 3}, "b": {"value": "y", "version": 4}},
        {"role": "leader", "data": {"a": {"value": "x", "version": 3}, "b": {"value": "y", "version": 4}}},
        {"store": {"a": ["x", 3], "b": ["y", 4]}, "count": 2},
        {"data": {"a": "x", "b": "y"}, "versions": {"a": 3, "b": 4}},
        {"items": [{"key": "a", "value": "x", "version": 3}, {"key": "b", "value": "y", "version": 4}], "next": None},
        [{"key": "a", "value": "x", "version": 3}, {"key": "b", "value": "y", "version": 4}],
        {"a": {"value": "x", "version": 3}, "b": {"value": "y", "version": 4}, "c": {"value": "z", "deleted": True}},
    ],
)
def test_dumps_with_versions(payload: object) -> None:
    assert dialects.cells_from(response(payload)) == {"a": Cell("x", 3), "b": Cell("y", 4)}


@pytest.mark.parametrize("payload", [{"a": "x", "data": "y"}, {"data": {"a": "x", "data": "y"}}])
def test_dumps_of_bare_values(payload: object) -> None:
    assert dialects.cells_from(response(payload)) == {"a": Cell("x", 0), "data": Cell("y", 0)}


@pytest.mark.parametrize("payload", [{}, {"data": {}}, [], {"role": "leader", "store": {}}])
def test_empty_dumps(payload: object) -> None:
    assert dialects.cells_from(response(payload)) == {}


@pytest.mark.parametrize(("payload", "status"), [([1, 2], 200), ("text", 200), (b"<html>", 200), ({"a": "x"}, 500)])
def test_invalid_dumps(payload: object, status: int) -> None:
    with pytest.raises(ValueError, match=r"\.$"):
        dialects.cells_from(response(payload, status))


@pytest.mark.parametrize(
    ("payload", "cell"),
    [
        ({"key": "k", "value": "x", "version": 3}, Cell("x", 3)),
        ({"value": {"value": "x", "version": 3}}, Cell("x", 3)),
        ({"k": "x"}, Cell("x", 0)),
        ({"status": "ok", "data": {"value": "x"}}, Cell("x", 0)),
        ("x", Cell("x", 0)),
        (b"x", Cell("x", 0)),
        ({"value": [1, {"a": None}]}, Cell('[1,{"a":null}]', 0)),
        ({"value": None, "version": 7}, Cell("null", 7)),
        ({"value": None}, None),
        ({"found": False}, None),
    ],
)
def test_reads(payload: object, cell: Cell | None) -> None:
    seen = dialects.seen_from(response(payload, content_type="text/plain"), 1900.0, "k")
    assert (seen.responded, seen.cell, seen.ended_ms) == (True, cell, 2000.0)


def test_reads_without_a_value() -> None:
    absent = dialects.seen_from(response({"error": "no such key"}, 404), 0.0, "k")
    assert (absent.responded, absent.cell) == (True, None)
    for strange in (
        response({"status": "ok"}),
        response(b"<html>", content_type="text/html"),
        response({"error": "no"}, 503),
    ):
        seen = dialects.seen_from(strange, 0.0, "k")
        assert not seen.responded
        assert seen.detail


@pytest.mark.parametrize(
    ("payload", "status", "outcome", "detail"),
    [
        ({"status": "success", "acks": 3}, 200, Outcome.COMMITTED, ""),
        (b"stored", 201, Outcome.COMMITTED, ""),
        ({"outcome": "committed"}, 200, Outcome.COMMITTED, ""),
        ({"outcome": "accepted", "acks": 1}, 200, Outcome.UNKNOWN, "The write was accepted and is not committed yet."),
        ({"success": False, "error": "no quorum"}, 200, Outcome.UNKNOWN, "no quorum"),
        ({"status": "error", "message": "no quorum"}, 200, Outcome.UNKNOWN, "no quorum"),
        (b"", 302, Outcome.UNKNOWN, "The server responded with HTTP status 302."),
        ({"error": "key is missing"}, 400, Outcome.NOT_WRITTEN, "key is missing"),
        ({"detail": "a follower"}, 403, Outcome.NOT_WRITTEN, "a follower"),
        ({"detail": "no quorum"}, 503, Outcome.UNKNOWN, "no quorum"),
        ({"detail": "no quorum", "outcome": "not_written"}, 503, Outcome.NOT_WRITTEN, "no quorum"),
        ({"detail": "too late", "outcome": "unknown"}, 504, Outcome.UNKNOWN, "too late"),
    ],
)
def test_outcomes_of_writes(payload: object, status: int, outcome: Outcome, detail: str) -> None:
    written = dialects.written_from(response(payload, status), 0.0)
    assert (written.outcome, written.detail) == (outcome, detail)


def test_requested_acknowledgements() -> None:
    accepted = response({"outcome": "accepted", "acks": 2})
    assert dialects.written_from(accepted, 0.0, wanted_acks=2).outcome is Outcome.COMMITTED
    assert dialects.written_from(accepted, 0.0, wanted_acks=3).outcome is Outcome.UNKNOWN


def test_deleting_what_is_not_there_is_done() -> None:
    gone = dialects.written_from(response({"error": "no such key"}, 404), 0.0, deleting=True)
    assert (gone.outcome, gone.absent) == (Outcome.COMMITTED, True)


def test_fields_of_receipts() -> None:
    payload = {
        "version": 7,
        "session": "1.7",
        "acked_by": [{"node": "follower2", "ms": 3.5}, "follower1"],
        "delays_ms": {"follower2": 3.1},
    }
    written = dialects.written_from(response(payload), 1990.0)
    assert (written.version, written.session, written.latency_ms) == (7, "1.7", 10.0)
    assert written.acked_by == (Acknowledgement("follower2", 3.5),)
    assert written.delays_ms == {"follower2": 3.1}
