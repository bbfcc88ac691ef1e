"""Commands on the members of one sorted set. Ranges and several sets have modules of their own."""

from __future__ import annotations

import math
from collections.abc import Iterable
from itertools import takewhile
from typing import TYPE_CHECKING

from retinue.core.collection import ZSET
from retinue.resp.commands.arguments import SYNTAX_ERROR, word_of
from retinue.resp.commands.elements import (
    MultiPop,
    array_head,
    editing,
    finish,
    listing,
    multi_pop_of,
    pair_listing,
    pop_count,
    random_elements,
    reading,
    remove_fields,
    scan_elements,
    wrong_arity,
)
from retinue.resp.commands.table import NO_KEY, counted_keys
from retinue.resp.execution.draft import Draft
from retinue.resp.execution.edits import Edit, Edits
from retinue.resp.keys import ReplyTask
from retinue.resp.protocol.floats import parse_score, score_reply
from retinue.resp.protocol.replies import NO_LIST, NULLS, CommandError, array, bulk, integer

if TYPE_CHECKING:
    from retinue.resp.client_state import ClientState

ENDS = ("MIN", "MAX")

Scored = tuple[float, bytes]
"""A score with its member."""

_FLAGS = frozenset(["NX", "XX", "GT", "LT", "CH", "INCR"])


def member_listing(client: ClientState, count: int, pairs: Iterable[Scored], *, has_scores: bool) -> ReplyTask:
    """An array of members, with or without their scores."""
    if has_scores:
        return pair_listing(client, count, ((member, score_reply(client.protocol, score)) for score, member in pairs))
    return listing(client.view, array_head(count), (bulk(member) for _, member in pairs))


# --- adding and removing ---


@editing("zincrby", 4)
@editing("zadd", -4)
def zadd(edits: Edits, arguments: list[bytes]) -> bytes:
    """ZADD key [NX | XX] [GT | LT] [CH] [INCR] score member [score member ...]: sets scores. ZINCRBY: with INCR."""
    given = list(takewhile(_FLAGS.__contains__, map(word_of, arguments[2:])))
    flags, words = {*given, "INCR"} if word_of(arguments[0]) == "ZINCRBY" else {*given}, arguments[2 + len(given) :]
    if len(words) % 2 or not words:
        raise CommandError(SYNTAX_ERROR)
    if flags >= {"NX", "XX"}:
        raise CommandError("ERR XX and NX options at the same time are not compatible")
    if len(flags & {"NX", "GT", "LT"}) > 1:
        raise CommandError("ERR GT, LT, and/or NX options at the same time are not compatible")
    if "INCR" in flags and len(words) > 2:
        raise CommandError("ERR INCR option supports a single increment-element pair")
    scores, edit = list(map(parse_score, words[::2])), edits.of(arguments[1], ZSET)
    before, changed, items = edit.count, 0, edit.open().items
    for score, member in zip(scores, words[1::2], strict=True):
        outcome = _set_score(edit, member, old := items.get(member), score, flags)
        changed += outcome not in (None, old)
    if "INCR" in flags:
        return score_reply(edits.protocol, outcome)
    return integer(changed if "CH" in flags else edit.count - before)


def _set_score(edit: Edit, member: bytes, old: float | None, score: float, flags: set[str]) -> float | None:
    """Returns the member's score, or `None` if a flag has ruled the change out."""
    if ("XX" if old is None else "NX") in flags:
        return None
    if old is not None:
        if "INCR" in flags and math.isnan(score := score + old):
            raise CommandError("ERR resulting score is not a number (NaN)")
        if ("GT" in flags and score <= old) or ("LT" in flags and score >= old):
            return None
    if score != old:
        edit.put(member, score or 0.0)  # Not -0.
    return score


@editing("zrem", -3)
def zrem(edits: Edits, arguments: list[bytes]) -> bytes:
    """ZREM key member [member ...]: removes members of a sorted set."""
    return integer(remove_fields(edits, arguments, ZSET))


def pop_first_sorted_set(edits: Edits, wanted: MultiPop) -> tuple[bytes, list[Scored]] | None:
    """Pop from the first of the keys that has a sorted set. Returns that key, and the scores with their members."""
    for raw_key in wanted.keys:
        if edits.draft.collection(raw_key, ZSET).count:
            return raw_key, edits.pop(raw_key, ZSET, wanted.most, is_first=wanted.is_first)
    return None


def popped_reply(draft: Draft, raw_key: bytes, pairs: list[Scored]) -> bytes:
    """The reply to ZMPOP."""
    replies = (array([bulk(member), score_reply(draft.client.protocol, score)]) for score, member in pairs)
    return finish(draft, listing(draft, b"*2\r\n" + bulk(raw_key) + array_head(len(pairs)), replies))


@editing("zpopmin zpopmax", -2, returns_value=True)
def zpop(edits: Edits, arguments: list[bytes]) -> bytes:
    """ZPOPMIN key [count]: removes and returns the members with the lowest scores. ZPOPMAX: the highest."""
    most, protocol = pop_count(arguments), edits.protocol
    pairs = edits.pop(arguments[1], ZSET, 1 if most is None else most, is_first=word_of(arguments[0]) == "ZPOPMIN")
    if most is None and pairs:
        return array([bulk(pairs[0][1]), score_reply(protocol, pairs[0][0])])
    return finish(edits.draft, member_listing(edits.draft.client, len(pairs), pairs, has_scores=True))


@editing("zmpop", -4, NO_KEY, movable_keys=counted_keys(1), returns_value=True)
def zmpop(edits: Edits, arguments: list[bytes]) -> bytes:
    """ZMPOP numkeys key [key ...] MIN | MAX [COUNT count]: pops from the first of these sorted sets that exists."""
    popped = pop_first_sorted_set(edits, multi_pop_of(arguments[1:], ENDS))
    return NO_LIST[edits.protocol] if popped is None else popped_reply(edits.draft, *popped)


# --- reading ---


@reading("zcard", 2)
def zcard(client: ClientState, arguments: list[bytes]) -> bytes:
    """ZCARD key: the number of members of a sorted set."""
    return integer(client.view.collection(arguments[1], ZSET).count)


@reading("zscore", 3)
def zscore(client: ClientState, arguments: list[bytes]) -> bytes:
    """ZSCORE key member: the score of a member of a sorted set."""
    return score_reply(client.protocol, client.view.collection(arguments[1], ZSET).open().items.get(arguments[2]))


@reading("zmscore", -3)
def zmscore(client: ClientState, arguments: list[bytes]) -> ReplyTask:
    """ZMSCORE key member [member ...]: the scores of members of a sorted set."""
    scores = list(map(client.view.collection(arguments[1], ZSET).open().items.get, arguments[2:]))
    return listing(client.view, array_head(len(scores)), (score_reply(client.protocol, score) for score in scores))


@reading("zrank zrevrank", -3)
def zrank(client: ClientState, arguments: list[bytes]) -> bytes:
    """ZRANK key member [WITHSCORE]: how many members come before this one. ZREVRANK: after it."""
    if len(arguments) > 4:
        raise wrong_arity(arguments)
    if (has_score := len(arguments) == 4) and word_of(arguments[3]) != "WITHSCORE":
        raise CommandError(SYNTAX_ERROR)
    container = client.view.collection(arguments[1], ZSET).open()
    if (score := container.items.get(arguments[2])) is None:
        return (NO_LIST if has_score else NULLS)[client.protocol]
    rank = container.order.bisect_left((score, arguments[2]))
    reply = integer(rank if word_of(arguments[0]) == "ZRANK" else len(container.items) - 1 - rank)
    return array([reply, score_reply(client.protocol, score)]) if has_score else reply


@reading("zrandmember", -2)
def zrandmember(client: ClientState, arguments: list[bytes]) -> bytes | ReplyTask:
    """ZRANDMEMBER key [count [WITHSCORES]]: random members of a sorted set; with a negative count they may repeat."""
    return random_elements(client, arguments, ZSET, "WITHSCORES")


@reading("zscan", -3)
def zscan(client: ClientState, arguments: list[bytes]) -> ReplyTask:
    """ZSCAN key cursor [MATCH pattern] [COUNT count] [NOSCORES]: the members of a sorted set, a page at a time."""
    return scan_elements(client, arguments, ZSET)
