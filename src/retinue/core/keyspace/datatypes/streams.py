"""Streams, as `stream_layout.py` arranges them: the first element is the head, so entries have ranks from 1."""

from collections.abc import Callable, Iterable, Sequence

from retinue.core.keyspace.collection import STREAM, Changes, own_bytes_of
from retinue.core.keyspace.containers import Elements, Series
from retinue.core.keyspace.datatypes.datatype import Budget, Ranked
from retinue.core.keyspace.stream_layout import (
    CURSORS,
    ID_BYTES,
    LAST_ID,
    MAX_ID,
    Head,
    decode_words,
    encode_words,
    id_field,
    id_text,
)

NO_ID = id_field(0)


class Stream(Ranked[tuple[bytes, list[bytes]]]):
    """A stream: entries in the order of their ids, which are numbers. `groups.py` has the consumer groups."""

    __slots__ = ()

    TYPE = STREAM
    _open: Callable[[], Series[bytes]]

    @property
    def length(self) -> int:
        """The number of entries."""
        return max(self._rank_of(MAX_ID + 1) - 1, 0)

    @property
    def _stored_head(self) -> bytes:
        return self._open().order[0][1] if self.collection.count else NO_ID

    @property
    def last_id(self) -> int:
        """The last id that was added, even if its entry is gone; 0 if the stream does not exist."""
        return int.from_bytes(self._stored_head[:ID_BYTES])

    @property
    def has_counters(self) -> bool:
        """Whether the stream's head stores counters of past entries. Such a stream needs the feature flag of groups."""
        return len(self._stored_head) > ID_BYTES

    @property
    def head(self) -> Head:
        """The stream's last id and counters. If no counters are stored, the present entries count as all ever added."""
        head = Head.decode(self._stored_head)
        return head if head.has_counters else head._replace(entries_added=self.length)

    def start_counting(self) -> None:
        """Store counters in the head from now on. This creates the stream if it does not exist."""
        if not self.has_counters:
            self.put(LAST_ID, self.head.encode())

    @property
    def first_id(self) -> bytes:
        """The id of the oldest entry as it is stored; `NO_ID` without entries."""
        return self._open().order[1][0] if self.length else NO_ID

    @property
    def newest_id(self) -> int:
        """The id of the newest entry. There must be one."""
        return int.from_bytes(self._open().order[self.length][0])

    def ranks_of_ids(self, first: int, last: int = MAX_ID) -> range:
        """The ranks of the entries with ids from `first` to `last`."""
        return range(self._rank_of(first), self._rank_of(last + 1))

    def _rank_of(self, id_: int) -> int:
        return self._open().order.rank_of((CURSORS if id_ > MAX_ID else id_field(id_),))

    def ranks_of_fields(self, first: bytes, stop: bytes) -> range:
        """The ranks of the fields from `first` up to, but without, `stop`."""
        order = self._open().order
        return range(order.rank_of((first,)), order.rank_of((stop,)))

    def get(self, field: bytes) -> bytes | None:
        """The stored value of a field."""
        order = self._open().order
        number, offset = order.find((field,))
        found = order.chunks[number][offset : offset + 1]
        return found[0][1] if found and found[0][0] == field else None

    def at_ranks(self, ranks: range) -> Iterable[tuple[bytes, list[bytes]]]:
        """A copy of the entries with these consecutive ranks, each as the text of its id and its words."""
        return ((id_text(field), decode_words(words)) for field, words in self.encoded_at(ranks))

    def encoded_at(self, ranks: range) -> Elements:
        """A copy of the fields with these ranks, and their stored values. It takes no longer for large entries."""
        container = self._open()
        return Elements(container.garbage, container.order.at_ranks(ranks))

    def _fields_at(self, spans: Sequence[range]) -> Changes:
        return self._open().fields_at(spans)

    def add(self, id_: int, words: list[bytes]) -> bytes:
        """Add an entry with an id above `last_id`, and return the text of that id."""
        field = stored_head = id_field(id_)
        if self.has_counters:
            head = self.head
            stored_head = Head(field, head.max_deleted_id, head.entries_added + 1).encode()
        self.put(LAST_ID, stored_head)
        self.put(field, encode_words(words))
        return id_text(field)

    def remove(self, id_: int) -> bool:
        """Remove an entry, and return whether it was there."""
        if self.put(field := id_field(id_), None) is None:
            return False
        if self.has_counters and field > (head := self.head).max_deleted_id:
            self.put(LAST_ID, head._replace(max_deleted_id=field).encode())
        return True

    def bytes_without_oldest(self, count: int) -> int:
        """The length of the fields and values that remain without the first `count` entries.

        This iterates over all that remain.
        """
        return own_bytes_of(STREAM, self._fields_outside([range(1, 1 + count)]))

    def remove_oldest(self, count: int, budget: Budget) -> None:
        """Remove the first `count` entries."""
        self.remove_ranks([range(1, 1 + count)], budget)
