"""A page of `GET /records`, which is joined from several scans so that other requests run in between."""

import asyncio
from operator import attrgetter
from typing import Annotated

from msgspec import Meta, Struct
from msgspec.structs import replace

from retinue.core.entries import ROW_BYTES, Row
from retinue.node.listings import PAGE_BYTES, ScanPage, check_changes
from retinue.server.http.collections import type_of
from retinue.server.http.record_format import TOO_LARGE, Record, is_too_large, record_of
from retinue.server.http.schemas import IS_CHANGES, Count, PageTime

SLICE_BYTES = 128 << 10
"""Other requests run after each so many bytes of changed rows have become records."""


class RecordPage(Struct):
    """Records as of `version`, in order. For the following page, pass `next` as `after`, and `version` as `since`."""

    records: list[Record]
    left_out: Annotated[list[str], Meta(description="A sentence on each key that no record can hold.")]
    next: str | None
    version: Count
    time_ms: PageTime
    changed: Annotated[dict[str, Record | None], IS_CHANGES]


class RecordPageBuilder:
    """Joins several scans into one page of records, which has the version of the last scan.

    The page has at least as many bytes of further keys as of changes, so busy collections cannot multiply the work.
    """

    def __init__(self) -> None:
        self._records: list[Record] = []
        self._left_out: dict[str, str] = {}
        self._changed: dict[str, Row | None] = {}
        self._size_bytes = self._changed_bytes = 0

    @property
    def is_full(self) -> bool:
        """Whether the page takes no further key."""
        return self._size_bytes >= max(PAGE_BYTES, self._changed_bytes)

    def add(self, scanned: ScanPage) -> ScanPage:
        """Add the changes of a scan, and its keys until the page is full. Returns it with the key to continue after."""
        for key, changed in scanned.changed.items():
            earlier_bytes = _size_bytes(key, self._changed[key]) if key in self._changed else 0
            self._changed[key] = changed
            self._changed_bytes += _size_bytes(key, changed) - earlier_bytes
        check_changes(len(self._changed), self._changed_bytes, scanned.version)
        room_bytes = max(PAGE_BYTES, self._changed_bytes)
        for key, row in scanned.items:
            if (record := record_of(key, row)) is None:
                self._leave_out(key, row)
            else:
                self._records.append(record)
            self._size_bytes += ROW_BYTES + len(key) + row.size_bytes
            if self._size_bytes >= room_bytes:
                return replace(scanned, next=key)
        return scanned

    def _leave_out(self, key: str, row: Row) -> None:
        self._left_out[key] = f"Key {key!r} is a {type_of(row)} that {TOO_LARGE}."

    async def page(self, after: str, last: ScanPage) -> RecordPage:
        """The page that begins above the key `after`, and ends with the scan `last`."""
        changed = await self._changed_records()
        records = [record for record in self._records if record.key not in changed]
        if own := [record for key, record in changed.items() if key > after and record is not None]:
            records = sorted(records + own, key=attrgetter("key"))
        records = [record for record in records if record.expires_ms is None or record.expires_ms > last.time_ms]
        earlier = {key: record for key, record in changed.items() if key <= after}
        return RecordPage(records, list(self._left_out.values()), last.next, last.version, last.time_ms, earlier)

    async def _changed_records(self) -> dict[str, Record | None]:
        records: dict[str, Record | None] = {}
        size_bytes = 0
        for key, row in self._changed.items():
            self._left_out.pop(key, None)
            records[key] = None if row is None else record_of(key, row)
            if row is not None and records[key] is None:
                self._leave_out(key, row)
            if (size_bytes := size_bytes + _size_bytes(key, row)) >= SLICE_BYTES:
                size_bytes = 0
                await asyncio.sleep(0)
        return records


def _size_bytes(key: str, row: Row | None) -> int:
    """About what a changed key adds to a page."""
    return ROW_BYTES + len(key) + (0 if row is None or is_too_large(row) else row.size_bytes)
