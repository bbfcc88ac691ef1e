"""The routes for many keys: read some at one version, and count or delete those with a prefix."""

import asyncio
import math
from bisect import bisect_right
from collections.abc import AsyncGenerator
from contextlib import aclosing
from itertools import accumulate
from typing import TYPE_CHECKING

from retinue.core.entries import CollectionRow, Row
from retinue.core.keyspace.names import PREFIX_LENGTH, TEXT_KEY_BYTES
from retinue.errors import BadRequest, InvalidValue, TooLarge
from retinue.node.writes.numeric import PageDelete
from retinue.server.http.collections import json_from_collection
from retinue.server.http.lists import item_of, join_session
from retinue.server.http.receipts import receipt_body
from retinue.server.http.responses import JsonResponse, Response
from retinue.server.http.schemas import (
    PAGE_LIMIT,
    CountAnswer,
    CountQuery,
    ItemAnswer,
    ItemsAnswer,
    KeysBody,
    PrefixQuery,
    StateQuery,
    validate,
)
from retinue.server.http.values import checked_key

if TYPE_CHECKING:
    from retinue.server.http.requests import NodeRequest


_LISTED_KEYS = PAGE_LIMIT + 1
"""The size of a page of keys: one more than a delete takes, so that one page shows whether further keys follow."""

_DELETED_CHARACTERS = PAGE_LIMIT * (PREFIX_LENGTH + TEXT_KEY_BYTES)
"""The total length of the names that one delete takes. A full page of text keys fits, but not one of longer keys."""


async def get_many(request: NodeRequest) -> Response:
    """Read several keys at one version."""
    node, settings, query = request.node, request.settings, request.query(StateQuery)
    keys = validate(await request.read_object(settings.batch_limit_bytes), KeysBody).keys
    if len(keys) > settings.batch_limit:
        raise InvalidValue(f"One read may have at most {settings.batch_limit} keys (batch_limit): read fewer at once.")
    await node.wait_for_state(await join_session(request, query))
    rows, version = node.listings.rows_of([checked_key(key) for key in keys], request.db)
    limit_bytes = max(settings.batch_limit_bytes, node.limits.value_bytes)
    if sum(row.size_bytes for row in rows if row is not None) > limit_bytes:
        raise TooLarge(f"The values of these keys have more than {limit_bytes} bytes: read fewer keys at once.")
    items = [None if row is None else _whole_item(key, row) for key, row in zip(keys, rows, strict=True)]
    return JsonResponse(ItemsAnswer(items, version))


def _whole_item(key: str, row: Row) -> ItemAnswer:
    item = item_of(key, row)
    if isinstance(row, CollectionRow):
        item.value, item.value_omitted = json_from_collection(key, row), False
    return item


async def count(request: NodeRequest) -> Response:
    """Count the keys that begin with a prefix, at one version."""
    query = request.query(CountQuery)
    await request.node.wait_for_state(await join_session(request, query))
    return JsonResponse(CountAnswer(*await request.node.listings.count(query.get("prefix", ""), request.db)))


async def delete_prefix(request: NodeRequest) -> Response:
    """Delete up to 1,000 keys that begin with a prefix. If `more` is true, send a further request."""
    node, query = request.node, request.query(PrefixQuery)
    if "prefix" not in query or request.condition() is not None:
        raise BadRequest("A delete of many keys needs a prefix, as in /kv?prefix=session/, and takes no condition.")
    await node.wait_for_state("committed")
    found: list[str] = []
    async with aclosing(_pages(request, query["prefix"])) as pages:
        async for names in pages:
            found += names
            if len(found) > PAGE_LIMIT:
                break
    page = found[: bisect_right([*accumulate(map(len, found[:PAGE_LIMIT]))], _DELETED_CHARACTERS)]
    command = PageDelete(query["prefix"], page, request.request_id(), request.db, has_more=len(page) < len(found))
    body = receipt_body(await node.execute(command), "Delete")
    deleted, more = command.words
    body.writes, body.more, body.covers_binary = deleted, bool(more), True
    return JsonResponse(body)


async def _pages(request: NodeRequest, prefix: str) -> AsyncGenerator[list[str]]:
    """Yield the names of all keys with a prefix, page by page. Other requests run between the pages."""
    node, after = request.node, None
    while True:
        await node.listings.sort_keys()
        ranges = node.names.databases[request.db].ranges(prefix.encode())
        page = node.listings.page_in(ranges, after, _LISTED_KEYS, math.inf)
        yield [name for name, _ in page.items]
        if (after := page.next) is None:
            return
        await asyncio.sleep(0)
