"""HTTP dialects: the routes of a server's API, built in or given by the user, and the parsing of its responses.

Responses may have any schema: known fields are used, and none is required.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, NamedTuple

import msgspec

from retinue.checking.replicas import Cell
from retinue.client.exchange import Response, quoted
from retinue.core.events import Outcome
from retinue.errors import NOT_WRITTEN, UNKNOWN, SettingsError
from retinue.lab.targets.contract import Acknowledgement, Seen, Written
from retinue.redaction import redact

MS = 1000.0

_FAILURES = ("error", "failed", "failure", "fail")
_WRAPPERS = ("data", "store", "items", "entries", "kv", "dump", "all", "values", "result", "state")


class Route(NamedTuple):
    """A route, such as `GET /get/{key}`. The JSON body has the value, and the key unless it is in the path."""

    method: str
    path: str

    def __str__(self) -> str:
        return f"{self.method} {self.path}"

    def address(self, key: str) -> str:
        """The path for a key. Raises `BadRequest` for a key that is not UTF-8."""
        return self.path.replace("{key}", quoted(key))

    def body(self, key: str, value: str | None = None) -> dict[str, str] | None:
        """The JSON body for this key, with the value if it is a write; `None` if there is no body."""
        fields = {} if "{key}" in self.path else {"key": key}
        return (fields if value is None else fields | {"value": value}) or None


class Dialect(NamedTuple):
    """A server's routes to write, read, dump and delete (`None` if it cannot)."""

    name: str
    write: Route
    read: Route
    dump: Route
    delete: Route | None = None

    def __str__(self) -> str:
        return f"{self.name} ({', '.join(str(route) for route in self[1:] if route is not None)})"


def _routes(text: str) -> list[Route]:
    return [Route(*request.split()) for request in text.split(",")]


DIALECTS = {
    name: Dialect(name, *_routes(requests))
    for name, requests in {
        "canonical": "PUT /kv/{key}, GET /kv/{key}, GET /dump, DELETE /kv/{key}",
        "set": "POST /set, GET /get/{key}, GET /all, DELETE /delete/{key}",
        "write": "POST /write, GET /read?key={key}, GET /dump",
    }.items()
}

_READS = _routes("GET /kv/{key}, GET /get/{key}, GET /get?key={key}, GET /read?key={key}, GET /read/{key}")
_DUMPS = _routes("GET /dump, GET /all, GET /data, GET /store, GET /kv")
_DELETES = _routes("DELETE /kv/{key}, DELETE /delete/{key}, DELETE /delete?key={key}, POST /delete")
"""Alternative routes that a server's OpenAPI description may have instead of its dialect's."""

HOW_TO_NAME = (
    f"--dialect {', '.join(map(str, DIALECTS.values()))}; or its own routes to write, read, dump and "
    'delete, such as --dialect "POST /set, GET /get/{key}, GET /all, DELETE /delete/{key}"'
)


def named_dialect(text: str) -> Dialect:
    """Parse a dialect name or a list of routes. Raises `SettingsError` for anything else."""
    if text in DIALECTS:
        return DIALECTS[text]
    if re.fullmatch(r"[A-Z]+ /\S*(, *[A-Z]+ /\S*){2,3}", text):
        return Dialect("of its own", *_routes(text))
    raise SettingsError(f"--dialect={text} is not known: use {HOW_TO_NAME}.")


def described_dialect(paths: Mapping[str, object], dialects: Iterable[Dialect]) -> Dialect | None:
    """The first dialect whose write route is in an OpenAPI description, with its other routes as described there."""
    offered = {
        (method.upper(), re.sub(r"\{[^}]*\}", "{key}", path))
        for path, methods in paths.items()
        if isinstance(methods, dict)
        for method in methods
    }

    def first(*routes: Route | None) -> Route | None:
        return next(
            (route for route in routes if route and (route.method, route.path.partition("?")[0]) in offered), None
        )

    for dialect in dialects:
        read = first(dialect.read, *_READS)
        if first(dialect.write) and read:
            dump, delete = first(dialect.dump, *_DUMPS), first(dialect.delete, *_DELETES)
            return dialect._replace(read=read, dump=dump or dialect.dump, delete=delete)
    return None


# --- parsing responses ---


def error_message(response: Response) -> str:
    """The error message in a response, or else its status."""
    body = response.json_object
    message = next((body[name] for name in ("detail", "error", "message") if isinstance(body.get(name), str)), "")
    return redact(message) or f"The server responded with HTTP status {response.status}."


def written_from(
    response: Response, begun_ms: float, *, deleting: bool = False, wanted_acks: int | None = None
) -> Written:
    """Parse the response to a write. `wanted_acks`: the number of acknowledgements it requested, if any."""
    body = response.json_object
    ended_ms = response.ended_s * MS
    if deleting and response.status == 404:
        return Written(outcome=Outcome.COMMITTED, begun_ms=begun_ms, ended_ms=ended_ms, absent=True)
    outcome, detail = _outcome(response, body, wanted_acks)
    delays, session = body.get("delays_ms"), body.get("session")
    return Written(
        outcome=outcome,
        begun_ms=begun_ms,
        ended_ms=ended_ms,
        version=_version_of(body),
        acked_by=tuple(_acknowledgements(body.get("acked_by"))),
        delays_ms=delays if isinstance(delays, dict) else None,
        session=session if isinstance(session, str) else "",
        detail=detail,
        status=response.status,
    )


def _outcome(response: Response, body: Mapping[str, Any], wanted_acks: int | None) -> tuple[Outcome, str]:
    status, reported = response.status, body.get("outcome")
    if status >= 500:
        return (Outcome.NOT_WRITTEN if reported == NOT_WRITTEN else Outcome.UNKNOWN), error_message(response)
    if status >= 400:
        return (Outcome.UNKNOWN if reported == UNKNOWN else Outcome.NOT_WRITTEN), error_message(response)
    if not 200 <= status < 300 or body.get("success") is False or body.get("status") in _FAILURES:
        return Outcome.UNKNOWN, error_message(response)
    if reported == "accepted" and (wanted_acks is None or _count(body.get("acks")) < wanted_acks):
        return Outcome.UNKNOWN, "The write was accepted and is not committed yet."
    return Outcome.COMMITTED, ""


def seen_from(response: Response, begun_ms: float, key: str) -> Seen:
    """Parse the response to a read of `key`."""
    ended_ms, session = response.ended_s * MS, response.headers.get("retinue-session", "")
    try:
        cell = None if response.status == 404 else _read_cell(_decoded(response), key)
    except ValueError as error:
        return Seen(begun_ms=begun_ms, ended_ms=ended_ms, responded=False, detail=str(error), status=response.status)
    return Seen(begun_ms=begun_ms, ended_ms=ended_ms, responded=True, cell=cell, session=session)


def cells_from(response: Response) -> dict[str, Cell]:
    """Parse the response to a dump. Raises `ValueError` with a message for the user if its schema is unknown."""
    return {key: cell for key, raw in _rows(_decoded(response)).items() if (cell := _cell(raw)) is not None}


def _decoded(response: Response) -> Any:
    """The body as JSON, or else as text. Raises `ValueError` for an error status and for a web page."""
    if not 200 <= response.status < 300:
        raise ValueError(error_message(response))
    try:
        return response.json()
    except ValueError:
        if "text/html" in response.headers.get("content-type", ""):
            raise ValueError("The response is a web page, not a value.") from None
        return response.body.decode("utf-8", "replace")


def _read_cell(body: Any, key: str) -> Cell | None:
    """The cell in a read's response body."""
    if not isinstance(body, dict):
        return _cell(body)
    if "value" in body:
        inner = body["value"]
        return _cell(inner if isinstance(inner, dict) and "value" in inner else body)
    if key in body:
        return _cell(body[key])
    for wrapper in ("data", "result"):
        if wrapper in body:
            return _read_cell(body[wrapper], key)
    if body.get("found") is False or body.get("exists") is False:
        return None
    raise ValueError("The response has no value.")


def _rows(body: Any) -> Mapping[str, Any]:
    """The rows of a dump, by key. Raises `ValueError` for an unknown schema."""
    if isinstance(body, list):
        if not all(isinstance(row, dict) and isinstance(row.get("key"), str) for row in body):
            raise ValueError("The response is a list, but not one of keys and values.")
        return {row["key"]: row for row in body}
    if not isinstance(body, dict):
        raise ValueError("The response is not an object of keys and values.")
    if all(_has_value(row) for row in body.values()):
        return body
    for wrapper in _WRAPPERS:
        inner = body.get(wrapper)
        if isinstance(inner, dict | list) and not _has_value(inner):
            rows, versions = _rows(inner), body.get("versions")
            if not isinstance(versions, dict):
                return rows
            return {
                key: row if _has_value(row) else {"value": row, "version": versions.get(key)}
                for key, row in rows.items()
            }
    return body


def _has_value(row: Any) -> bool:
    return isinstance(row, dict) and "value" in row


def _cell(raw: Any) -> Cell | None:
    """A cell from `{"value", "version"}`, `[value, version]` or a bare value; `None` if deleted or absent."""
    value, version = raw, 0
    if _has_value(raw):
        if raw.get("deleted") is True or raw.get("tombstone") is True:
            return None
        value, version = raw["value"], _version_of(raw)
    elif isinstance(raw, list) and len(raw) == 2 and isinstance(raw[1], int):
        value, version = raw[0], _count(raw[1])
    if value is None and not version:
        return None
    return Cell(value if isinstance(value, str) else msgspec.json.encode(value).decode(), version)


def _version_of(body: Mapping[str, Any]) -> int:
    inner = body.get("data")
    return _count(body.get("version")) or (_count(inner.get("version")) if isinstance(inner, dict) else 0)


def _count(number: object) -> int:
    return number if isinstance(number, int) and not isinstance(number, bool) and number > 0 else 0


def _is_number(value: object) -> bool:
    return isinstance(value, int | float) and not isinstance(value, bool)


def _acknowledgements(body: object) -> Iterator[Acknowledgement]:
    for item in body if isinstance(body, list) else ():
        if isinstance(item, dict) and isinstance(item.get("node"), str) and _is_number(item.get("ms")):
            yield Acknowledgement(item["node"], float(item["ms"]))
