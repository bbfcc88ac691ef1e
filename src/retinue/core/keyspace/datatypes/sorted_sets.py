"""Sorted sets."""

import math
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Sequence
from operator import itemgetter

from retinue.core.keyspace.collection import ZSET, Changes
from retinue.core.keyspace.containers import Elements, ScoredMap
from retinue.core.keyspace.datatypes.datatype import Ranked
from retinue.core.keyspace.datatypes.maps import Keyed

Scored = tuple[float, bytes]
"""A score with its member."""


class SortedSet(Keyed[float], Ranked[Scored]):
    """A sorted set: members with scores, in the order of their scores and then of their bytes."""

    __slots__ = ()

    TYPE = ZSET
    _open: Callable[[], ScoredMap]

    def at_ranks(self, ranks: range) -> Iterable[Scored]:
        """A copy of the scores and members with these consecutive ranks, which may descend."""
        container = self._open()
        return Elements(container.garbage, container.order.at_ranks(ranks))

    def in_order(self) -> Iterable[Scored]:
        """A copy of all scores with their members."""
        return self.at_ranks(range(len(self._open().order)))

    def members_at(self, ranks: range) -> list[bytes]:
        """The members with these consecutive ranks, without their scores."""
        return [member for _, member in self._open().order.at_ranks(ranks)]

    def _fields_at(self, spans: Sequence[range]) -> Changes:
        order = self._open().order
        return {member: score for span in spans for score, member in order.at_ranks(span)}

    def rank_of(self, score: float, member: bytes) -> int:
        """The rank of a member that has this score."""
        return self._open().order.rank_of((score, member))

    def count_below_score(self, score: float, *, or_equal: bool) -> int:
        """The number of members with a lower score."""
        if or_equal and score == math.inf:
            return self.count
        return self._open().order.rank_of((math.nextafter(score, math.inf) if or_equal else score,))

    def count_below_member(self, member: bytes, *, or_equal: bool) -> int:
        """The number of members with lower bytes, if all scores are equal."""
        bisect = bisect_right if or_equal else bisect_left
        return bisect(self._open().order, member, key=itemgetter(1))
