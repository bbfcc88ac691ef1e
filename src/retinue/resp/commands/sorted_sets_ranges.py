"""Commands on a range of a sorted set: by rank, by score, or by member where all scores are equal."""

from __future__ import annotations

import math
from bisect import bisect_left, bisect_right
from collections.abc import Callable
from operator import itemgetter
from typing import TYPE_CHECKING, Any, NamedTuple

from retinue.core.collection import ZSET
from retinue.resp.commands.arguments import SYNTAX_ERROR, integer_of, word_of
from retinue.resp.commands.elements import editing, ranks_between, reading, slice_of
from retinue.resp.commands.sorted_sets import member_listing
from retinue.resp.commands.table import TWO_KEYS
from retinue.resp.execution.edits import Edits
from retinue.resp.keys import ReplyTask
from retinue.resp.protocol.floats import parse_bound
from retinue.resp.protocol.replies import CommandError, integer

if TYPE_CHECKING:
    from retinue.resp.client_state import ClientState

Finder = Callable[[Any], range]
"""Maps the pairs of score and member to the ranks within a range."""


def _by_rank(low: bytes, high: bytes) -> Finder:
    first, last = integer_of(low), integer_of(high)
    return lambda order: ranks_between(first, last, len(order))


def _by_score(low: bytes, high: bytes) -> Finder:
    least, most = parse_bound(low.removeprefix(b"(")), parse_bound(high.removeprefix(b"("))

    def rank(order: Any, score: float, *, is_after: bool) -> int:
        if is_after and score == math.inf:
            return len(order)
        return int(order.bisect_left((math.nextafter(score, math.inf) if is_after else score,)))

    return lambda order: range(
        rank(order, least, is_after=low.startswith(b"(")), rank(order, most, is_after=not high.startswith(b"("))
    )


def _by_member(low: bytes, high: bytes) -> Finder:
    if not all(bound in (b"-", b"+") or bound.startswith((b"(", b"[")) for bound in (low, high)):
        raise CommandError("ERR min or max not valid string range item")

    def rank(order: Any, bound: bytes, after: bytes) -> int:
        if bound in (b"-", b"+"):
            return len(order) if bound == b"+" else 0
        return (bisect_right if bound.startswith(after) else bisect_left)(order, bound[1:], key=itemgetter(1))

    return lambda order: range(rank(order, low, b"("), rank(order, high, b"["))


FINDERS = {"RANK": _by_rank, "SCORE": _by_score, "LEX": _by_member}


class Query(NamedTuple):
    """The arguments of ZRANGE after its key."""

    ranks: Finder
    """In the order of the reply."""
    has_scores: bool


def _query_of(name: str, words: list[bytes]) -> Query:
    """Parse `start stop [option ...]` for the command with this name. Raises `CommandError`."""
    is_general, is_reversed, has_scores = name in ("ZRANGE", "ZRANGESTORE"), "REV" in name, False
    kind, offset, most = name.partition("BY")[2] or "RANK", 0, -1
    options = words[:1:-1]
    while options:
        word = word_of(options.pop())
        if word == "WITHSCORES" and name != "ZRANGESTORE":
            has_scores = True
        elif word == "LIMIT" and len(options) >= 2:
            offset, most = integer_of(options.pop()), integer_of(options.pop())
        elif word == "REV" and is_general and not is_reversed:
            is_reversed = True
        elif word in ("BYSCORE", "BYLEX") and is_general and kind == "RANK":
            kind = word[2:]
        else:
            raise CommandError(SYNTAX_ERROR)
    if most != -1 and kind == "RANK":
        raise CommandError(f"{SYNTAX_ERROR}, LIMIT is only supported in combination with either BYSCORE or BYLEX")
    if has_scores and kind == "LEX":
        raise CommandError(f"{SYNTAX_ERROR}, WITHSCORES not supported in combination with BYLEX")
    find = FINDERS[kind](*(words[1::-1] if is_reversed and kind != "RANK" else words[:2]))

    def ranks(order: Any) -> range:
        found = find(order)
        if kind == "RANK":
            return range(len(order))[::-1][found.start : found.stop] if is_reversed else found
        return found[:: -1 if is_reversed else 1][offset:][: None if most < 0 else most] if offset >= 0 else range(0)

    return Query(ranks, has_scores)


@reading("zrange zrevrange zrangebyscore zrevrangebyscore zrangebylex zrevrangebylex", -4)
def zrange(client: ClientState, arguments: list[bytes]) -> ReplyTask:
    """ZRANGE key start stop [BYSCORE | BYLEX] [REV] [LIMIT offset count] [WITHSCORES]: a range of a sorted set."""
    query = _query_of(word_of(arguments[0]), arguments[2:])
    ranks = query.ranks(order := client.view.collection(arguments[1], ZSET).open().order)
    return member_listing(client, len(ranks), slice_of(client.view, order, ranks), has_scores=query.has_scores)


@editing("zrangestore", -5, TWO_KEYS)
def zrangestore(edits: Edits, arguments: list[bytes]) -> bytes:
    """ZRANGESTORE destination source start stop [BYSCORE | BYLEX] [REV] [LIMIT offset count]: stores a range."""
    query = _query_of("ZRANGESTORE", arguments[3:])
    ranks = query.ranks(order := edits.draft.collection(arguments[2], ZSET).open().order)
    edits.store(arguments[1], ZSET, {member: score for score, member in slice_of(edits.draft, order, ranks)})
    return integer(len(ranks))


@reading("zcount zlexcount", 4)
def zcount(client: ClientState, arguments: list[bytes]) -> bytes:
    """ZCOUNT key min max: how many members have a score in this range. ZLEXCOUNT: how many are in it themselves."""
    find = (_by_score if word_of(arguments[0]) == "ZCOUNT" else _by_member)(*arguments[2:])
    return integer(len(find(client.view.collection(arguments[1], ZSET).open().order)))
