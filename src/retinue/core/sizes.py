"""Which entries and rows are large: handling one is a long step (`long_steps.py`)."""

from __future__ import annotations

import re
from base64 import b64decode
from collections.abc import Callable, Iterable, Iterator

from retinue.core.collection import HASH
from retinue.core.entries import CollectionRow, Entry, Kind, Row

LARGE_BYTES = 6 << 20
LARGE_CHANGES = 20_000
"""An entry is large from this size, or with about this many keys and elements. Either takes tens of milliseconds."""

SMALL_BYTES = 64 << 10
"""No shorter entry has room for that many."""

LARGE_ELEMENTS = 2_000_000
"""A collection with this many elements takes as long to copy."""

# The first nine bytes of a patch with more than 15 changes, as a batch has them.
_PATCH_HEAD = re.compile(rb'"base64":"(ks[LP][ef][A-Za-z0-9+/]{8})')
_COUNT_BYTES = {0xDE: 2, 0xDF: 4}  # MessagePack's two kinds of longer maps
_NOT_KEYS = (b'\\":', b'"text":', b'"base64":', b'"expires_ms":')


def is_large(entry: Entry) -> bool:
    """Whether an entry has many bytes or changes. It is not decoded, because that may be a long step already."""
    value = entry.value
    if not SMALL_BYTES <= len(value) < LARGE_BYTES:
        return len(value) >= LARGE_BYTES
    if entry.kind != Kind.BATCH:
        return entry.encoding >= HASH and _changes_in(value) >= LARGE_CHANGES
    changes = value.count(b'":') + sum(_changes_in(b64decode(head)) for head in _PATCH_HEAD.findall(value))
    return changes >= LARGE_CHANGES and changes - sum(map(value.count, _NOT_KEYS)) >= LARGE_CHANGES


def _changes_in(patch: bytes) -> int:
    """The number in the head of an encoded patch; 0 for up to 15."""
    return int.from_bytes(patch[3 : 3 + _COUNT_BYTES.get(patch[2], 0)])


def announcing(rows: Iterable[tuple[str, Row]], announce: Callable[[], None]) -> Iterator[tuple[str, Row]]:
    """The rows of a checkpoint or snapshot, with a call of `announce` before each large one."""
    for item in rows:
        row = item[1]
        if len(row.value) >= LARGE_BYTES or (type(row) is CollectionRow and row.collection.count >= LARGE_ELEMENTS):
            announce()
        yield item
