"""A copy of a whole stream, which stays valid however long it is read. `stream_layout.py` has the layout."""

from collections.abc import Iterator
from itertools import starmap
from typing import Any

from retinue.core.keyspace.collection import Collection
from retinue.core.keyspace.stream_layout import CURSORS, OWNED, Head, decode_part, end_of, id_field


class StreamCopy:
    """The fields of a stream as they were at one time. Unlike `Stream`, it can be made from a detached collection."""

    def __init__(self, collection: Collection) -> None:
        self._elements = elements = collection.elements()
        self.head = Head.decode(next(iter(elements))[1])
        self.entries = elements.ranks_between(id_field(0), CURSORS)
        """The ranks of the entries."""
        self.parts = elements.ranks_between(CURSORS, OWNED)
        """The ranks of the cursors, consumers and pending entries of all groups, without the index by consumer."""

    def under(self, prefix: bytes) -> range:
        """The ranks of the cursors, consumers or pending entries whose fields have this prefix."""
        return self._elements.ranks_between(prefix, end_of(prefix))

    def at(self, ranks: range) -> Iterator[tuple[bytes, bytes]]:
        """The fields with these ranks, and their stored values."""
        return self._elements.at_ranks(ranks)

    def parts_at(self, ranks: range) -> Iterator[Any]:
        """The cursors, consumers or pending entries with these ranks."""
        return starmap(decode_part, self.at(ranks))
