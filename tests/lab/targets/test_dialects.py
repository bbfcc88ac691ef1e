"""Dialects as the user names them, and the responses of retinue's own nodes."""

import json

import pytest

from retinue.client.exchange import Response
from retinue.core.events import Outcome
from retinue.errors import SettingsError
from retinue.lab.histories.replicas import Cell
from retinue.lab.targets.contract import Acknowledgement
from retinue.lab.targets.dialects import DIALECTS, named_dialect
from retinue.lab.targets.retinue_responses import cell_from, cells_from, written_from

KEY, VALUE = "a/b ?&é", '{key} "x"&'


@pytest.mark.parametrize(
    ("route", "path", "body"),
    [
        ("POST /put", "/put", {"key": KEY, "value": VALUE}),
        ("PUT /kv/{key}", "/kv/a%2Fb%20%3F%26%C3%A9", {"value": VALUE}),
        ("POST /set/{key}/{value}", "/set/a%2Fb%20%3F%26%C3%A9/%7Bkey%7D%20%22x%22%26", None),
        ("POST /set?k={key}&v={value}", "/set?k=a%2Fb%20%3F%26%C3%A9&v=%7Bkey%7D%20%22x%22%26", None),
        ('POST /put {"name": "{key}", "data": ["{value}", 1]}', "/put", {"name": KEY, "data": [VALUE, 1]}),
        ('POST /put {"{key}": "{value}"}', "/put", {KEY: VALUE}),
    ],
)
def test_key_and_value_go_where_the_route_puts_them(route, path, body):
    write = named_dialect(f"{route}, GET /get/{{key}}").write
    assert (write.address(KEY, VALUE), write.body(KEY, VALUE)) == (path, body)


@pytest.mark.parametrize(
    ("others", "dump", "delete"),
    [
        ("", "None", "None"),
        (", GET /everything", "GET /everything", "None"),
        (", DELETE /kv/{key}", "None", "DELETE /kv/{key}"),
        (",POST /remove", "None", "POST /remove"),
        (", POST /all, POST /drop", "POST /all", "POST /drop"),
    ],
)
def test_dump_and_delete_are_optional(others, dump, delete):
    dialect = named_dialect(f"POST /put, GET /fetch/{{key}}{others}")
    assert (str(dialect.dump), str(dialect.delete)) == (dump, delete)
    assert named_dialect(dialect.routes) == dialect


@pytest.mark.parametrize("name", DIALECTS)
def test_dialects_by_name(name):
    assert named_dialect(name)[1:] == named_dialect(DIALECTS[name].routes)[1:]


@pytest.mark.parametrize(
    ("wrong", "message"),
    [
        ("esperanto", "is not known: use --dialect canonical"),
        ("POST /put", "is not known"),
        ("POST /put, GET /fetch/{key}, everything", "is not known"),
        ("POST /put/{name}, GET /fetch/{key}", "has {name}, which cannot be filled in"),
        ("POST /put, GET /fetch/{value}", "has {value}, which cannot be filled in"),
        ("POST /put {'k': 1}, GET /fetch/{key}", "is not JSON"),
    ],
)
def test_a_dialect_that_cannot_be_used(wrong, message):
    with pytest.raises(SettingsError, match="--dialect") as refused:
        named_dialect(wrong)
    assert message in refused.value.detail


# --- the responses of retinue ---


def response(payload: object, status: int = 200) -> Response:
    return Response(status, {}, payload if isinstance(payload, bytes) else json.dumps(payload).encode(), 2.0)


def test_reads_and_dumps():
    assert cell_from(response({"key": "k", "value": [1, {"a": None}], "version": 3})) == Cell('[1,{"a":null}]', 3)
    assert cell_from(response({"error": "no such key"}, 404)) is None
    rows = {"a": {"value": "x", "version": 3}, "b": {"value": None, "version": 7}}
    assert cells_from(response(rows)) == {"a": Cell("x", 3), "b": Cell("null", 7)}


@pytest.mark.parametrize("parse", [cell_from, cells_from])
@pytest.mark.parametrize("strange", [response({"status": "ok"}), response(b"<html>"), response({"error": "no"}, 503)])
def test_other_responses_are_failures(parse, strange):
    with pytest.raises(ValueError, match=r"\w"):
        parse(strange)


@pytest.mark.parametrize(
    ("payload", "status", "outcome", "detail"),
    [
        ({"outcome": "committed"}, 200, Outcome.COMMITTED, ""),
        ({"outcome": "accepted", "acks": 1}, 200, Outcome.UNKNOWN, "The write was accepted and is not committed yet."),
        (b"", 302, Outcome.UNKNOWN, "The server responded with HTTP status 302."),
        ({"error": "key is missing"}, 400, Outcome.NOT_WRITTEN, "key is missing"),
        ({"detail": "a follower"}, 403, Outcome.NOT_WRITTEN, "a follower"),
        ({"detail": "no quorum"}, 503, Outcome.UNKNOWN, "no quorum"),
        ({"detail": "no quorum", "outcome": "not_written"}, 503, Outcome.NOT_WRITTEN, "no quorum"),
        ({"detail": "too late", "outcome": "unknown"}, 504, Outcome.UNKNOWN, "too late"),
    ],
)
def test_outcomes_of_writes(payload: object, status: int, outcome: Outcome, detail: str) -> None:
    written = written_from(response(payload, status), 0.0)
    assert (written.outcome, written.detail) == (outcome, detail)


def test_requested_acknowledgements() -> None:
    accepted = response({"outcome": "accepted", "acks": 2})
    assert written_from(accepted, 0.0, wanted_acks=2).outcome is Outcome.COMMITTED
    assert written_from(accepted, 0.0, wanted_acks=3).outcome is Outcome.UNKNOWN


def test_deleting_what_is_not_there_is_done() -> None:
    gone = written_from(response({"error": "no such key"}, 404), 0.0, deleting=True)
    assert (gone.outcome, gone.absent) == (Outcome.COMMITTED, True)


def test_fields_of_receipts() -> None:
    payload = {
        "version": 7,
        "session": "1.7",
        "acked_by": [{"node": "follower2", "ms": 3.5}],
        "delays_ms": {"follower2": 3.1},
    }
    written = written_from(response(payload), 1990.0)
    assert (written.version, written.session, written.latency_ms) == (7, "1.7", 10.0)
    assert written.acked_by == (Acknowledgement("follower2", 3.5),)
    assert written.delays_ms == {"follower2": 3.1}
