"""Finding the records in SQLite's files without SQLite, which stops at the first damage and writes beside the files.

Every page and every WAL frame is read on its own, so no header, schema or interior page is needed. That also finds
obsolete and damaged records. "Database File Format" on sqlite.org has the layout.
"""

import os
import struct
from bisect import bisect_left
from collections.abc import Iterator
from contextlib import suppress
from typing import Any, BinaryIO

from retinue.node.storage.wal import HEADER_BYTES

PAGE_BYTES = 4096
"""SQLite's default page size, which every release of retinue has used."""

_SECTOR_BYTES = 512
_FRAME = struct.Struct(">II8s8x")  # The page's number, the database's size if the frame ends a commit, the salts.
_RESERVED_OFFSET = 20
_DATABASE_HEADER = struct.Struct(">28xII")  # The number of pages, and the first trunk page of the freelist.
_TABLE_LEAF, _INDEX_LEAF, _INDEX_INTERIOR = 13, 10, 2
_INTEGER_BYTES = {1: 1, 2: 2, 3: 3, 4: 4, 5: 6, 6: 8}
_ZERO, _ONE, _FIRST_STRING = 8, 9, 12
_MAX_COLUMNS = 10
_MALFORMED = (LookupError, ValueError, struct.error)

Record = list[Any]
"""The columns of a row, as integers and bytes."""
Cell = Iterator[Record]
"""The possible contents of one record, the likeliest first. Its overflow pages may exist in several versions."""


class Pages:
    """The pages of a database and of its WAL. `None` stands for a missing file."""

    def __init__(self, database: BinaryIO | None, wal: BinaryIO | None) -> None:
        self._database, self._wal = database, wal
        reserved = _read(database, _RESERVED_OFFSET, 1)[0]  # Some builds of SQLite keep the end of each page free.
        self._usable_sizes = dict.fromkeys([PAGE_BYTES - reserved, PAGE_BYTES])
        self._offsets = range(HEADER_BYTES + _FRAME.size, _size(wal), _FRAME.size + PAGE_BYTES)
        self._images: dict[int, list[int]] = {}
        """For each page number, the offsets in the WAL of the page's images, which are its successive versions."""
        self._commits: list[int] = []
        """Where each commit ends in the WAL."""
        generations: dict[bytes, int] = {}
        ends: dict[bytes, int] = {}
        for offset in self._offsets:
            number, is_commit, salts = _FRAME.unpack(_read(wal, offset - _FRAME.size, _FRAME.size))
            self._images.setdefault(number, []).append(offset)
            ends[salts] = offset + PAGE_BYTES
            if is_commit:
                self._commits.append(offset + PAGE_BYTES)
                generations[salts] = offset + PAGE_BYTES
        self._commits.append(_size(wal))
        self._newest_commit = next(iter(generations.values()), 0)
        self._newest_frame = next(iter(ends.values()), 0)
        """The offset in the WAL at which the frames since its last reset end, even if their last commit is cut off."""

    def database_cells(self) -> Iterator[Cell]:
        """The records in the database file. Its first page has only the schema."""
        for offset in range(PAGE_BYTES, _size(self._database), PAGE_BYTES):
            yield from self._cells(_read(self._database, offset, PAGE_BYTES), 0)

    def wal_cells(self) -> Iterator[Cell]:
        """The records in all WAL frames, including frames after a damaged one and frames from before a reset."""
        for offset in self._offsets:
            commit = self._commits[bisect_left(self._commits, offset)]
            yield from self._cells(_read(self._wal, offset, PAGE_BYTES), commit)

    def current_cells(self) -> Iterator[Cell]:
        """The records in the newest image of each page in use. Damage may hide some, or add obsolete ones."""
        commit = self._newest_frame
        page_count, trunk = _DATABASE_HEADER.unpack_from(self._page(1, commit))
        free = {0}
        while trunk not in free:
            free.add(trunk)
            trunk, leaf_count, *leaves = struct.unpack(f">{PAGE_BYTES // 4}I", self._page(trunk, commit))
            free.update(leaves[:leaf_count])
        for number in {*range(2, _size(self._database) // PAGE_BYTES + 1), *self._images} - free:
            if 1 < number <= page_count:
                yield from self._cells(self._page(number, commit), commit)

    def _cells(self, page: bytes, commit: int) -> Iterator[Cell]:
        if page[0] in (_TABLE_LEAF, _INDEX_LEAF, _INDEX_INTERIOR):
            child_bytes = 4 if page[0] == _INDEX_INTERIOR else 0
            count = min(int.from_bytes(page[3:5]), PAGE_BYTES // 8)
            for start in struct.unpack_from(f">{count}H", page, 8 + child_bytes):
                yield self._readings(page, start + child_bytes, commit)

    def _readings(self, page: bytes, start: int, commit: int) -> Cell:
        for usable in self._usable_sizes:
            for as_of in (commit, self._newest_commit):  # A crash during a WAL checkpoint leaves pages of both.
                try:
                    size, at = _varint(page, start)
                    rowid, at = _varint(page, at) if page[0] == _TABLE_LEAF else (0, at)
                    yield _record(self._payload(page, at, size, usable, as_of), rowid)
                except _MALFORMED:
                    continue

    def _payload(self, page: bytes, at: int, size: int, usable: int, commit: int) -> bytes:
        """The bytes of the record that begins at offset `at` of `page`, including those on its overflow pages.

        The overflow pages are read as they were when the WAL ended at the offset `commit`.
        """
        most = usable - 35 if page[0] == _TABLE_LEAF else (usable - 12) * 64 // 255 - 23
        if size <= most:
            return page[at : at + size]
        least = (usable - 12) * 32 // 255 - 23
        local = least + (size - least) % (usable - 4)
        end = at + (local if local <= most else least)
        payload, number, seen = bytearray(page[at:end]), int.from_bytes(page[end : end + 4]), {0}
        while len(payload) < size and number not in seen:
            seen.add(number)
            overflow = self._page(number, commit)
            number = int.from_bytes(overflow[:4])
            payload += overflow[4:usable]
        return bytes(payload[:size])

    def _page(self, number: int, commit: int) -> bytes:
        images = self._images.get(number, [])
        if earlier := bisect_left(images, commit):
            return _read(self._wal, images[earlier - 1], PAGE_BYTES)
        return _read(self._database, (number - 1) * PAGE_BYTES, PAGE_BYTES)


def _size(file: BinaryIO | None) -> int:
    return 0 if file is None else os.fstat(file.fileno()).st_size


def _read(file: BinaryIO | None, offset: int, size: int) -> bytes:
    """Read a part of a file, with zeros for what is missing or unreadable."""
    with suppress(OSError):
        return (b"" if file is None else os.pread(file.fileno(), size, offset)).ljust(size, b"\0")
    first = _SECTOR_BYTES - offset % _SECTOR_BYTES
    return bytes(size) if size <= first else _read(file, offset, first) + _read(file, offset + first, size - first)


def _varint(data: bytes, at: int) -> tuple[int, int]:
    """Decode the SQLite varint at offset `at`. Returns its value and the offset after it."""
    number = 0
    while (byte := data[at]) & 0x80:
        number, at = (number | byte & 0x7F) << 7, at + 1
        if number >> 63:
            raise ValueError("the number is too long")
    return number | byte, at + 1


def _record(payload: bytes, rowid: int) -> Record:
    header_end, at = _varint(payload, 0)
    columns: Record = []
    end = header_end
    while at < header_end and len(columns) < _MAX_COLUMNS:
        serial_type, at = _varint(payload, at)
        if serial_type >= _FIRST_STRING:
            columns.append(payload[end : (end := end + (serial_type - _FIRST_STRING) // 2)])
        elif serial_type in (_ZERO, _ONE):
            columns.append(serial_type - _ZERO)
        elif serial_type:
            columns.append(int.from_bytes(payload[end : (end := end + _INTEGER_BYTES[serial_type])], signed=True))
        else:
            columns.append(rowid)  # Only an integer primary key is stored as NULL.
    if end != len(payload):
        raise ValueError("the columns do not fill the record")
    return columns
