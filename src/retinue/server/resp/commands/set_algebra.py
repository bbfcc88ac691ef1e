"""Commands that combine several sets or sorted sets: unions, intersections and differences."""

from collections.abc import Generator
from typing import NamedTuple

from retinue.core.keyspace.collection import ZSET
from retinue.core.keyspace.datatypes import Set, SortedSet, algebra
from retinue.core.keyspace.datatypes.algebra import Aggregate, Operand, Scores, add_scores
from retinue.server.resp.client_state import ClientState
from retinue.server.resp.commands.arguments import SYNTAX_ERROR, each_option, integer_of, unknown_option, word_of
from retinue.server.resp.commands.elements import NO_KEYS, at_least, editing, listing, reading, set_head
from retinue.server.resp.commands.sorted_sets import member_listing
from retinue.server.resp.commands.table import ALL_KEYS, NO_KEY, counted_keys
from retinue.server.resp.execution.draft import finish
from retinue.server.resp.execution.edits import Edits
from retinue.server.resp.keys import ReplyTask, View
from retinue.server.resp.protocol.floats import parse_score
from retinue.server.resp.protocol.replies import CommandError, StepTooLarge, bulk, integer

_AGGREGATES: dict[str, Aggregate] = {"SUM": add_scores, "MIN": min, "MAX": max}


def _combine(
    view: View, command: bytes, operands: list[Operand], aggregate: Aggregate = add_scores
) -> Generator[None, None, Scores]:
    """A task that computes the union, intersection or difference that `command` names. Raises `StepTooLarge`."""
    operation = word_of(command)[1:].removesuffix("STORE").removesuffix("CARD")
    try:
        return (yield from algebra.combine(operation, operands, aggregate, view.limits.result_elements, view.garbage))
    except algebra.TooManyMembers:
        raise StepTooLarge(f"ERR {view.limits.memory_error}") from None


def _count(view: View, command: bytes, operands: list[Operand], limit: int) -> ReplyTask:
    """A task that replies with the size of the intersection of the operands; at most `limit`, unless that is 0."""
    common = yield from _combine(view, command, operands)
    algebra.release(common, view.garbage)
    return integer(min(len(common), limit) if limit else len(common))


# --- sets ---


def _sets(view: View, raw_keys: list[bytes]) -> list[Operand]:
    return [Operand(view.collection(raw_key, Set)) for raw_key in raw_keys]


@reading("sunion sinter sdiff", -2, ALL_KEYS)
def sunion(client: ClientState, arguments: list[bytes]) -> ReplyTask:
    """SUNION key [key ...]: the members of any of these sets. SINTER: of all. SDIFF: of the first only."""
    members = yield from _combine(client.view, arguments[0], _sets(client.view, arguments[1:]))
    try:
        return (yield from listing(client.view, set_head(client.protocol, len(members)), map(bulk, members)))
    finally:
        algebra.release(members, client.view.garbage)


@editing("sunionstore sinterstore sdiffstore", -3, ALL_KEYS)
def sunionstore(edits: Edits, arguments: list[bytes]) -> bytes:
    """SUNIONSTORE destination key [key ...]: stores the result of SUNION. Likewise SINTERSTORE and SDIFFSTORE."""
    members = finish(edits.draft, _combine(edits.draft, arguments[0], _sets(edits.draft, arguments[2:])))
    edits.store(arguments[1], Set, dict.fromkeys(members, b""))
    return integer(len(members))


@reading("sintercard", -3, NO_KEY, movable_keys=counted_keys(1))
def sintercard(client: ClientState, arguments: list[bytes]) -> ReplyTask:
    """SINTERCARD numkeys key [key ...] [LIMIT limit]: how many members all these sets have in common."""
    end, limit = 2 + at_least(arguments[1], 1, NO_KEYS), 0
    if end > len(arguments):
        raise CommandError("ERR Number of keys can't be greater than number of args")
    for _, raw in each_option(arguments[end:], (), ("LIMIT",)):
        limit = at_least(raw, 0, "ERR LIMIT can't be negative")
    return (yield from _count(client.view, arguments[0], _sets(client.view, arguments[2:end]), limit))


# --- sorted sets, which may be combined with sets ---


def _operand(view: View, raw_key: bytes) -> Operand:
    is_sorted = (row := view.row(raw_key)) is not None and row.encoding == ZSET
    return Operand(view.collection(raw_key, SortedSet) if is_sorted else view.collection(raw_key, Set))


class Combination(NamedTuple):
    """The parsed arguments of ZUNION and its relatives, from `numkeys` on."""

    operands: list[Operand]
    aggregate: Aggregate
    has_scores: bool
    limit: int


def _combination_of(view: View, command: bytes, words: list[bytes]) -> Combination:
    """Parse `numkeys key [key ...] [option ...]`, and look up the keys. Raises `CommandError`."""
    name = word_of(command)
    if (count := integer_of(words[0])) < 1:
        raise CommandError(f"ERR at least 1 input key is needed for '{name.lower()}' command")
    if count >= len(words):
        raise CommandError(SYNTAX_ERROR)
    operands = [_operand(view, raw_key) for raw_key in words[1 : count + 1]]
    options = list(reversed(words[count + 1 :]))
    is_weighted = "DIFF" not in name and "CARD" not in name
    aggregate, has_scores, limit = _AGGREGATES["SUM"], False, 0
    while options:
        word = word_of(options.pop())
        if word == "WEIGHTS" and is_weighted and len(options) >= count:
            weights = [parse_score(options.pop(), "ERR weight value is not a float") for _ in operands]
            operands = [Operand(each.members, weight) for each, weight in zip(operands, weights, strict=True)]
        elif word == "AGGREGATE" and is_weighted and options:
            if (function := word_of(options.pop())) not in _AGGREGATES:
                raise unknown_option(f"{word} {function}")
            aggregate = _AGGREGATES[function]
        elif word == "WITHSCORES" and not name.endswith(("STORE", "CARD")):
            has_scores = True
        elif word == "LIMIT" and name == "ZINTERCARD" and options:
            limit = at_least(options.pop(), 0, "ERR LIMIT can't be negative")
        elif word in ("WEIGHTS", "AGGREGATE", "LIMIT"):
            raise CommandError(SYNTAX_ERROR)
        else:
            raise unknown_option(word)
    return Combination(operands, aggregate, has_scores, limit)


@reading("zunion zinter zdiff", -3, NO_KEY, movable_keys=counted_keys(1))
def zunion(client: ClientState, arguments: list[bytes]) -> ReplyTask:
    """ZUNION numkeys key [key ...] [WEIGHTS weight ...] [AGGREGATE SUM | MIN | MAX] [WITHSCORES]; ZINTER; ZDIFF."""
    wanted = _combination_of(client.view, arguments[0], arguments[1:])
    scores = yield from _combine(client.view, arguments[0], wanted.operands, wanted.aggregate)
    count = len(scores)
    ordered = yield from algebra.in_order(scores, client.view.garbage)
    return (yield from member_listing(client, count, ordered, has_scores=wanted.has_scores))


@editing("zunionstore zinterstore zdiffstore", -4, movable_keys=counted_keys(2))
def zunionstore(edits: Edits, arguments: list[bytes]) -> bytes:
    """ZUNIONSTORE destination numkeys key [key ...] [option ...]: stores a ZUNION. Likewise ZINTERSTORE, ZDIFFSTORE."""
    wanted = _combination_of(edits.draft, arguments[0], arguments[2:])
    scores = finish(edits.draft, _combine(edits.draft, arguments[0], wanted.operands, wanted.aggregate))
    edits.store(arguments[1], SortedSet, {member: score or 0.0 for member, score in scores.items()})
    return integer(len(scores))


@reading("zintercard", -3, NO_KEY, movable_keys=counted_keys(1))
def zintercard(client: ClientState, arguments: list[bytes]) -> ReplyTask:
    """ZINTERCARD numkeys key [key ...] [LIMIT limit]: how many members all these sorted sets have in common."""
    wanted = _combination_of(client.view, arguments[0], arguments[1:])
    return (yield from _count(client.view, arguments[0], wanted.operands, wanted.limit))
