"""Commands on lists."""

from retinue.core.keyspace.datatypes import List, NoRoom
from retinue.node.integers import INTEGER_MAX
from retinue.server.resp.client_state import ClientState
from retinue.server.resp.commands.arguments import each_option, integer_of
from retinue.server.resp.commands.elements import (
    NOT_POSITIVE,
    MultiPop,
    array_head,
    at_least,
    bulk_or_null,
    editing,
    is_first_of,
    listing,
    multi_pop_of,
    reading,
    signed_count,
    slice_of,
    wrong_arity,
)
from retinue.server.resp.commands.table import NO_KEY, TWO_KEYS, counted_keys
from retinue.server.resp.execution.draft import Draft, finish
from retinue.server.resp.execution.edits import Edits
from retinue.server.resp.keys import ReplyTask
from retinue.server.resp.protocol.replies import NO_LIST, NULLS, OK, ZERO, CommandError, bulk, integer

ENDS = ("LEFT", "RIGHT")


# --- the ends ---


@editing("lpush rpush lpushx rpushx", -3)
def push(edits: Edits, arguments: list[bytes]) -> bytes:
    """LPUSH key element [element ...]: adds at the start of a list. RPUSH: at its end. With X: only if it exists."""
    name, found = arguments[0].upper(), edits.list(arguments[1])
    if name in (b"LPUSH", b"RPUSH") or found.count:
        for element in arguments[2:]:
            found.push(element, is_left=name in (b"LPUSH", b"LPUSHX"))
    return integer(found.count)


def pop_one(edits: Edits, raw_key: bytes, *, is_left: bool) -> bytes | None:
    """Take the element at one end of a list; `None` if there is no list."""
    if (element := edits.list(raw_key).pop(is_left=is_left)) is not None:
        edits.draft.take([element])
    return element


def pop_first_list(edits: Edits, wanted: MultiPop) -> tuple[bytes, list[bytes]] | None:
    """Pop from the first of the keys that has a list. Returns that key and the elements."""
    for raw_key in wanted.keys:
        if (found := edits.list(raw_key)).count:
            if elements := found.pop_many(wanted.most, edits, is_left=wanted.is_left):
                edits.draft.take(elements)
            return raw_key, elements
    return None


def popped_reply(draft: Draft, elements: list[bytes], raw_key: bytes | None = None) -> bytes:
    """The reply to LPOP with a count; or, if `raw_key` is given, the reply to LMPOP."""
    head = b"" if raw_key is None else b"*2\r\n" + bulk(raw_key)
    return finish(draft, listing(draft, head + array_head(len(elements)), map(bulk, elements)))


def move(edits: Edits, source: bytes, target: bytes, *, from_left: bool, to_left: bool) -> bytes | None:
    """Move an element from one list to another, and return it; `None` if there is no source."""
    if (element := pop_one(edits, source, is_left=from_left)) is not None:
        edits.list(target).push(element, is_left=to_left)
    return element


@editing("lpop rpop", -2, returns_value=True)
def pop(edits: Edits, arguments: list[bytes]) -> bytes:
    """LPOP key [count]: removes and returns the first elements of a list. RPOP: the last."""
    if len(arguments) > 3:
        raise wrong_arity(arguments)
    raw_key, is_left = arguments[1], arguments[0].upper() == b"LPOP"
    if len(arguments) == 2:
        return bulk_or_null(edits.protocol, pop_one(edits, raw_key, is_left=is_left))
    popped = pop_first_list(edits, MultiPop([raw_key], is_left, at_least(arguments[2], 0, NOT_POSITIVE)))
    return NO_LIST[edits.protocol] if popped is None else popped_reply(edits.draft, popped[1])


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
    return integer(client.view.collection(arguments[1], List).count)


@reading("lindex", 3)
def lindex(client: ClientState, arguments: list[bytes]) -> bytes:
    """LINDEX key index: an element of a list; a negative index counts from the end."""
    found = client.view.collection(arguments[1], List)
    if found.count and -found.count <= (index := integer_of(arguments[2])) < found.count:
        return bulk(found[index])
    return NULLS[client.protocol]


@editing("lset", 4)
def lset(edits: Edits, arguments: list[bytes]) -> bytes:
    """LSET key index element: replaces an element of a list."""
    if not (found := edits.list(arguments[1])).count:
        raise CommandError("ERR no such key")
    if not -found.count <= (index := integer_of(arguments[2])) < found.count:
        raise CommandError("ERR index out of range")
    found[index] = arguments[3]
    return OK


@reading("lrange", 4)
def lrange(client: ClientState, arguments: list[bytes]) -> ReplyTask:
    """LRANGE key start stop: the elements of a list between two indexes."""
    first, last = integer_of(arguments[2]), integer_of(arguments[3])
    found = client.view.collection(arguments[1], List)
    ranks = found.ranks_between(first, last)
    return listing(client.view, array_head(len(ranks)), map(bulk, slice_of(client.view, found, ranks)))


@editing("ltrim", 4)
def ltrim(edits: Edits, arguments: list[bytes]) -> bytes:
    """LTRIM key start stop: keeps only the elements of a list between two indexes."""
    first, last = integer_of(arguments[2]), integer_of(arguments[3])
    found = edits.list(arguments[1])
    kept = found.ranks_between(first, last)
    found.remove_ranks([range(kept.start), range(kept.stop, found.count)], edits)
    return OK


# --- by value ---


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
    found = client.view.collection(arguments[1], List)
    skipped, length = abs(given["RANK"]) - 1, min(given.get("MAXLEN") or INTEGER_MAX, found.count)
    wanted = (skipped + (given.get("COUNT", 1) or INTEGER_MAX)) * (1 if given["RANK"] > 0 else -1)
    ranks = yield from found.search(arguments[2], wanted, length, is_atomic=isinstance(client.view, Draft))
    del ranks[:skipped]
    if "COUNT" not in given:
        return integer(ranks[0]) if ranks else NULLS[client.protocol]
    return (yield from listing(client.view, array_head(len(ranks)), map(integer, ranks)))


@editing("lrem", 4)
def lrem(edits: Edits, arguments: list[bytes]) -> bytes:
    """LREM key count element: removes the first matches from a list; the last if count is negative, all if it is 0."""
    wanted, found = signed_count(arguments[2]) or INTEGER_MAX, edits.list(arguments[1])
    ranks = finish(edits.draft, found.search(arguments[3], wanted, found.count, is_atomic=True))
    edits.expect(len(ranks))
    for rank in sorted(ranks, reverse=True):
        del found[rank]
    return integer(len(ranks))


@editing("linsert", 5)
def linsert(edits: Edits, arguments: list[bytes]) -> bytes:
    """LINSERT key BEFORE | AFTER pivot element: adds an element to a list, next to the first match of another."""
    is_after, found = is_first_of(arguments[2], ("AFTER", "BEFORE")), edits.list(arguments[1])
    if not found.count:
        return ZERO
    if not (ranks := finish(edits.draft, found.search(arguments[3], 1, found.count, is_atomic=True))):
        return integer(-1)
    try:
        found.insert(ranks[0] + 1 if is_after else ranks[0], arguments[4])
    except NoRoom:
        raise CommandError(
            "ERR too many elements were inserted at this place of the list. Nothing was written: push its elements to "
            "a new list, and insert there."
        ) from None
    return integer(found.count)
