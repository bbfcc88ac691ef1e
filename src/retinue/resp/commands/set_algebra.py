"""Unions, intersections and differences of sets and sorted sets, in steps."""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Iterator
from itertools import islice
from typing import Any, NamedTuple

from retinue.core.collection import SET, ZSET, Collection
from retinue.core.containers import SMALL_ELEMENTS, garbage
from retinue.resp.keys import View
from retinue.resp.protocol.replies import StepTooLarge

STEP = 4000

INPUTS_PER_RESULT = 5
"""The copy of an operand takes a fraction of the memory of a result."""

LOOKUPS = 50_000
"""A task looks up at most so many members in one step."""

Scores = dict[bytes, float]
Aggregate = Callable[[float, float], float]


class Operand(NamedTuple):
    """A sorted set, or a set, whose members have the score 1."""

    collection: Collection
    weight: float = 1.0


def operands_of(view: View, raw_keys: list[bytes], *, takes_sorted: bool = False) -> list[Operand]:
    """Look up sets, and sorted sets if they are allowed. Raises `CommandError` for another type."""
    types = [ZSET if takes_sorted and (row := view.row(raw)) and row.encoding == ZSET else SET for raw in raw_keys]
    return [Operand(view.collection(raw, type_)) for raw, type_ in zip(raw_keys, types, strict=True)]


def operation_of(name: bytes) -> str:
    """UNION, INTER or DIFF, from the name of a command."""
    return name[1:].upper().decode().removesuffix("STORE").removesuffix("CARD")


def add_scores(first: float, second: float) -> float:
    """The sum; 0 where it is not a number, as in Redis."""
    total = first + second
    return total if total == total else 0.0


def combine(
    view: View, operation: str, operands: list[Operand], aggregate: Aggregate = add_scores
) -> Generator[None, None, Scores]:
    """The members of the result with their scores, as of the first step. Pass them to `release` afterwards."""
    if operation != "DIFF":
        operands = sorted(operands, key=lambda operand: operand.collection.count)
    copies = yield from _copies(view, [operand.collection for operand in operands], is_union=operation == "UNION")
    result: Scores = {}
    for number, ((collection, weight), pairs) in enumerate(zip(operands, copies, strict=True)):
        earlier = result
        if number and operation == "INTER":
            result = {}
        for part in in_parts(pairs):
            scored = [(member, weight if collection.type == SET else score * weight) for member, score in part]
            if not number or operation == "UNION":
                _unite(result, scored, aggregate)
            elif operation == "INTER":
                result |= {member: aggregate(earlier[member], score) for member, score in scored if member in earlier}
            else:
                for member, _ in scored:
                    result.pop(member, None)
            if len(result) > view.limits.result_elements:
                release(result)
                raise StepTooLarge(f"ERR {view.limits.memory_error}")
            yield
        if earlier is not result:
            release(earlier)
    return result


def _copies(
    view: View, collections: list[Collection], *, is_union: bool
) -> Generator[None, None, list[Iterable[tuple[bytes, Any]]]]:
    """The elements of each that matter. If the first is small, its members are looked up in the larger ones."""
    first = collections[0].count
    counts = [each.count if is_union or first > LOOKUPS else min(each.count, first) for each in collections]
    if sum(counts) > INPUTS_PER_RESULT * view.limits.result_elements:
        raise StepTooLarge(f"ERR {view.limits.memory_error}")
    copies: list[Iterable[tuple[bytes, Any]]] = []
    for collection, count in zip(collections, counts, strict=True):
        if count == collection.count:
            copies.append(collection.elements())
        else:
            items = collection.open().items
            copies.append([(member, items[member]) for member, _ in copies[0] if member in items])
        yield
    return copies


def _unite(result: Scores, scored: list[tuple[bytes, float]], aggregate: Aggregate) -> None:
    for member, product in scored:
        score = product if product == product else 0.0
        result[member] = aggregate(result[member], score) if member in result else score


def in_parts(items: Iterable[Any]) -> Iterator[list[Any]]:
    """The items, in lists for one step each."""
    rest = iter(items)
    while part := list(islice(rest, STEP)):
        yield part


def release(scores: Scores) -> None:
    """Have a large result freed in steps."""
    if len(scores) > SMALL_ELEMENTS:
        garbage.append(scores)


def count_common(view: View, operands: list[Operand], limit: int) -> Generator[None, None, int]:
    """The size of the intersection; at most `limit`, unless that is 0."""
    common = yield from combine(view, "INTER", operands)
    release(common)
    return min(len(common), limit) if limit else len(common)
