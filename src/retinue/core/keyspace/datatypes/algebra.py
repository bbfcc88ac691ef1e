"""Unions, intersections and differences of sets and sorted sets, as tasks."""

import heapq
import math
from collections.abc import Callable, Generator, Iterable, Iterator
from itertools import islice
from typing import Any, NamedTuple

from retinue.core.keyspace.containers import SMALL_ELEMENTS, Elements
from retinue.core.keyspace.datatypes.maps import Set
from retinue.core.keyspace.datatypes.sorted_sets import Scored, SortedSet
from retinue.core.keyspace.garbage import Garbage

CHUNK = 4000

INPUTS_PER_RESULT = 5
"""The most members that the operands of a set operation may have together, as a multiple of the result's limit.

They may have more than the result, because their copies take less memory.
"""

LOOKUPS = 50_000
"""A task looks up at most this many members in one slice."""

Scores = dict[bytes, float]
Aggregate = Callable[[float, float], float]
_Copy = Iterable[tuple[bytes, Any]]


class TooManyMembers(Exception):
    """A result, or the copies of its operands, would take too much memory."""


class Operand(NamedTuple):
    """A sorted set, or a set, whose members have the score 1."""

    members: Set | SortedSet
    weight: float = 1.0


def add_scores(first: float, second: float) -> float:
    """The sum of two scores; 0 if it is not a number, as in Redis."""
    total = first + second
    return 0.0 if math.isnan(total) else total


def combine(
    operation: str, operands: list[Operand], aggregate: Aggregate, most: int, garbage: Garbage
) -> Generator[None, None, Scores]:
    """The members of a UNION, INTER or DIFF with their scores. Pass them to `release` afterwards.

    Raises `TooManyMembers` if there are more than `most`.
    """
    if operation != "DIFF":
        operands = sorted(operands, key=lambda operand: operand.members.count)
    copies = yield from _copies([operand.members for operand in operands], most, is_union=operation == "UNION")
    result: Scores = {}
    for number, ((members, weight), copy) in enumerate(zip(operands, copies, strict=True)):
        earlier, has_scores = result, isinstance(members, SortedSet)
        if number and operation == "INTER":
            result = {}
        for part in _in_parts(copy):
            scored = [(member, score * weight if has_scores else weight) for member, score in part]
            if not number or operation == "UNION":
                _unite(result, scored, aggregate)
            elif operation == "INTER":
                result |= {member: aggregate(earlier[member], score) for member, score in scored if member in earlier}
            else:
                for member, _ in scored:
                    result.pop(member, None)
            if len(result) > most:
                release(result, garbage)
                raise TooManyMembers
            yield
        if earlier is not result:
            release(earlier, garbage)
    return result


def _copies(sets: list[Set | SortedSet], most: int, *, is_union: bool) -> Generator[None, None, list[_Copy]]:
    """A task that copies from each operand the elements that can affect the result of a set operation.

    Except in a union, if the first set is small, only its members are looked up in the larger ones.
    """
    first = sets[0].count
    counts = [each.count if is_union or first > LOOKUPS else min(each.count, first) for each in sets]
    if sum(counts) > INPUTS_PER_RESULT * most:
        raise TooManyMembers
    copies: list[_Copy] = []
    for each, count in zip(sets, counts, strict=True):
        copies.append(each.items() if count == each.count else each.items_among([member for member, _ in copies[0]]))
        yield
    return copies


def _unite(result: Scores, scored: list[tuple[bytes, float]], aggregate: Aggregate) -> None:
    for member, product in scored:
        score = 0.0 if math.isnan(product) else product
        result[member] = aggregate(result[member], score) if member in result else score


def in_order(scores: Scores, garbage: Garbage) -> Generator[None, None, Iterable[Scored]]:
    """A task that sorts a result by score, and releases it."""
    runs = []
    try:
        for part in _in_parts(zip(scores.values(), scores, strict=True)):
            runs.append(Elements(garbage, sorted(part)))
            yield
    finally:
        release(scores, garbage)
    return heapq.merge(*runs)


def release(scores: Scores, garbage: Garbage) -> None:
    """Hand a large result to `garbage`, which frees it in slices."""
    if len(scores) > SMALL_ELEMENTS:
        garbage.add([scores])


def _in_parts[T](items: Iterable[T]) -> Iterator[list[T]]:
    """The items, in lists of up to `CHUNK`. `itertools.batched` would allocate a whole chunk even for a few items."""
    rest = iter(items)
    while part := list(islice(rest, CHUNK)):
        yield part
