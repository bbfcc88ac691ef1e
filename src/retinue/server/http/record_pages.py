"""The route of `retinue export`: pages of records, which are continued like those of any listing.

A changed collection is sent whole, so the changes to the earlier pages may be far larger than the writes were. In JSON
Lines a response therefore has several pages, and sends the changes only once, before its last page. The pages before
that keep the old version, so a client can continue after any line.

Class names and docstrings are published in `/openapi.json`.
"""

import asyncio
from collections.abc import AsyncGenerator, Iterator, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Annotated

from msgspec import UNSET, Meta, Struct

from retinue.client.exchange import JSON_LINES
from retinue.core.entries import ROW_BYTES, Row
from retinue.errors import RetinueError
from retinue.node.listings import CHANGED_KEYS, PAGE_BYTES, ScanPage, Selection, check_changed_bytes
from retinue.server.http.collections import type_of
from retinue.server.http.left_out import keys_without_text
from retinue.server.http.record_format import TOO_LARGE, Record, is_too_large, record_of
from retinue.server.http.responses import JsonResponse, Response, encode_json
from retinue.server.http.schemas import IS_CHANGES, PAGE_LIMIT, Count, DatabaseQuery, Maybe, PageTime, PreviousVersion
from retinue.server.http.streams import streamed

if TYPE_CHECKING:
    from retinue.node.node import Node
    from retinue.server.http.requests import NodeRequest

RESPONSE_BYTES = 8 << 20
"""The size of the further keys in a response of several pages. It grows to that of the changes, if those are larger."""


class RecordsQuery(DatabaseQuery):
    """Options of a page of records. It starts after the key `after`, which is `next` of the previous page."""

    prefix: Maybe[str] = UNSET
    after: Maybe[str] = UNSET
    since: Maybe[PreviousVersion] = UNSET


class RecordPage(Struct, kw_only=True):
    """Records as of `version`, in order. For the following page, pass `next` as `after`, and `version` as `since`."""

    records: list[Record] = []
    left_out: Annotated[list[str], Meta(description="A sentence on each key that no record can hold.")] = []
    too_large: Annotated[list[str], Meta(description="The keys of the first sentences in `left_out`.")] = []
    other_databases: Annotated[list[Count], Meta(description="In the last page: those with keys of this prefix.")] = []
    next: str | None
    version: Count
    time_ms: PageTime
    changed: Maybe[Annotated[dict[str, Record | None], IS_CHANGES]] = UNSET


async def list_records(request: NodeRequest) -> Response:
    """List committed keys in order, each with its whole value, in the form that `POST /records` takes."""
    query = request.query(RecordsQuery)
    after, since = query.get("after", ""), query.get("since")
    pages = _RecordPages(request.node, query.get("prefix", ""), request.db, has_since=since is not None)
    first = await pages.scan(after, since)
    if request.prefers(JSON_LINES):
        return await streamed(request, pages.lines(first, after, first.version if since is None else since), JSON_LINES)
    check_changed_bytes(sum([_size_bytes(*change) for change in first.changed.items()]), first.version)
    page, _ = pages.page_of(first)
    for changes in _in_parts(first.changed):
        await asyncio.sleep(0)
        _add_changes(page, changes)
    return JsonResponse(page)


class _RecordPages:
    """The pages of the records with a prefix, for one request."""

    def __init__(self, node: Node, prefix: str, db: int, *, has_since: bool) -> None:
        self._node, self._prefix, self._db, self._has_since = node, prefix, db, has_since

    async def scan(self, after: str, since: int | None) -> ScanPage:
        """Read the keys above `after`, and the changes after version `since` to the earlier ones."""
        return await self._node.listings.scan(Selection(self._prefix, after, self._db), PAGE_LIMIT, "committed", since)

    def page_of(self, scanned: ScanPage) -> tuple[RecordPage, int]:
        """The page with the first `PAGE_BYTES` of a scan that has just ended, without its changes, and their size."""
        page, size_bytes = RecordPage(next=scanned.next, version=scanned.version, time_ms=scanned.time_ms), 0
        if self._has_since:
            page.changed = {}
        for key, row in scanned.items:
            if (record := record_of(key, row)) is None:
                _leave_out(page, key, row)
            else:
                page.records.append(record)
            size_bytes += ROW_BYTES + len(key) + row.size_bytes
            if size_bytes >= PAGE_BYTES:
                page.next = key
                break
        if page.next is None:
            page.left_out += keys_without_text(self._node, self._prefix, self._db)
            page.other_databases = self._node.listings.other_databases(self._prefix, self._db)
        return page, size_bytes

    async def lines(self, scanned: ScanPage, after: str, since: int) -> AsyncGenerator[bytes]:
        """Encode the pages from `scanned` on. An error only ends them early: the client's next request gets it."""
        changed: dict[str, Row | None] = {}
        changed_bytes = sent_bytes = 0
        with suppress(RetinueError):
            while True:
                for key, row in scanned.changed.items():
                    changed_bytes += _size_bytes(key, row) - (_size_bytes(key, changed[key]) if key in changed else 0)
                    changed[key] = row
                page, size_bytes = self.page_of(scanned)
                sent_bytes += size_bytes
                is_full = sent_bytes >= max(RESPONSE_BYTES, changed_bytes) or len(changed) >= CHANGED_KEYS // 2
                if page.next is None or is_full:
                    break
                after, page.version = page.next, since
                yield encode_json(page) + b"\n"
                await asyncio.sleep(0)  # Other requests run between two scans, even if this client reads fast.
                scanned = await self.scan(after, scanned.version)
            for changes in _in_parts(changed):
                part = RecordPage(next=after, version=since, time_ms=page.time_ms)
                _add_changes(part, changes)
                yield encode_json(part) + b"\n"
                await asyncio.sleep(0)
            yield encode_json(page) + b"\n"


def _in_parts(changed: Mapping[str, Row | None]) -> Iterator[dict[str, Row | None]]:
    """Split changes into parts of about `PAGE_BYTES`."""
    part: dict[str, Row | None] = {}
    size_bytes = 0
    for key, row in changed.items():
        part[key] = row
        if (size_bytes := size_bytes + _size_bytes(key, row)) >= PAGE_BYTES:
            yield part
            part, size_bytes = {}, 0
    if part:
        yield part


def _add_changes(page: RecordPage, changes: Mapping[str, Row | None]) -> None:
    changed = page.changed = page.changed or {}
    for key, row in changes.items():
        changed[key] = None if row is None else record_of(key, row)
        if row is not None and changed[key] is None:
            _leave_out(page, key, row)


def _leave_out(page: RecordPage, key: str, row: Row) -> None:
    page.left_out.insert(len(page.too_large), f"Key {key!r} is a {type_of(row)} that {TOO_LARGE}.")
    page.too_large.append(key)


def _size_bytes(key: str, row: Row | None) -> int:
    """About what a changed key adds to a page."""
    return ROW_BYTES + len(key) + (0 if row is None or is_too_large(row) else row.size_bytes)
