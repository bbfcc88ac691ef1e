"""The routes of keys: write, read, delete, list, batch, and the state of a version.

The lab dialects use `write_one` and `read_one` too.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable
from typing import TYPE_CHECKING, Any, Literal

import msgspec
from msgspec import UNSET
from starlette.responses import Response

from retinue.core.entries import Change, Encoding, Kind
from retinue.core.events import Outcome
from retinue.errors import BadRequest, ConditionFailed, InvalidValue, KeyNotFound
from retinue.http.etags import entity_tag, matches, parse_tags, provisional_tag
from retinue.http.requests import checked_key
from retinue.http.responses import BYTES, LINES, JsonResponse, encode_json, streamed
from retinue.http.schemas import (
    PAGE_LIMIT,
    AckedBy,
    BatchBody,
    BatchItem,
    FoundAnswer,
    ItemAnswer,
    ListQuery,
    PageAnswer,
    ReadQuery,
    ReceiptAnswer,
    ValueBody,
    Version,
    WriteQuery,
    shaped,
)
from retinue.http.values import json_from_stored

if TYPE_CHECKING:
    from retinue.core.entries import Row
    from retinue.http.requests import NodeRequest
    from retinue.node.node import Page, ReadResponse, Receipt

PAGE_DEFAULT = 100

# A member of an enumeration costs a lookup each time.
_PUT, _DELETE, _COMMITTED = Kind.PUT, Kind.DELETE, Outcome.COMMITTED

# A receipt repeats the value up to this size.
ECHO_LIMIT_BYTES = 4096

_VARY = (b"vary", b"accept")


async def put_key(request: NodeRequest) -> Response:
    """Store a value."""
    # On the fast path this runs without a task: see the rules in `fast_path.py`.
    key = request.key_in_path()
    if b"content-range" in request.given:
        raise BadRequest("A PUT replaces the whole value: send all of it, without Content-Range.")
    return await write_one(request, Change(_PUT, key, *await _value_of_put(request)))


async def delete_key(request: NodeRequest) -> Response:
    """Remove a key that is there."""
    return await write_one(request, Change(Kind.DELETE, request.key_in_path()))


async def get_key(request: NodeRequest) -> Response:
    """Read a value, as JSON or as its bytes."""
    # On the fast path this runs without a task: see the rules in `fast_path.py`.
    found = await read_one(request, request.key_in_path(), ReadQuery)
    if b"if-match" in request.given and not _is_named(request, found, b"if-match"):
        is_uncertain = not found.session and found.role != "leader"
        if is_uncertain and (found.row.version, None) in parse_tags(request.given[b"if-match"]):
            # The tag is of a committed version, and this follower does not know yet whether its row is that one.
            found = await request.node.read(found.key, "local", session=(0, found.row.version))
        if not _is_named(request, found, b"if-match"):
            raise _changed(found)
    if b"if-none-match" in request.given and _is_named(request, found, b"if-none-match"):
        response = Response(None, 304, _found_headers(found))
    elif b"accept" in request.given and request.prefers(BYTES):
        response = Response(found.row.value, 200, _found_headers(found), BYTES)
    else:
        response = found_answer(found)
    response.raw_headers.append(_VARY)
    return response


def _is_named(request: NodeRequest, found: ReadResponse, header: bytes) -> bool:
    """Whether a header names the value. A session read shows no uncommitted value but the write of its token."""
    is_certain = bool(found.session) or "min_version" in request.query(ReadQuery)
    return matches(request.given[header], found.row.version, found.row.epoch, committed=is_certain)


def _changed(found: ReadResponse) -> ConditionFailed:
    """The error of a read whose `If-Match` names another value. It reports the version only if that is committed."""
    committed = {"current": found.row.version, "session": found.session} if found.session else {}
    return ConditionFailed(
        f"Key {found.key!r} has another value here than If-Match names: read it without that header.",
        key=found.key,
        **committed,
    )


async def write_one(
    request: NodeRequest, change: Change, deleted_status: Literal["success", "deleted"] = "success"
) -> Response:
    """Write one change and answer with its receipt. `deleted_status` is the `status` of a delete."""
    condition = request.condition()
    deletes = change.kind == _DELETE
    if condition is not None and condition.absent and deletes:
        raise BadRequest("A delete needs a value to remove: leave out If-None-Match.")
    try:
        receipt = await _write(request, (change,), condition=condition)
    except KeyNotFound as error:
        if deletes:
            raise
        # For a PUT with `If-Match: *` an absent key is a failed condition (412), not a missing resource (404).
        raise ConditionFailed("The key has no value: If-Match: * does not hold.", current=0, **error.fields) from None
    answer = _receipt_answer(receipt, "Delete" if deletes else "Write")
    answer.key = change.key
    if deletes:
        answer.status = deleted_status
    elif len(change.value) <= ECHO_LIMIT_BYTES:
        answer.value, answer.encoding = json_from_stored(change.value, change.encoding)
    return _told(answer)


def _write(request: NodeRequest, changes: tuple[Change, ...], **how: Any) -> Awaitable[Receipt]:
    """Write what the query and the headers ask for."""
    query, node, acks = request.query(WriteQuery), request.node, None
    if "w" in query:
        followers = len(node.members) - 1
        acks = acknowledgements(query["w"], followers)
        if acks > followers and node.role == "leader":
            raise BadRequest(f"w must be a number from 0 to {followers} (the followers), majority or all.")
    return node.write(
        changes,
        request_id=request.request_id(),
        acks=acks,
        timeout_ms=query.get("timeout_ms"),
        traced=query.get("trace") == 1,
        **how,
    )


def acknowledgements(w: int | str, followers: int) -> int:
    """How many followers must have a write before it is answered.

    `majority` is a majority of all nodes: the leader counts as one of them, so it takes half of the nodes besides.
    """
    if isinstance(w, str):
        return followers if w == "all" else (followers + 1) // 2
    return w


def _receipt_answer(receipt: Receipt, what: str) -> ReceiptAnswer:
    result = receipt.result
    committed = result.outcome is _COMMITTED
    needed = result.acked_by[: result.required]
    # By position, because keyword arguments would double the time that this takes.
    answer = ReceiptAnswer(
        "success",
        f"{what} successful" if committed else f"{what} accepted, not committed yet",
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
        answer.delays_ms = receipt.delays_ms
    if result.replayed:
        answer.replayed = True
    return answer


def _to_microsecond(ms: float) -> float:
    """A duration, rounded for the answer. `round` takes four times as long."""
    return int(ms * 1000 + 0.5) / 1000


def _told(receipt: ReceiptAnswer) -> Response:
    timing = f"replication;dur={receipt.replication_time_ms:.3f}, total;dur={receipt.total_time_ms:.3f}"
    tag = entity_tag(receipt.version) if receipt.committed else provisional_tag(receipt.version, receipt.epoch)
    return JsonResponse(receipt, headers={"etag": tag, "server-timing": timing})


async def read_one(request: NodeRequest, key: str, shape: type[ReadQuery]) -> ReadResponse:
    """The key at the read level and session that the query asks for; raises `KeyNotFound` and `NotLeader`."""
    node, query = request.node, request.query(shape)
    session = _session(query["min_version"]) if "min_version" in query else None
    return await node.read(key, query.get("read"), session=session, timeout_ms=query.get("timeout_ms"))


def _session(token: str) -> tuple[int, int]:
    """Epoch and version of a session token; the epoch is 0 for a version alone."""
    epoch, _, version = token.rpartition(".")
    return int(epoch or 0), int(version)


def found_answer(found: ReadResponse, status: Literal["success"] | msgspec.UnsetType = UNSET) -> Response:
    """The answer to a read, as JSON."""
    value, encoding = json_from_stored(found.row.value, found.row.encoding)
    shown = FoundAnswer(
        found.key, value, found.row.version, found.node, found.role, bool(found.session), encoding, status
    )
    return JsonResponse(shown, headers=_found_headers(found))


def _found_headers(found: ReadResponse) -> dict[str, str]:
    """The version of what was read, and the token of a client that has seen it."""
    if found.session:
        return {"etag": entity_tag(found.row.version), "retinue-session": found.session}
    return {"etag": provisional_tag(found.row.version, found.row.epoch)}


async def list_keys(request: NodeRequest) -> Response:
    """List keys and values in the order of their keys: a page, or all of them as lines of JSON."""
    query = request.query(ListQuery)
    scan, prefix, limit, level = request.node.scan, query.get("prefix", ""), query.get("limit"), query.get("read")
    if "min_version" in query:
        if level == "committed":
            request.node.check_committed_list()
        await request.node.wait_until_trusted(_session(query["min_version"])[1])
    if request.prefers(LINES):
        # Read the first page now, because a stream that has begun cannot be refused any more.
        first = scan(prefix, query.get("after"), limit or PAGE_LIMIT, level)
        response = await streamed(request, _lines(request, first, prefix, limit, level), LINES)
    else:
        page = scan(prefix, query.get("after"), limit or PAGE_DEFAULT, level)
        response = JsonResponse(PageAnswer([_item(key, row) for key, row in page.items], page.next, page.version))
    response.raw_headers.append(_VARY)
    return response


def _item(key: str, row: Row) -> ItemAnswer:
    value, encoding = json_from_stored(row.value, row.encoding)
    return ItemAnswer(key, value, row.version, encoding)


async def _lines(
    request: NodeRequest, page: Page, prefix: str, limit: int | None, level: str | None
) -> AsyncGenerator[bytes, None]:
    """One item a line, `page` and what follows. Each page is a state that existed; writes may come between two."""
    while True:
        if page.items:
            yield b"\n".join(encode_json(_item(key, row)) for key, row in page.items) + b"\n"
        if limit is not None:
            limit -= len(page.items)
        if page.next is None or limit == 0:
            return
        # Let other requests have their turn, even if this client reads fast.
        await asyncio.sleep(0)
        page = request.node.scan(prefix, page.next, limit or PAGE_LIMIT, level)


async def batch(request: NodeRequest) -> Response:
    """Write several keys as one, all or nothing."""
    if request.condition() is not None:
        raise BadRequest("A batch takes no condition: leave out If-Match and If-None-Match, or write the keys singly.")
    settings = request.settings
    writes = shaped(await request.read_object(settings.batch_limit_bytes), BatchBody).writes
    if not 1 <= len(writes) <= settings.batch_limit:
        raise InvalidValue(f"A batch must have 1 to {settings.batch_limit} writes: split it.")
    # Of several writes of one key the last one counts, and only that one is written.
    changes = {item.key: _change(request, item) for item in writes}
    receipt = await _write(request, tuple(changes.values()), batch=True)
    answer = _receipt_answer(receipt, "Batch")
    answer.first_version, answer.writes = answer.version, len(changes)
    return _told(answer)


def _change(request: NodeRequest, item: BatchItem) -> Change:
    key = checked_key(item.key)
    if item.delete == (item.value is not UNSET):
        raise InvalidValue('Each write of a batch must have either a value or "delete": true.')
    if item.delete:
        return Change(Kind.DELETE, key)
    return Change(Kind.PUT, key, *request.stored(item))


async def write_state(request: NodeRequest) -> Response:
    """What became of a version; for clients whose write had an unknown outcome."""
    try:
        version = msgspec.convert(request.tail, Version, strict=False)
    except msgspec.ValidationError:
        raise BadRequest("The version must be a whole number from 1 to 2^63 - 1, as in /writes/42.") from None
    return JsonResponse(request.node.write_state(version))


async def _value_of_put(request: NodeRequest) -> tuple[bytes, Encoding]:
    """The value of a `PUT`: the member `value` of a JSON body, or the bytes of a body of any other type."""
    if request.is_json():
        return request.stored(shaped(await request.read_object_with_value(), ValueBody))
    raw = await request.read_body(request.settings.value_limit_bytes)
    if not raw and b"content-type" not in request.given:
        raise BadRequest("There is no body: send the value, an empty one with a Content-Type.")
    return raw, Encoding.RAW
