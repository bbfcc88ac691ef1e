"""The list route: keys and values in key order, as one page or as a stream of lines."""

import asyncio
from collections.abc import AsyncGenerator, Sequence
from typing import TYPE_CHECKING, Any

import msgspec
from msgspec import UNSET
from starlette.responses import Response

from retinue.core.entries import CollectionRow, Row
from retinue.server.http.collections import count_of, type_of
from retinue.server.http.keys import VARY, default_level, session_of
from retinue.server.http.responses import LINES, JsonResponse, encode_json, streamed
from retinue.server.http.schemas import PAGE_LIMIT, ItemAnswer, ListQuery, PageAnswer
from retinue.server.http.values import json_from_stored

if TYPE_CHECKING:
    from retinue.server.http.requests import NodeRequest

PAGE_DEFAULT = 100


class _ForwardedPage(msgspec.Struct):
    """A page from the leader, whose items stay encoded."""

    items: Sequence[msgspec.Raw]
    next: str | None


async def list_keys(request: NodeRequest) -> Response:
    """List keys and values in key order: one page, or all of them as newline-delimited JSON."""
    query = request.query(ListQuery)
    if request.prefers(LINES):
        # Read the first page now: once the stream has started, it cannot return an error status.
        first = await _page_of_stream(request, {"limit": PAGE_LIMIT} | query)
        response = await streamed(request, _lines(request, first, query), LINES)
    else:
        response = JsonResponse(await _page(request, {"limit": PAGE_DEFAULT} | query))
    response.raw_headers.append(VARY)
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


async def _page(request: NodeRequest, query: dict[str, Any]) -> PageAnswer:
    level = await join_session(request, query)
    page = await request.node.scan(query.get("prefix", ""), query.get("after"), query["limit"], level, request.db)
    return PageAnswer([item_of(key, row) for key, row in page.items], page.next, page.version)


def item_of(key: str, row: Row) -> ItemAnswer:
    """A key as a list shows it: without the elements of a collection."""
    if isinstance(row, CollectionRow):
        return ItemAnswer(key, None, row.version, UNSET, row.expires_ms or UNSET, type_of(row), count_of(row), True)
    value, encoding = json_from_stored(row.value, row.encoding)
    return ItemAnswer(key, value, row.version, encoding, row.expires_ms or UNSET)


async def _page_of_stream(request: NodeRequest, query: dict[str, Any]) -> PageAnswer | _ForwardedPage:
    """Read one page of a streamed listing: from this node, or from the leader if this node forwards."""
    if (forwarder := request.app.forwarder) is None or not forwarder.takes_read(request):
        return await _page(request, query)
    received = await forwarder.read(request, "GET", query)
    return msgspec.json.decode(received.checked().body, type=_ForwardedPage)


async def _lines(
    request: NodeRequest, page: PageAnswer | _ForwardedPage, query: dict[str, Any]
) -> AsyncGenerator[bytes]:
    """Stream one item per line, from `page` on. Each page is consistent; writes may happen between pages."""
    limit = query.get("limit")
    while True:
        if page.items:
            yield b"\n".join(map(encode_json, page.items)) + b"\n"
        if limit is not None:
            limit -= len(page.items)
        if page.next is None or limit == 0:
            return
        # Yield to other requests, even if this client reads fast.
        await asyncio.sleep(0)
        page = await _page_of_stream(request, query | {"after": page.next, "limit": limit or PAGE_LIMIT})
