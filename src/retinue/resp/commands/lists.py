"""Commands on lists."""

from __future__ import annotations

from collections.abc import Generator
from itertools import compress, count, islice, repeat
from operator import eq, itemgetter
from typing import TYPE_CHECKING, Any

from retinue.core.collection import LIST, POSITION_GAP
from retinue.core.containers import Elements
from retinue.resp.commands.arguments import INTEGER_MAX, each_option, integer_of, word_of
from retinue.resp.commands.elements import (
    MultiPop,
    array_head,
    at_least,
    bulk_or_null,
    editing,
    finish,
    is_first_of,
    listing,
    multi_pop_of,
    pop_count,
    ranks_between,
    reading,
    signed_count,
    slice_of,
    wrong_arity,
)
from retinue.resp.commands.table import NO_KEY, TWO_KEYS, counted_keys
from retinue.resp.execution.draft import Draft
from retinue.resp.execution.edits import Edit, Edits
from retinue.resp.keys import ReplyTask, View
from retinue.resp.protocol.replies import NO_LIST, NULLS, OK, ZERO, CommandError, bulk, integer

if TYPE_CHECKING:
    from retinue.resp.client_state import ClientState

ENDS = ("LEFT", "RIGHT")

SEARCH_STEP = 10_000

SPREAD_GAP, SPREAD_REACHES = 16, (32, 128, 512, 2048)
"""When an insertion finds no free position, so many neighbours on each side move away, to at most this distance."""


# --- the ends ---


@editing("lpush rpush lpushx rpushx", -3)
def push(edits: Edits, arguments: list[bytes]) -> bytes:
    """LPUSH key element [element ...]: adds at the start of a list. RPUSH: at its end. With X: only if it exists."""
    word, edit = word_of(arguments[0]), edits.of(arguments[1], LIST)
    if edit.count or word[-1] != "X":
        for element in arguments[2:]:
            edit.push(element, is_left=word[0] == "L")
    return integer(edit.count)


def pop_one(edits: Edits, raw_key: bytes, *, is_left: bool) -> bytes | None:
    """Remove the element at one end of a list, and return it; `None` if there is no list."""
    edit = edits.of(raw_key, LIST)
    if not edit.count:
        return None
    element: bytes = edit.put(edit.open().order[0 if is_left else -1][0], None)
    edits.draft.take([element])
    return element


def pop_many(edits: Edits, raw_key: bytes, most: int, *, is_left: bool) -> list[bytes]:
    """Remove up to so many elements at one end of a list, and return them."""
    return [element for _, element in edits.pop(raw_key, LIST, most, is_first=is_left)]


def pop_first_list(edits: Edits, wanted: MultiPop) -> tuple[bytes, list[bytes]] | None:
    """Pop from the first of the keys that has a list. Returns that key and the elements."""
    for raw_key in wanted.keys:
        if edits.draft.collection(raw_key, LIST).count:
            return raw_key, pop_many(edits, raw_key, wanted.most, is_left=wanted.is_first)
    return None


def popped_reply(draft: Draft, elements: list[bytes], raw_key: bytes | None = None) -> bytes:
    """The reply to LPOP with a count; with a key, that to LMPOP."""
    head = b"" if raw_key is None else b"*2\r\n" + bulk(raw_key)
    return finish(draft, listing(draft, head + array_head(len(elements)), map(bulk, elements)))


def move(edits: Edits, source: bytes, target: bytes, *, from_left: bool, to_left: bool) -> bytes | None:
    """Move an element from one list to another, and return it; `None` if there is no source."""
    if (element := pop_one(edits, source, is_left=from_left)) is not None:
        edits.of(target, LIST).push(element, is_left=to_left)
    return element


@editing("lpop rpop", -2, returns_value=True)
def pop(edits: Edits, arguments: list[bytes]) -> bytes:
    """LPOP key [count]: removes and returns the first elements of a list. RPOP: the last."""
    if len(arguments) > 3:
        raise wrong_arity(arguments)
    raw_key, is_left = arguments[1], word_of(arguments[0]) == "LPOP"
    if (most := pop_count(arguments)) is None:
        return bulk_or_null(edits.protocol, pop_one(edits, raw_key, is_left=is_left))
    if not edits.of(raw_key, LIST).count:
        return NO_LIST[edits.protocol]
    return popped_reply(edits.draft, pop_many(edits, raw_key, most, is_left=is_left))


@editing("lmpop", -4, NO_KEY, movable_keys=counted_keys(1), returns_value=True)
def lmpop(edits: Edits, arguments: list[bytes]) -> bytes:
    """LMPOP numkeys key [key ...] LEFT | RIGHT [COUNT count]: pops from the first of these lists that exists."""
    popped = pop_first_list(edits, multi_pop_of(arguments[1:], ENDS))
    return NO_LIST[edits.protocol] if popped is None else popped_reply(edits.draft, popped[1], popped[0])


@editing("rpoplpush", 3, TWO_KEYS, returns_value=True)
@editing("lmove", 5, TWO_KEYS, returns_value=True)
def lmove(edits: Edits, arguments: list[bytes]) -> bytes:
    """LMOVE source destination LEFT | RIGHT LEFT | RIGHT: moves an element between lists. RPOPLPUSH: RIGHT LEFT."""
    from_left, to_left = [is_first_of(raw, ENDS) for raw in arguments[3:]] or (False, True)
    return bulk_or_null(edits.protocol, move(edits, arguments[1], arguments[2], from_left=from_left, to_left=to_left))


# --- by index ---


@reading("llen", 2)
def llen(client: ClientState, arguments: list[bytes]) -> bytes:
    """LLEN key: the length of a list."""
    return integer(client.view.collection(arguments[1], LIST).count)


@reading("lindex", 3)
def lindex(client: ClientState, arguments: list[bytes]) -> bytes:
    """LINDEX key index: an element of a list; a negative index counts from the end."""
    order = client.view.collection(arguments[1], LIST).open().order
    if order and -len(order) <= (index := integer_of(arguments[2])) < len(order):
        return bulk(order[index][1])
    return NULLS[client.protocol]


@editing("lset", 4)
def lset(edits: Edits, arguments: list[bytes]) -> bytes:
    """LSET key index element: replaces an element of a list."""
    if not (edit := edits.of(arguments[1], LIST)).count:
        raise CommandError("ERR no such key")
    if not -edit.count <= (index := integer_of(arguments[2])) < edit.count:
        raise CommandError("ERR index out of range")
    edit.put(edit.open().order[index][0], arguments[3])
    return OK


@reading("lrange", 4)
def lrange(client: ClientState, arguments: list[bytes]) -> ReplyTask:
    """LRANGE key start stop: the elements of a list between two indexes."""
    first, last = integer_of(arguments[2]), integer_of(arguments[3])
    order = client.view.collection(arguments[1], LIST).open().order
    ranks = ranks_between(first, last, len(order))
    return listing(
        client.view, array_head(len(ranks)), (bulk(element) for _, element in slice_of(client.view, order, ranks))
    )


@editing("ltrim", 4)
def ltrim(edits: Edits, arguments: list[bytes]) -> bytes:
    """LTRIM key start stop: keeps only the elements of a list between two indexes."""
    first, last = integer_of(arguments[2]), integer_of(arguments[3])
    edit = edits.of(arguments[1], LIST)
    kept = ranks_between(first, last, edit.count)
    edits.remove(arguments[1], LIST, range(kept.start), range(kept.stop, edit.count))
    return OK


# --- by value ---


def _search(view: View, order: Any, element: bytes, wanted: int, length: int) -> Generator[None, None, list[int]]:
    """The indexes of the first `wanted` matches among `length` elements; if it is negative, of the last ones."""
    pairs, indexes = (reversed(order), count(len(order) - 1, -1)) if wanted < 0 else (iter(order), count())
    found: list[int] = []
    for start in range(0, length, SEARCH_STEP):
        step = min(SEARCH_STEP, length - start)
        matches = compress(islice(indexes, step), map(eq, map(itemgetter(1), pairs), repeat(element)))
        found += islice(matches, min(abs(wanted) - len(found), step))
        if len(found) == abs(wanted):
            break
        if not start and not isinstance(view, Draft):
            pairs = iter(Elements(list(islice(pairs, length - step))))
        yield
    return found


@reading("lpos", -3)
def lpos(client: ClientState, arguments: list[bytes]) -> ReplyTask:
    """LPOS key element [RANK rank] [COUNT count] [MAXLEN length]: the indexes of an element in a list."""
    given = {"RANK": 1}
    for word, raw in each_option(arguments[3:], (), ("RANK", "COUNT", "MAXLEN")):
        given[word] = signed_count(raw) if word == "RANK" else at_least(raw, 0, f"ERR {word} can't be negative")
        if not given["RANK"]:
            raise CommandError(
                "ERR RANK can't be zero: use 1 to start from the first match, 2 from the second ... or use negative to "
                "start from the end of the list"
            )
    order = client.view.collection(arguments[1], LIST).open().order
    skipped, length = abs(given["RANK"]) - 1, min(given.get("MAXLEN") or INTEGER_MAX, len(order))
    wanted = skipped + (given.get("COUNT", 1) or INTEGER_MAX)
    found = yield from _search(client.view, order, arguments[2], wanted if given["RANK"] > 0 else -wanted, length)
    del found[:skipped]
    if "COUNT" not in given:
        return integer(found[0]) if found else NULLS[client.protocol]
    return (yield from listing(client.view, array_head(len(found)), map(integer, found)))


@editing("lrem", 4)
def lrem(edits: Edits, arguments: list[bytes]) -> bytes:
    """LREM key count element: removes the first matches from a list; the last if count is negative, all if it is 0."""
    wanted, edit = signed_count(arguments[2]) or INTEGER_MAX, edits.of(arguments[1], LIST)
    order = edit.open().order
    found = finish(edits.draft, _search(edits.draft, order, arguments[3], wanted, edit.count))
    edits.draft.expect(len(found))
    for index in sorted(found, reverse=True):
        edit.put(order[index][0], None)
    return integer(len(found))


@editing("linsert", 5)
def linsert(edits: Edits, arguments: list[bytes]) -> bytes:
    """LINSERT key BEFORE | AFTER pivot element: adds an element to a list, next to the first match of another."""
    is_after, edit = is_first_of(arguments[2], ("AFTER", "BEFORE")), edits.of(arguments[1], LIST)
    if not edit.count:
        return ZERO
    if not (found := finish(edits.draft, _search(edits.draft, edit.open().order, arguments[3], 1, edit.count))):
        return integer(-1)
    if (index := found[0] + is_after) in (0, edit.count):
        edit.push(arguments[4], is_left=not index)
    else:
        order = edit.open().order
        if order[index][0] - order[index - 1][0] < 2:
            _spread(edit, index)
        edit.put((order[index - 1][0] + order[index][0]) // 2, arguments[4])
    return integer(edit.count)


def _spread(edit: Edit, index: int) -> None:
    """Free positions before this index. Most of the room gathers there, since more insertions are likely to follow."""
    order = edit.open().order
    for reach in SPREAD_REACHES:
        start, stop = max(index - reach, 0), min(index + reach, len(order))
        low = order[start - 1][0] if start else order[0][0] - reach * POSITION_GAP
        high = order[stop][0] if stop < len(order) else order[-1][0] + reach * POSITION_GAP
        if (gap := min((high - low) // (2 * (stop - start + 1)), SPREAD_GAP)) == SPREAD_GAP:
            break
    if not gap:
        raise CommandError(
            "ERR too many elements were inserted at this place of the list. Nothing was written: push its elements to "
            "a new list, and insert there."
        )
    before = dict(order[start:stop])
    positions = [*range(low + gap, high, gap)[: index - start], *range(high - gap * (stop - index), high, gap)]
    after = dict(zip(positions, before.values(), strict=True))
    changes = dict.fromkeys(before) | after
    edit.update({position: element for position, element in changes.items() if before.get(position) is not element})
