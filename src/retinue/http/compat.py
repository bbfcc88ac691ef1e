"""The addresses of the five lab systems, in terms of the canonical operations.

Each answer has the members that its lab documented and the canonical ones. Unlike the canonical routes, these ignore
the `Content-Type` of a JSON body and members that they do not know, and answer 400 if a body does not fit.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Iterator
from typing import TYPE_CHECKING

from msgspec import UNSET
from starlette.responses import Response

from retinue.core.entries import Change, Encoding, Kind
from retinue.errors import BadRequest
from retinue.http.keys import found_answer, read_one, write_one
from retinue.http.responses import JsonResponse, encode_json, streamed
from retinue.http.schemas import KeyAndValue, KeyQuery, ReadQuery, ReplicatedEntry, RowAnswer, shaped
from retinue.http.values import json_from_stored, without_fraction
from retinue.node.node import next_page

if TYPE_CHECKING:
    from retinue.core.entries import Row
    from retinue.http.requests import NodeRequest

ROWS_PER_PIECE = 500


async def write_from_body(request: NodeRequest) -> Response:
    """Store a value (lab dialect)."""
    body = shaped(await request.read_object_with_value(), KeyAndValue, BadRequest)
    return await write_one(request, Change(Kind.PUT, request.take_key(body.key), *request.stored(body)))


async def delete_from_path(request: NodeRequest) -> Response:
    """Remove a key (lab dialect)."""
    return await write_one(request, Change(Kind.DELETE, request.key_in_path()), "deleted")


async def read_from_path(request: NodeRequest) -> Response:
    """Read a value (lab dialect)."""
    return found_answer(await read_one(request, request.key_in_path(), ReadQuery), "success")


async def read_from_query(request: NodeRequest) -> Response:
    """Read a value (lab dialect)."""
    key = request.query(KeyQuery).get("key")
    if key is None:
        raise BadRequest("The parameter key is missing: name the key, as in ?key=color.")
    return found_answer(await read_one(request, request.take_key(key), KeyQuery), "success")


async def show_all(request: NodeRequest) -> Response:
    """All keys and the role of this node (lab dialect)."""
    return await _all_rows(request, b'{"role":' + encode_json(request.node.role) + b',"data":{', b"}}")


async def show_dump(request: NodeRequest) -> Response:
    """All keys (lab dialect)."""
    return await _all_rows(request, b"{", b"}")


async def _all_rows(request: NodeRequest, opening: bytes, closing: bytes) -> Response:
    rows = request.node.dump()
    return await streamed(request, _pieces(opening, rows, closing), "application/json")


async def _pieces(opening: bytes, rows: Iterator[tuple[str, Row]], closing: bytes) -> AsyncGenerator[bytes, None]:
    """All rows as they were when the answer began, encoded as they are sent."""
    before = opening
    while page := next_page(rows, ROWS_PER_PIECE):
        yield before + encode_json({key: _shown(row) for key, row in page})[1:-1]
        before = b","
        # Let other requests have their turn, even if this client reads fast.
        await asyncio.sleep(0)
    yield (b"" if before == b"," else before) + closing


def _shown(row: Row) -> RowAnswer:
    value, encoding = json_from_stored(row.value, row.encoding)
    return RowAnswer(value, row.version, encoding)


async def replicate(request: NodeRequest) -> Response:
    """Accept one replicated entry (lab dialect). It is provisional until the leader sends its own."""
    document = await request.read_object_with_value()
    without_fraction(document, "version")
    entry = shaped(document, ReplicatedEntry, BadRequest)
    key = request.take_key(entry.key)
    value, encoding = b"", Encoding.RAW
    if not entry.delete:
        if entry.value is UNSET:
            raise BadRequest('The member value is missing: send it, or "delete": true.')
        value, encoding = request.stored(entry)
    return JsonResponse(await request.node.replicate(key, value, encoding, entry.version, delete=entry.delete))
