"""The key-value table: the row of each key after the trusted entries are applied.

Under load a follower spends about a third of its time replacing rows, mostly waiting for memory. So a short text
from a batch is kept as one object instead of two: version, epoch and value in one `bytes`. A read makes a `Row` of it.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Mapping

from retinue.core.entries import Entry, Row, make_row
from retinue.core.sorted_keys import SortedKeys

_HEAD = struct.Struct("<qq")
_SHORT_CHARACTERS = 256  # Each read copies such a text, even to check that it exists.


class Table(Mapping[str, Row]):
    """The keys that exist, each with its row. `order` has them for lists and scans."""

    def __init__(self, rows: dict[str, Row | bytes], may_expire: bool = False) -> None:
        self._rows = rows
        self.may_expire = may_expire
        """False only if no row has a TTL. It stays true when the last such row is gone."""
        self.order = SortedKeys(rows)

    def find(self, key: str) -> Row | None:
        """The row of a key, or `None`."""
        row = self._rows.get(key)
        if not isinstance(row, bytes):
            return row
        version, epoch = _HEAD.unpack_from(row)
        return Row(version, epoch, row[_HEAD.size :])

    def __getitem__(self, key: str) -> Row:
        """The row of a key. Raises `KeyError`."""
        if (row := self.find(key)) is None:
            raise KeyError(key)
        return row

    def __iter__(self) -> Iterator[str]:
        """The keys, in no order."""
        return iter(self._rows)

    def __len__(self) -> int:
        """How many keys there are."""
        return len(self._rows)

    def copy(self) -> Table:
        """A point-in-time copy of the table."""
        return Table(self._rows.copy(), self.may_expire)

    def size_bytes(self) -> int:
        """The total size of all keys and values. This takes a full pass."""
        values = [len(row) - _HEAD.size if isinstance(row, bytes) else len(row.value) for row in self._rows.values()]
        return sum(map(len, self._rows)) + sum(values)

    def apply(self, entry: Entry) -> None:
        """Put and delete the keys of an entry."""
        rows, contents, head = self._rows, entry.contents(), _HEAD.pack(entry.version, entry.epoch)
        self.order.add(contents)
        for key, content in contents.items():
            if type(content) is str and len(content) <= _SHORT_CHARACTERS:
                rows[key] = head + content.encode()
            elif content is None:
                rows.pop(key, None)
                self.order.discard(key)
            else:
                row = rows[key] = make_row(entry.version, entry.epoch, content)
                if row.expires_ms:
                    self.may_expire = True
