"""The base classes of the types: `Datatype` for all five, and `Ranked` for the three that have an order."""

from abc import abstractmethod
from collections.abc import Iterable, Sequence
from typing import ClassVar, Protocol, Self

from retinue.core.keyspace.collection import CONTAINER_BYTES, ZSET, Changes, Collection, Patch, own_bytes_of


class Budget(Protocol):
    """The limits that a command must keep to when it changes many elements of a collection at once."""

    def expect(self, count: int) -> None:
        """Announce that `count` elements are about to change. Raises if they are too many."""

    def cost(self, count: int, size_bytes: int) -> tuple[bool, int]:
        """Whether a patch of `count` elements and `size_bytes` would exceed the limits, and the memory it takes."""


class Datatype(Patch):
    """A collection of a known type."""

    __slots__ = ()

    TYPE: ClassVar[int]

    @classmethod
    def fresh(cls) -> Self:
        """An empty collection that replaces whatever its key has."""
        return cls(Collection(cls.TYPE), True)

    @property
    def count(self) -> int:
        """The number of elements. It is 0 only if the key has no collection."""
        return self.collection.count

    def clear(self) -> None:
        """Remove all elements in O(1), by starting again as a fresh patch."""
        Patch.__init__(self, Collection(self.TYPE), is_fresh=True)


class Ranked[T](Datatype):
    """A list, sorted set or stream. The *rank* of an element is the number of elements before it."""

    __slots__ = ()

    @abstractmethod
    def at_ranks(self, ranks: range) -> Iterable[T]:
        """A copy of the elements with these consecutive ranks, which may descend."""

    @abstractmethod
    def _fields_at(self, spans: Sequence[range]) -> Changes:
        """The fields with these ranks, and their values."""

    def ranks_between(self, first: int, last: int) -> range:
        """The ranks from `first` to `last` that exist. Negative ones count from the end."""
        count = self.collection.count
        start = min(max(first + count if first < 0 else first, 0), count)
        stop = min(last + count + 1 if last < 0 else last + 1, count)
        return range(start, max(start, stop))

    def pop_many(self, most: int, budget: Budget, *, is_left: bool) -> list[T]:
        """Remove up to so many elements at one end, and return them, the outermost first."""
        count = self.collection.count
        ranks = range(min(most, count)) if is_left else range(max(count - most, 0), count)
        budget.expect(len(ranks))
        elements = list(self.at_ranks(ranks if is_left else ranks[::-1]))
        self.remove_ranks([ranks], budget)
        return elements

    def remove_ranks(self, spans: Sequence[range], budget: Budget) -> None:
        """Remove the elements whose ranks are in `spans`, which must ascend.

        If it is cheaper, the patch replaces the collection by the remaining elements, instead of listing the removed
        ones.
        """
        if not (spans := list(filter(None, spans))):
            return
        removed = sum(map(len, spans))
        kept = self.collection.count - removed
        budget.expect(min(kept, removed))
        logs_removed = self.TYPE == ZSET  # The other types name a removed element by a short position or id.
        if kept < removed or logs_removed:
            all_bytes = self.collection.own_bytes
            if kept < removed:
                kept_bytes = own_bytes_of(self.TYPE, self._fields_outside(spans))
            else:
                kept_bytes = all_bytes - own_bytes_of(self.TYPE, self._fields_at(spans))
            removed_bytes = all_bytes - kept_bytes if logs_removed else 0
            if budget.cost(kept, kept_bytes + CONTAINER_BYTES) < budget.cost(removed, removed_bytes):
                budget.expect(kept)
                rest = self._fields_outside(spans)
                self.clear()
                self.update(rest)
                return
            budget.expect(removed)
        self.update(dict.fromkeys(self._fields_at(spans)))

    def _fields_outside(self, spans: Sequence[range]) -> Changes:
        starts = [0, *[span.stop for span in spans]]
        stops = [*[span.start for span in spans], self.collection.count]
        return self._fields_at(list(map(range, starts, stops, strict=True)))
