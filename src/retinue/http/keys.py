"""Key routes: put, get, delete, renew, batch, and the state of a version.

The compatibility routes use `write_one`, `delete_one` and `read_one` too. The handlers of one key run without a task:
see the rules in `fast_path.py`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from typing import TYPE_CHECKING, Any, Literal

import msgspec
from msgspec import UNSET
from starlette.responses import Response

from retinue.core.collection import HASH
from retinue.core.entries import Change, CollectionRow, Encoding, Kind
from retinue.core.events import Outcome
from retinue.errors import BadRequest, CollectionTooLarge, ConditionFailed, InvalidValue, KeyNotFound
from retinue.http import expiry
from retinue.http.collections import TYPE_HEADER, count_of, json_from_collection, no_bytes, type_of
from retinue.http.etags import entity_tag, matches, parse_tags, provisional_tag
from retinue.http.requests import LARGE_BODY_BYTES
from retinue.http.responses import BYTES, JsonResponse
from retinue.http.schemas import (
    AckedBy,
    BatchBody,
    BatchItem,
    FoundAnswer,
    PutQuery,
    ReadQuery,
    ReceiptAnswer,
    RenewQuery,
    ValueBody,
    Version,
    WriteQuery,
    validate,
)
from retinue.http.values import checked_key, json_from_stored
from retinue.parsing import acknowledgements

if TYPE_CHECKING:
    from retinue.core.events import Condition
    from retinue.http.requests import NodeRequest
    from retinue.node.node import ReadResponse, Receipt

# Looking up an enum member on every request is slow.
_PUT, _JSON, _COMMITTED = Kind.PUT, Encoding.JSON, Outcome.COMMITTED

# A receipt echoes the value up to this size.
ECHO_LIMIT_BYTES = 4096

VARY = (b"vary", b"accept")


async def put_key(request: NodeRequest) -> Response:
    """Store a value."""
    key = request.key_in_path()
    if b"content-range" in request.headers:
        raise BadRequest("A PUT replaces the whole value: send all of it, without Content-Range.")
    return await write_one(request, Change(_PUT, key, *await _value_of_put(request)))


async def delete_key(request: NodeRequest) -> Response:
    """Delete an existing key."""
    return await delete_one(request, request.key_in_path(), "success")


async def renew_key(request: NodeRequest) -> Response:
    """Restart or remove the TTL of an existing key. It keeps its value, and gets a new version."""
    key, query = request.key_in_path(), request.query(RenewQuery)
    if "ttl" not in query or await request.read_body(request.node.limits.value_bytes):
        raise BadRequest("A PATCH changes only the TTL: send ?ttl=SECONDS or ?ttl=none, and no body.")
    # This change is never stored. Its kind keeps its fingerprint apart from that of a put.
    renewal = (Change(Kind.NOOP, key, expires_ms=0 if query["ttl"] == "none" else expiry.ttl_ms(query["ttl"])),)
    (stamped,) = expiry.stamped(renewal)
    receipt = await request.node.renew(
        key,
        stamped.expires_ms,
        condition=_condition_on_existing(request, "renewal"),
        db=query.get("db", 0),
        request_id=request.request_id(),
        fingerprint=expiry.fingerprint(renewal, query.get("db", 0)),
        acks=_acks(request, query),
        timeout_ms=query.get("timeout_ms"),
        traced=query.get("trace") == 1,
        attempt=request.attempt(),
    )
    body = _receipt_body(receipt, "Renewal")
    body.key, body.expires_ms = key, expiry.first_expiry(request, receipt, (stamped,))
    return _receipt_response(body)


async def get_key(request: NodeRequest) -> Response:
    """Read a value, as JSON or as raw bytes."""
    found = await read_one(request, request.key_in_path(), ReadQuery, default_level(request))
    if b"if-match" in request.headers and not _matches_header(request, found, b"if-match"):
        is_uncertain = not found.session and not request.node.cluster.serving
        if is_uncertain and (found.row.version, None) in parse_tags(request.headers[b"if-match"]):
            # The tag is of a committed version, and this node does not know yet whether its row is that one.
            found = await request.node.read(found.key, "local", db=request.db, session=(0, found.row.version))
        if not _matches_header(request, found, b"if-match"):
            raise _condition_failed(found)
    if b"if-none-match" in request.headers and _matches_header(request, found, b"if-none-match"):
        response = Response(None, 304, _read_headers(found))
    elif b"accept" in request.headers and request.prefers(BYTES):
        if found.row.encoding >= HASH:
            raise no_bytes(found.key, found.row)
        response = Response(found.row.value, 200, _read_headers(found), BYTES)
    else:
        response = read_response(request, found)
    response.raw_headers.append(VARY)
    return response


def _matches_header(request: NodeRequest, found: ReadResponse, header: bytes) -> bool:
    """Whether a conditional header matches. A session read returns no uncommitted value but its token's write."""
    is_certain = bool(found.session) or "min_version" in request.query(ReadQuery)
    return matches(request.headers[header], found.row.version, found.row.epoch, committed=is_certain)


def _condition_failed(found: ReadResponse) -> ConditionFailed:
    """The error for a read whose `If-Match` fails. It reports the version only if that is committed."""
    committed = {"current": found.row.version, "session": found.session} if found.session else {}
    return ConditionFailed(
        f"If-Match does not match the value of key {found.key!r} on this node: read it without that header.",
        key=found.key,
        **committed,
    )


async def write_one(request: NodeRequest, change: Change) -> Response:
    """Store one value and return its receipt. `change.expires_ms` is the TTL that the body gave, if any."""
    condition, query = request.condition(), request.query(PutQuery)
    if condition is not None and condition.versions and change.encoding == _JSON and change.value[:1] in (b"{", b"["):
        # A read-modify-write that ignores `type` would replace a collection by its JSON.
        condition = msgspec.structs.replace(condition, no_collection=True)
    if "ttl" in query and not change.expires_ms:
        change = msgspec.structs.replace(change, expires_ms=expiry.ttl_ms(query["ttl"]))
    options = {} if condition is None else {"condition": condition, "attempt": request.attempt()}
    try:
        if change.expires_ms:
            body = await _write_with_ttl(request, query, (change,), "Write", **options)
        else:
            body = _receipt_body(await _write(request, query, (change,), **options), "Write")
    except KeyNotFound as error:
        # For a PUT with `If-Match: *` an absent key is a failed condition (412), not a missing resource (404).
        raise ConditionFailed("If-Match: * failed: the key does not exist.", current=0, **error.fields) from None
    body.key = change.key
    if len(change.value) <= ECHO_LIMIT_BYTES:
        body.value, body.encoding = json_from_stored(change.value, change.encoding)
    return _receipt_response(body)


async def delete_one(request: NodeRequest, key: str, status: Literal["success", "deleted"]) -> Response:
    """Delete one key and return its receipt, with this `status` field."""
    if request.is_json():
        await request.read_object_with_value(may_be_empty=True)  # It may name a quorum.
    condition, changes = _condition_on_existing(request, "delete"), (Change(Kind.DELETE, key),)
    receipt = await _write(request, request.query(WriteQuery), changes, condition=condition, attempt=request.attempt())
    body = _receipt_body(receipt, "Delete")
    body.key, body.status = key, status
    return _receipt_response(body)


def _condition_on_existing(request: NodeRequest, operation: str) -> Condition | None:
    condition = request.condition()
    if condition is not None and condition.absent:
        raise BadRequest(f"A {operation} cannot require that the key is absent: omit If-None-Match.")
    return condition


def _write(
    request: NodeRequest, query: dict[str, Any], changes: tuple[Change, ...], **options: Any
) -> Awaitable[Receipt]:
    """Submit a write with the options from the query and the headers."""
    return request.node.write(
        changes,
        db=query.get("db", 0),
        request_id=request.request_id(),
        acks=_acks(request, query) if query else None,
        timeout_ms=query.get("timeout_ms"),
        traced=query.get("trace") == 1,
        **options,
    )


async def _write_with_ttl(
    request: NodeRequest, query: dict[str, Any], changes: tuple[Change, ...], operation: str, **options: Any
) -> ReceiptAnswer:
    """Write changes whose `expires_ms` is still a TTL."""
    stamped = expiry.stamped(changes)
    fingerprint = expiry.fingerprint(changes, query.get("db", 0)) if b"idempotency-key" in request.headers else None
    receipt = await _write(request, query, stamped, fingerprint=fingerprint, **options)
    body = _receipt_body(receipt, operation)
    body.expires_ms = expiry.first_expiry(request, receipt, stamped)
    return body


def _acks(request: NodeRequest, query: dict[str, Any]) -> int | None:
    """The acknowledgements that the parameter `w` requests."""
    if "w" not in query:
        return None
    followers = len(request.node.members) - 1
    acks = acknowledgements(query["w"], followers)
    if acks > followers and request.node.cluster.role == "leader":
        raise BadRequest(f"w must be a number from 0 to {followers} (the followers), majority or all.")
    return acks


def _receipt_body(receipt: Receipt, operation: str) -> ReceiptAnswer:
    result = receipt.result
    committed = result.outcome is _COMMITTED
    needed = result.acked_by[: result.required]
    # Positional, because keyword arguments would take twice as long.
    body = ReceiptAnswer(
        "success",
        f"{operation} successful" if committed else f"{operation} accepted, not committed yet",
        "committed" if committed else "accepted",
        committed,
        result.version,
        result.epoch,
        f"{result.epoch}.{result.version}",
        result.acks,
        result.acks,
        result.required,
        [AckedBy(node, _to_microsecond(ms)) for node, ms in result.acked_by],
        _to_microsecond(max([ms for _, ms in needed])) if needed else 0.0,
        _to_microsecond(receipt.total_time_ms),
    )
    if receipt.delays_ms is not None:
        body.delays_ms = receipt.delays_ms
    if result.replayed:
        body.replayed = True
    return body


def _to_microsecond(ms: float) -> float:
    """Round a duration to microseconds. `round` takes four times as long."""
    return int(ms * 1000 + 0.5) / 1000


def _receipt_response(receipt: ReceiptAnswer) -> Response:
    timing = f"replication;dur={receipt.replication_time_ms:.3f}, total;dur={receipt.total_time_ms:.3f}"
    tag = entity_tag(receipt.version) if receipt.committed else provisional_tag(receipt.version, receipt.epoch)
    return JsonResponse(receipt, headers={"etag": tag, "server-timing": timing})


def default_level(request: NodeRequest) -> str | None:
    """The level of a read that names none. A node that forwards never falls back on its own copy."""
    return "committed" if request.may_be_forwarded else None


def read_one(request: NodeRequest, key: str, schema: type[ReadQuery], default: str | None) -> Awaitable[ReadResponse]:
    """Read a key at the level and session of the query, or at the level `default`. Raises as `Node.read`."""
    node, query = request.node, request.query(schema)
    session = session_of(query["min_version"]) if "min_version" in query else None
    level = query.get("read", default)
    return node.read(key, level, db=query.get("db", 0), session=session, timeout_ms=query.get("timeout_ms"))


def session_of(token: str) -> tuple[int, int]:
    """Epoch and version of a session token; the epoch is 0 for a version alone."""
    epoch, _, version = token.rpartition(".")
    return int(epoch or 0), int(version)


def read_response(
    request: NodeRequest, found: ReadResponse, status: Literal["success"] | msgspec.UnsetType = UNSET
) -> Response:
    """Build the JSON response to a read. Raises `CollectionTooLarge`, but not for `HEAD`."""
    row = found.row
    value, encoding = json_from_stored(row.value, row.encoding)
    body = FoundAnswer(found.key, value, row.version, found.node, found.role, bool(found.session), encoding, status)
    if row.expires_ms:
        body.expires_ms = row.expires_ms
    if row.encoding >= HASH:
        assert isinstance(row, CollectionRow)
        try:
            body.value, body.type, body.count = json_from_collection(found.key, row), type_of(row), count_of(row)
        except CollectionTooLarge:
            if request.method != "HEAD":
                raise
            response = JsonResponse(None, headers=_read_headers(found))
            del response.headers["content-length"]
            return response
    return JsonResponse(body, headers=_read_headers(found))


def _read_headers(found: ReadResponse) -> dict[str, str]:
    """The `ETag` of a value that was read, its expiry, a collection's type and, if committed, the session token."""
    row = found.row
    if found.session:
        headers = {"etag": entity_tag(row.version), "retinue-session": found.session}
    else:
        headers = {"etag": provisional_tag(row.version, row.epoch)}
    if row.expires_ms:
        headers[expiry.EXPIRES_HEADER] = str(row.expires_ms)
    if row.encoding >= HASH:
        headers[TYPE_HEADER] = type_of(row)
    return headers


async def batch(request: NodeRequest) -> Response:
    """Write several keys atomically."""
    if request.condition() is not None:
        raise BadRequest(
            "A batch cannot be conditional: omit If-Match and If-None-Match, or write the keys one by one."
        )
    settings = request.settings
    document = await request.read_object(settings.batch_limit_bytes)
    request.take_quorum(document)
    query, writes = request.query(PutQuery), validate(document, BatchBody).writes
    if not 1 <= len(writes) <= settings.batch_limit:
        raise InvalidValue(f"A batch must have 1 to {settings.batch_limit} writes: split it.")
    # Only the last write of each key is applied.
    changes: dict[str, Change] = {}
    for item in writes:
        change = changes[item.key] = _change(request, item, query.get("ttl"))
        if change.encoding == _JSON and len(change.value) > LARGE_BODY_BYTES:
            await asyncio.sleep(0)  # Encoding it took a while.
    if any(change.expires_ms for change in changes.values()):
        body = await _write_with_ttl(request, query, tuple(changes.values()), "Batch", batch=True)
    else:
        body = _receipt_body(await _write(request, query, tuple(changes.values()), batch=True), "Batch")
    body.first_version, body.writes = body.version, len(changes)
    return _receipt_response(body)


def _change(request: NodeRequest, item: BatchItem, default_ttl_s: float | None) -> Change:
    key = checked_key(item.key)
    if item.delete == (item.value is not UNSET):
        raise InvalidValue('Each write of a batch must have either a value or "delete": true.')
    if item.delete:
        if item.ttl is not None:
            raise InvalidValue(f"The delete of key {key!r} cannot have a ttl: omit it.")
        return Change(Kind.DELETE, key)
    return Change(Kind.PUT, key, *request.stored(item), expiry.ttl_ms(item.ttl or default_ttl_s))


async def write_state(request: NodeRequest) -> Response:
    """Get the state of a version, to resolve a write whose outcome was unknown."""
    try:
        version = msgspec.convert(request.tail, Version, strict=False)
    except msgspec.ValidationError:
        raise BadRequest("The version must be an integer from 1 to 2^63 - 1, as in /writes/42.") from None
    return JsonResponse(request.node.write_state(version, request.db))


async def _value_of_put(request: NodeRequest) -> tuple[bytes, Encoding, int]:
    """Value, encoding and TTL of a `PUT`: the fields of a JSON body, or the raw bytes of a body of any other type."""
    if request.is_json():
        body = validate(await request.read_object_with_value(), ValueBody)
        value, encoding = request.stored(body)
        return value, encoding, 0 if body.ttl is None else expiry.ttl_ms(body.ttl)
    raw = await request.read_body(request.node.limits.value_bytes)
    if not raw and b"content-type" not in request.headers:
        raise BadRequest("The request has no body: send the value. An empty value needs a Content-Type.")
    return raw, request.node.encoding_of_bytes(raw) if request.is_bytes() else Encoding.RAW, 0
