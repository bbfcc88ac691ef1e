"""Commands that combine several sorted sets, and sets."""

from __future__ import annotations

import heapq
from typing import TYPE_CHECKING, NamedTuple

from retinue.core.collection import ZSET
from retinue.core.containers import Elements
from retinue.resp.commands.arguments import SYNTAX_ERROR, integer_of, word_of
from retinue.resp.commands.elements import at_least, editing, finish, reading
from retinue.resp.commands.set_algebra import (
    Aggregate,
    Operand,
    add_scores,
    combine,
    count_common,
    in_parts,
    operands_of,
    operation_of,
    release,
)
from retinue.resp.commands.sorted_sets import member_listing
from retinue.resp.commands.table import NO_KEY, counted_keys
from retinue.resp.execution.edits import Edits
from retinue.resp.keys import ReplyTask, View
from retinue.resp.protocol.floats import parse_score
from retinue.resp.protocol.replies import CommandError, integer

if TYPE_CHECKING:
    from retinue.resp.client_state import ClientState

_AGGREGATES: dict[str, Aggregate] = {"SUM": add_scores, "MIN": min, "MAX": max}


class Combination(NamedTuple):
    """The arguments from `numkeys` on."""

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
    operands, options = operands_of(view, words[1 : count + 1], takes_sorted=True), words[:count:-1]
    is_weighted = "DIFF" not in name and "CARD" not in name
    aggregate, has_scores, limit = _AGGREGATES["SUM"], False, 0
    while options:
        word = word_of(options.pop())
        if word == "WEIGHTS" and is_weighted and len(options) >= count:
            weights = [parse_score(options.pop(), "ERR weight value is not a float") for _ in operands]
            operands = [Operand(each.collection, weight) for each, weight in zip(operands, weights, strict=True)]
        elif word == "AGGREGATE" and is_weighted and options and word_of(options[-1]) in _AGGREGATES:
            aggregate = _AGGREGATES[word_of(options.pop())]
        elif word == "WITHSCORES" and not name.endswith(("STORE", "CARD")):
            has_scores = True
        elif word == "LIMIT" and name == "ZINTERCARD" and options:
            limit = at_least(options.pop(), 0, "ERR LIMIT can't be negative")
        else:
            raise CommandError(SYNTAX_ERROR)
    return Combination(operands, aggregate, has_scores, limit)


@reading("zunion zinter zdiff", -3, NO_KEY, movable_keys=counted_keys(1))
def zunion(client: ClientState, arguments: list[bytes]) -> ReplyTask:
    """ZUNION numkeys key [key ...] [WEIGHTS weight ...] [AGGREGATE SUM | MIN | MAX] [WITHSCORES]; ZINTER; ZDIFF."""
    wanted = _combination_of(client.view, arguments[0], arguments[1:])
    scores = yield from combine(client.view, operation_of(arguments[0]), wanted.operands, wanted.aggregate)
    runs, count = [], len(scores)
    try:
        for part in in_parts(zip(scores.values(), scores, strict=True)):
            runs.append(Elements(sorted(part)))
            yield None
    finally:
        release(scores)
    return (yield from member_listing(client, count, heapq.merge(*runs), has_scores=wanted.has_scores))


@editing("zunionstore zinterstore zdiffstore", -4, movable_keys=counted_keys(2))
def zunionstore(edits: Edits, arguments: list[bytes]) -> bytes:
    """ZUNIONSTORE destination numkeys key [key ...] [option ...]: stores a ZUNION. Likewise ZINTERSTORE, ZDIFFSTORE."""
    wanted = _combination_of(edits.draft, arguments[0], arguments[2:])
    scores = finish(edits.draft, combine(edits.draft, operation_of(arguments[0]), wanted.operands, wanted.aggregate))
    edits.store(arguments[1], ZSET, {member: score or 0.0 for member, score in scores.items()})
    return integer(len(scores))


@reading("zintercard", -3, NO_KEY, movable_keys=counted_keys(1))
def zintercard(client: ClientState, arguments: list[bytes]) -> ReplyTask:
    """ZINTERCARD numkeys key [key ...] [LIMIT limit]: how many members all these sorted sets have in common."""
    wanted = _combination_of(client.view, arguments[0], arguments[1:])
    return integer((yield from count_common(client.view, wanted.operands, wanted.limit)))
