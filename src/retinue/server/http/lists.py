"""The list routes: keys and values in key order or in reverse, as one page or as a stream of lines.

The reverse order has a route of its own, because a node ignores a parameter that it does not know. So a node that lacks
this order responds with an error, also through a follower that forwards.
"""

import asyncio
import logging
import sys
from collections.abc import AsyncGenerator, Sequence
from typing import TYPE_CHECKING, Any

import msgspec
from msgspec import UNSET

from retinue.core.entries import CollectionRow, Row
from retinue.core.keyspace.table import TableReplaced
from retinue.errors import BadRequest
from retinue.node.listings import Pages, Selection, next_page
from retinue.server.http.collections import count_of, type_of
from retinue.server.http.keys import default_level, session_of
from retinue.server.http.left_out import keys_without_text
from retinue.server.http.responses import LINES, JsonResponse, Response, encode_json
from retinue.server.http.schemas import PAGE_LIMIT, ItemAnswer, ListQuery, PageAnswer
from retinue.server.http.streams import streamed
from retinue.server.http.values import json_from_stored

if TYPE_CHECKING:
    from retinue.server.http.requests import NodeRequest

log = logging.getLogger(__name__)

PAGE_DEFAULT = 100


class _ForwardedPage(msgspec.Struct):
    """A page from the leader, whose items stay encoded."""

    items: Sequence[msgspec.Raw]
    next: str | None
    version: int


async def list_keys(request: NodeRequest) -> Response:
    """List keys and values in key order: one page, or all of them as newline-delimited JSON."""
    return await _list(request, reverse=False)


async def list_reversed(request: NodeRequest) -> Response:
    """List keys and values as `GET /kv` does, but from the highest key down."""
    return await _list(request, reverse=True)


async def _list(request: NodeRequest, *, reverse: bool) -> Response:
    query = request.query(ListQuery)
    selection = Selection(query.get("prefix", ""), query.get("after", ""), request.db, reverse)
    if request.prefers(LINES):
        response = await _stream(request, selection, query)
    else:
        response = JsonResponse(await _page(request, selection, {"limit": PAGE_DEFAULT} | query))
    response.headers["vary"] = "accept"
    return response


async def join_session(request: NodeRequest, query: dict[str, Any]) -> str | None:
    """Wait until this node trusts the `min_version` in the query of a read of several keys, if it has one.

    Returns the level of the read, such as `strong`.
    """
    node, level = request.node, query.get("read") or default_level(request)
    if "min_version" in query:
        if level in ("committed", "strong"):
            node.check_committed_list()
        await node.wait_until_trusted(session_of(query["min_version"])[1])
    return level


async def _page(request: NodeRequest, selection: Selection, query: dict[str, Any]) -> PageAnswer:
    level, since = await join_session(request, query), query.get("since")
    page = await request.node.listings.scan(selection, query["limit"], level, since)
    answer = PageAnswer([item_of(key, row) for key, row in page.items], page.next, page.version)
    if since is None:
        answer.left_out = keys_without_text(request.node, selection.prefix, selection.db) or UNSET
    else:
        answer.time_ms = page.time_ms
        answer.changed = {key: None if row is None else item_of(key, row) for key, row in page.changed.items()}
    return answer


def item_of(key: str, row: Row) -> ItemAnswer:
    """A key as a list shows it: without the elements of a collection."""
    if isinstance(row, CollectionRow):
        return ItemAnswer(key, None, row.version, UNSET, row.expires_ms or UNSET, type_of(row), count_of(row), True)
    value, encoding = json_from_stored(row.value, row.encoding)
    return ItemAnswer(key, value, row.version, encoding, row.expires_ms or UNSET)


async def _stream(request: NodeRequest, selection: Selection, query: dict[str, Any]) -> Response:
    """Stream one item per line, all as of the version in the header `Retinue-Version`.

    Most listings end with their first page. For a longer one, that page only settles the read level: the stream comes
    from a snapshot of this node, which is at least as new. So a follower's stream outlasts its leader.
    """
    if "since" in query:
        raise BadRequest("A stream of lines has no earlier pages: omit since, or ask for application/json.")
    node, limit = request.node, query.get("limit")
    first = await _first_page(request, selection, {"limit": PAGE_LIMIT} | query)
    if first.next is None or len(first.items) == limit:
        response, version = Response(_lines(first.items), media_type=LINES), first.version
    else:
        await node.wait_until_trusted(first.version)
        pages, version = await node.listings.stream(selection)
        response = await streamed(request, _chunks(request, pages, limit or sys.maxsize), LINES)
    response.headers["retinue-version"] = str(version)
    return response


async def _first_page(request: NodeRequest, selection: Selection, query: dict[str, Any]) -> PageAnswer | _ForwardedPage:
    """Read the first page of a streamed listing: from this node, or from the leader if this node forwards."""
    if (forwarder := request.app.forwarder) is None or not forwarder.takes_read(request):
        return await _page(request, selection, query)
    received = await forwarder.read(request, "GET", query)
    return msgspec.json.decode(received.checked().body, type=_ForwardedPage)


async def _chunks(request: NodeRequest, pages: Pages, limit: int) -> AsyncGenerator[bytes]:
    """Encode the first `limit` keys as lines. Other requests run between the chunks, even if the client reads fast."""
    try:
        while limit and (page := next(pages, None)) is not None:
            rows = iter(page)
            while chunk := next_page(rows, limit):
                yield _lines([item_of(key, row) for key, row in chunk])
                limit -= len(chunk)
                await asyncio.sleep(0)
            await asyncio.sleep(0)
    except TableReplaced:
        log.warning("A streamed listing was aborted, because this node installed a snapshot.")
        request.connection.transport.close()  # Closing keeps the client from taking the response for complete.


def _lines(items: Sequence[object]) -> bytes:
    return b"\n".join([*map(encode_json, items), b""])
