"""How a server is asked, and what its answers mean: the dialects of the labs, and the requests that the user names.

Answers may have any shape: known members are used, and none is required.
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


class Form(NamedTuple):
    """One request, such as `GET /get/{key}`. The value goes into the JSON body, and so does a key without a place."""

    method: str
    path: str

    def __str__(self) -> str:
        return f"{self.method} {self.path}"

    def address(self, key: str) -> str:
        """The path for a key. Raises `BadRequest` for a key that is not UTF-8."""
        return self.path.replace("{key}", quoted(key))

    def body(self, key: str, value: str | None = None) -> dict[str, str] | None:
        """What is sent for this key, and value if it is a write; `None` for nothing."""
        members = {} if "{key}" in self.path else {"key": key}
        return (members if value is None else members | {"value": value}) or None


class Dialect(NamedTuple):
    """The requests of one server: write, read, everything that a node has, and delete (`None`: it cannot)."""

    name: str
    write: Form
    read: Form
    dump: Form
    delete: Form | None = None

    def __str__(self) -> str:
        return f"{self.name} ({', '.join(str(form) for form in self[1:] if form is not None)})"


def _forms(text: str) -> list[Form]:
    return [Form(*request.split()) for request in text.split(",")]


DIALECTS = {
    name: Dialect(name, *_forms(requests))
    for name, requests in {
        "canonical": "PUT /kv/{key}, GET /kv/{key}, GET /dump, DELETE /kv/{key}",
        "set": "POST /set, GET /get/{key}, GET /all, DELETE /delete/{key}",
        "write": "POST /write, GET /read?key={key}, GET /dump",
    }.items()
}

_READS = _forms("GET /kv/{key}, GET /get/{key}, GET /get?key={key}, GET /read?key={key}, GET /read/{key}")
_DUMPS = _forms("GET /dump, GET /all, GET /data, GET /store, GET /kv")
_DELETES = _forms("DELETE /kv/{key}, DELETE /delete/{key}, DELETE /delete?key={key}, POST /delete")
"""Other forms that a server may have in its OpenAPI description, in place of those of its dialect."""

HOW_TO_NAME = (
    f"--dialect {', '.join(map(str, DIALECTS.values()))}; or its own requests to write, read, show everything and "
    'delete, such as --dialect "POST /set, GET /get/{key}, GET /all, DELETE /delete/{key}"'
)


def named_dialect(text: str) -> Dialect:
    """The dialect of this name, or of these requests. Raises `SettingsError` for what is neither."""
    if text in DIALECTS:
        return DIALECTS[text]
    if re.fullmatch(r"[A-Z]+ /\S*(, *[A-Z]+ /\S*){2,3}", text):
        return Dialect("of its own", *_forms(text))
    raise SettingsError(f"--dialect={text} is not known: use {HOW_TO_NAME}.")


def described_dialect(paths: Mapping[str, object], dialects: Iterable[Dialect]) -> Dialect | None:
    """The first of these dialects whose write an OpenAPI description has, with the other requests as described."""
    offered = {
        (method.upper(), re.sub(r"\{[^}]*\}", "{key}", path))
        for path, methods in paths.items()
        if isinstance(methods, dict)
        for method in methods
    }

    def first(*forms: Form | None) -> Form | None:
        return next((form for form in forms if form and (form.method, form.path.partition("?")[0]) in offered), None)

    for dialect in dialects:
        read = first(dialect.read, *_READS)
        if first(dialect.write) and read:
            dump, delete = first(dialect.dump, *_DUMPS), first(dialect.delete, *_DELETES)
            return dialect._replace(read=read, dump=dump or dialect.dump, delete=delete)
    return None


# --- what answers mean ---


def sentence_of(reply: Response) -> str:
    """What a failure says, else its status."""
    told = reply.told
    said = next((told[name] for name in ("detail", "error", "message") if isinstance(told.get(name), str)), "")
    return redact(said) or f"The server answered with HTTP status {reply.status}."


def written_from(
    reply: Response, begun_ms: float, *, deleting: bool = False, wanted_acks: int | None = None
) -> Written:
    """The answer to a write. `wanted_acks`: how many acknowledgements this write asked for, where it did."""
    told = reply.told
    ended_ms = reply.ended_s * MS
    if deleting and reply.status == 404:
        return Written(outcome=Outcome.COMMITTED, begun_ms=begun_ms, ended_ms=ended_ms, absent=True)
    outcome, detail = _outcome(reply, told, wanted_acks)
    delays, session = told.get("delays_ms"), told.get("session")
    return Written(
        outcome=outcome,
        begun_ms=begun_ms,
        ended_ms=ended_ms,
        version=_version_of(told),
        acked_by=tuple(_acknowledgements(told.get("acked_by"))),
        delays_ms=delays if isinstance(delays, dict) else None,
        session=session if isinstance(session, str) else "",
        detail=detail,
        status=reply.status,
    )


def _outcome(reply: Response, told: Mapping[str, Any], wanted_acks: int | None) -> tuple[Outcome, str]:
    status, said = reply.status, told.get("outcome")
    if status >= 500:
        return (Outcome.NOT_WRITTEN if said == NOT_WRITTEN else Outcome.UNKNOWN), sentence_of(reply)
    if status >= 400:
        return (Outcome.UNKNOWN if said == UNKNOWN else Outcome.NOT_WRITTEN), sentence_of(reply)
    if not 200 <= status < 300 or told.get("success") is False or told.get("status") in _FAILURES:
        return Outcome.UNKNOWN, sentence_of(reply)
    if said == "accepted" and (wanted_acks is None or _count(told.get("acks")) < wanted_acks):
        return Outcome.UNKNOWN, "The write was accepted and is not committed yet."
    return Outcome.COMMITTED, ""


def seen_from(reply: Response, begun_ms: float, key: str) -> Seen:
    """The answer to a read of `key`."""
    ended_ms, session = reply.ended_s * MS, reply.headers.get("retinue-session", "")
    try:
        cell = None if reply.status == 404 else _found(_decoded(reply), key)
    except ValueError as error:
        return Seen(begun_ms=begun_ms, ended_ms=ended_ms, answered=False, detail=str(error), status=reply.status)
    return Seen(begun_ms=begun_ms, ended_ms=ended_ms, answered=True, cell=cell, session=session)


def cells_from(reply: Response) -> dict[str, Cell]:
    """The cells in the answer to a dump. Raises `ValueError` with one sentence if it has none of the known shapes."""
    return {key: cell for key, raw in _rows(_decoded(reply)).items() if (cell := _cell(raw)) is not None}


def _decoded(reply: Response) -> Any:
    """The body as JSON, or as plain text if it is no JSON. Raises `ValueError` for a failure and for a web page."""
    if not 200 <= reply.status < 300:
        raise ValueError(sentence_of(reply))
    try:
        return reply.json()
    except ValueError:
        if "text/html" in reply.headers.get("content-type", ""):
            raise ValueError("The answer is a web page, not a value.") from None
        return reply.body.decode("utf-8", "replace")


def _found(told: Any, key: str) -> Cell | None:
    """The cell in the answer to a read."""
    if not isinstance(told, dict):
        return _cell(told)
    if "value" in told:
        inner = told["value"]
        return _cell(inner if isinstance(inner, dict) and "value" in inner else told)
    if key in told:
        return _cell(told[key])
    for wrapper in ("data", "result"):
        if wrapper in told:
            return _found(told[wrapper], key)
    if told.get("found") is False or told.get("exists") is False:
        return None
    raise ValueError("The answer has no value.")


def _rows(told: Any) -> Mapping[str, Any]:
    """What a dump has under each key. Raises `ValueError` for an unknown shape."""
    if isinstance(told, list):
        if not all(isinstance(row, dict) and isinstance(row.get("key"), str) for row in told):
            raise ValueError("The answer is a list, but not one of keys and values.")
        return {row["key"]: row for row in told}
    if not isinstance(told, dict):
        raise ValueError("The answer is not an object of keys and values.")
    if all(_has_value(row) for row in told.values()):
        return told
    for wrapper in _WRAPPERS:
        inner = told.get(wrapper)
        if isinstance(inner, dict | list) and not _has_value(inner):
            rows, versions = _rows(inner), told.get("versions")
            if not isinstance(versions, dict):
                return rows
            return {
                key: row if _has_value(row) else {"value": row, "version": versions.get(key)}
                for key, row in rows.items()
            }
    return told


def _has_value(row: Any) -> bool:
    return isinstance(row, dict) and "value" in row


def _cell(raw: Any) -> Cell | None:
    """A cell out of `{"value", "version"}`, `[value, version]` or a plain value; `None` for a deleted or absent one."""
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


def _version_of(told: Mapping[str, Any]) -> int:
    inner = told.get("data")
    return _count(told.get("version")) or (_count(inner.get("version")) if isinstance(inner, dict) else 0)


def _count(number: object) -> int:
    return number if isinstance(number, int) and not isinstance(number, bool) and number > 0 else 0


def _is_number(value: object) -> bool:
    return isinstance(value, int | float) and not isinstance(value, bool)


def _acknowledgements(told: object) -> Iterator[Acknowledgement]:
    for item in told if isinstance(told, list) else ():
        if isinstance(item, dict) and isinstance(item.get("node"), str) and _is_number(item.get("ms")):
            yield Acknowledgement(item["node"], float(item["ms"]))
