"""Lists. The field of an element is its *position*: a number that gives the order, with gaps for insertions."""

from collections.abc import Callable, Generator, Iterable, Mapping, Sequence
from itertools import compress, count, islice, repeat
from operator import eq, itemgetter

from retinue.core.keyspace.collection import LIST, POSITION_GAP, Changes
from retinue.core.keyspace.containers import Elements, Series
from retinue.core.keyspace.datatypes.datatype import Budget, Ranked

SEARCH_CHUNK = 10_000

SPREAD_GAP, SPREAD_REACHES = 16, (32, 128, 512, 2048)
"""An insertion that finds no free position moves its neighbours apart, to a distance of at most `SPREAD_GAP`.

`SPREAD_REACHES` has the numbers of neighbours on each side that it tries to move, in order.
"""

_element_of = itemgetter(1)


class NoRoom(Exception):
    """An insertion finds no free position, even if its neighbours move."""


class List(Ranked[bytes]):
    """Elements in the order that clients gave them. A negative rank counts from the end."""

    __slots__ = ()

    TYPE = LIST

    # These narrow the types of inherited methods.
    _open: Callable[[], Series[int]]
    put: Callable[[int, bytes | None], bytes | None]
    update: Callable[[Mapping[int, bytes | None]], None]

    def push(self, element: bytes, *, is_left: bool) -> None:
        """Add an element at one end."""
        if not self.collection.count:
            self.put(0, element)
        elif is_left:
            self.put(self._open().first_field() - POSITION_GAP, element)
        else:
            self.put(self._open().last_field() + POSITION_GAP, element)

    def pop(self, *, is_left: bool) -> bytes | None:
        """Remove the element at one end, and return it; `None` if the list is empty."""
        if not self.collection.count:
            return None
        return self.put(self._open().first_field() if is_left else self._open().last_field(), None)

    def pop_many(self, most: int, budget: Budget, *, is_left: bool) -> list[bytes]:
        """Remove and return up to `most` elements at one end. Popping one, as workers mostly do, needs no budget."""
        if most == 1 and (element := self.pop(is_left=is_left)) is not None:
            return [element]
        return super().pop_many(most, budget, is_left=is_left)

    def __getitem__(self, rank: int) -> bytes:
        _, element = self._open().order[rank]
        return element

    def __setitem__(self, rank: int, element: bytes) -> None:
        self.put(self.position_at(rank), element)

    def __delitem__(self, rank: int) -> None:
        self.put(self.position_at(rank), None)

    def position_at(self, rank: int) -> int:
        """The position of the element with this rank."""
        position, _ = self._open().order[rank]
        return position

    def at_ranks(self, ranks: range) -> Iterable[bytes]:
        """A copy of the elements with these consecutive ranks, which may descend."""
        container = self._open()
        return map(_element_of, Elements(container.garbage, container.order.at_ranks(ranks)))

    def _fields_at(self, spans: Sequence[range]) -> Changes:
        return self._open().fields_at(spans)

    def search(self, element: bytes, wanted: int, length: int, *, is_atomic: bool) -> Generator[None, None, list[int]]:
        """A task that finds the ranks of up to `wanted` occurrences of `element` among the first `length` elements.

        If `wanted` is negative, the search begins at the end of the list. Unless the task `is_atomic`, other commands
        run between its slices, so its first slice copies the elements that are left.
        """
        container = self._open()
        pairs = reversed(container.order) if wanted < 0 else iter(container.order)
        ranks = count(self.count - 1, -1) if wanted < 0 else count()
        found: list[int] = []
        for start in range(0, length, SEARCH_CHUNK):
            chunk = min(SEARCH_CHUNK, length - start)
            matches = compress(islice(ranks, chunk), map(eq, map(_element_of, pairs), repeat(element)))
            found += islice(matches, min(abs(wanted) - len(found), chunk))
            if len(found) == abs(wanted):
                break
            if not start and not is_atomic:
                pairs = iter(Elements(container.garbage, list(islice(pairs, length - chunk))))
            yield
        return found

    def insert(self, rank: int, element: bytes) -> None:
        """Add an element so that it has this rank. Raises `NoRoom`."""
        if rank in (0, self.count):
            self.push(element, is_left=rank == 0)
            return
        if self.position_at(rank) - self.position_at(rank - 1) < 2:
            self._spread(rank)
        self.put((self.position_at(rank - 1) + self.position_at(rank)) // 2, element)

    def _spread(self, rank: int) -> None:
        """Make room for an insertion before this rank, by moving the neighbouring elements to other positions.

        Most of the free positions gather at this rank, since more insertions there are likely.
        """
        for reach in SPREAD_REACHES:
            start, stop = max(rank - reach, 0), min(rank + reach, self.count)
            low = self.position_at(start - 1) if start else self.position_at(0) - reach * POSITION_GAP
            high = self.position_at(stop) if stop < self.count else self.position_at(-1) + reach * POSITION_GAP
            if (gap := min((high - low) // (2 * (stop - start + 1)), SPREAD_GAP)) == SPREAD_GAP:
                break
        if not gap:
            raise NoRoom
        before = self._fields_at([range(start, stop)])
        positions = [*range(low + gap, high, gap)[: rank - start], *range(high - gap * (stop - rank), high, gap)]
        after = dict(zip(positions, before.values(), strict=True))
        for position, element in (dict.fromkeys(before) | after).items():
            if before.get(position) is not element:
                self.put(position, element)
