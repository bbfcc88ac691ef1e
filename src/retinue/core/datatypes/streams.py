"""Streams. `core/streams.py` has their layout: the first element holds the last id, so entries have ranks from 1."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

from retinue.core.collection import STREAM, Changes
from retinue.core.containers import Elements, Series
from retinue.core.datatypes.datatype import Budget, Ranked
from retinue.core.streams import LAST_ID, MAX_ID, decode_words, encode_words, id_field, id_text


class Stream(Ranked[tuple[bytes, list[bytes]]]):
    """Entries in the order of their ids, which are numbers."""

    __slots__ = ()

    TYPE = STREAM
    _open: Callable[[], Series[bytes]]

    @property
    def length(self) -> int:
        """The number of entries."""
        return max(self.collection.count - 1, 0)

    @property
    def last_id(self) -> int:
        """The last id that was added, even if its entry is gone; 0 if the stream does not exist."""
        if not self.collection.count:
            return 0
        _, stored_id = self._open().order[0]
        return int.from_bytes(stored_id)

    @property
    def newest_id(self) -> int:
        """The id of the newest entry. There must be one."""
        return int.from_bytes(self._open().last_field())

    def ranks_of_ids(self, first: int, last: int = MAX_ID) -> range:
        """The ranks of the entries with ids from `first` to `last`."""
        return range(self._rank_of(first), self._rank_of(last + 1))

    def _rank_of(self, id_: int) -> int:
        return self.collection.count if id_ > MAX_ID else self._open().order.rank_of((id_field(id_),))

    def at_ranks(self, ranks: range) -> Iterable[tuple[bytes, list[bytes]]]:
        """See `Ranked`. An entry is the text of its id, and its words."""
        container = self._open()
        copy = Elements(container.garbage, container.order.at_ranks(ranks))
        return ((id_text(field), decode_words(words)) for field, words in copy)

    def encoded_at(self, ranks: range) -> dict[bytes, bytes]:
        """Like `at_ranks`, with ids and words as they are stored. It takes no longer for large entries."""
        return self._open().fields_at([ranks])

    def _fields_at(self, spans: Sequence[range]) -> Changes:
        return self._open().fields_at(spans)

    def add(self, id_: int, words: list[bytes]) -> bytes:
        """Add an entry with an id above `last_id`, and return the text of that id."""
        field = id_field(id_)
        self.put(LAST_ID, field)
        self.put(field, encode_words(words))
        return id_text(field)

    def remove(self, id_: int) -> bool:
        """Remove an entry, and return whether it was there."""
        return self.put(id_field(id_), None) is not None

    def remove_oldest(self, count: int, budget: Budget) -> None:
        """Remove the first `count` entries."""
        self.remove_ranks([range(1, 1 + count)], budget)
