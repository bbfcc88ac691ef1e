"""Commands on the members of one sorted set. Ranges and several sets have modules of their own."""

import math
from collections.abc import Iterable

from retinue.core.keyspace.datatypes import Scored, SortedSet
from retinue.server.resp.client_state import ClientState
from retinue.server.resp.commands.arguments import SYNTAX_ERROR, word_of
from retinue.server.resp.commands.elements import (
    MultiPop,
    array_head,
    editing,
    listing,
    multi_pop_of,
    pair_listing,
    pop_count,
    random_elements,
    reading,
    scan_elements,
    wrong_arity,
)
from retinue.server.resp.commands.table import NO_KEY, counted_keys
from retinue.server.resp.execution.draft import Draft, finish
from retinue.server.resp.execution.edits import Edits
from retinue.server.resp.keys import ReplyTask
from retinue.server.resp.protocol.floats import parse_score, score_reply
from retinue.server.resp.protocol.replies import NO_LIST, NULLS, CommandError, array, bulk, integer

ENDS = ("MIN", "MAX")

_FLAGS = frozenset([b"NX", b"XX", b"GT", b"LT", b"CH", b"INCR"])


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
    flags, start = {b"INCR"} if arguments[0].upper() == b"ZINCRBY" else set(), 2
    while start < len(arguments) and (flag := arguments[start].upper()) in _FLAGS:
        flags.add(flag)
        start += 1
    if (word_count := len(arguments) - start) % 2 or not word_count:
        raise CommandError(SYNTAX_ERROR)
    if b"NX" in flags and b"XX" in flags:
        raise CommandError("ERR XX and NX options at the same time are not compatible")
    if len(flags) > 1 and len(flags & {b"NX", b"GT", b"LT"}) > 1:
        raise CommandError("ERR GT, LT, and/or NX options at the same time are not compatible")
    if b"INCR" in flags and word_count > 2:
        raise CommandError("ERR INCR option supports a single increment-element pair")
    given: list[Scored] = []
    while start < len(arguments):
        given.append((parse_score(arguments[start]), arguments[start + 1]))
        start += 2
    found, counted = edits.sorted_set(arguments[1]), 0
    for score, member in given:
        old = found.get(member)
        new = _new_score(old, score, flags) if flags else score
        if new is not None and new != old:
            found.put(member, new or 0.0)  # A score of -0 is stored as 0.
            counted += 1 if old is None or b"CH" in flags else 0
    return score_reply(edits.protocol, new) if b"INCR" in flags else integer(counted)


def _new_score(old: float | None, score: float, flags: set[bytes]) -> float | None:
    """The score that ZADD gives a member, or `None` if a flag rules the change out."""
    if old is None:
        return None if b"XX" in flags else score
    if b"NX" in flags:
        return None
    if b"INCR" in flags and math.isnan(score := score + old):
        raise CommandError("ERR resulting score is not a number (NaN)")
    return None if (b"GT" in flags and score <= old) or (b"LT" in flags and score >= old) else score


@editing("zrem", -3)
def zrem(edits: Edits, arguments: list[bytes]) -> bytes:
    """ZREM key member [member ...]: removes members of a sorted set."""
    return integer(edits.sorted_set(arguments[1]).remove(arguments[2:]))


def _pop(edits: Edits, raw_key: bytes, most: int, *, is_left: bool) -> list[Scored]:
    if popped := edits.sorted_set(raw_key).pop_many(most, edits, is_left=is_left):
        edits.draft.take([member for _, member in popped])
    return popped


def pop_first_sorted_set(edits: Edits, wanted: MultiPop) -> tuple[bytes, list[Scored]] | None:
    """Pop from the first of the keys that has a sorted set. Returns that key, and the scores with their members."""
    for raw_key in wanted.keys:
        if edits.sorted_set(raw_key).count:
            return raw_key, _pop(edits, raw_key, wanted.most, is_left=wanted.is_left)
    return None


def popped_reply(draft: Draft, raw_key: bytes, pairs: list[Scored]) -> bytes:
    """The reply to ZMPOP."""
    replies = (array([bulk(member), score_reply(draft.client.protocol, score)]) for score, member in pairs)
    return finish(draft, listing(draft, b"*2\r\n" + bulk(raw_key) + array_head(len(pairs)), replies))


@editing("zpopmin zpopmax", -2, returns_value=True)
def zpop(edits: Edits, arguments: list[bytes]) -> bytes:
    """ZPOPMIN key [count]: removes and returns the members with the lowest scores. ZPOPMAX: the highest."""
    most, protocol = pop_count(arguments), edits.protocol
    pairs = _pop(edits, arguments[1], 1 if most is None else most, is_left=word_of(arguments[0]) == "ZPOPMIN")
    if most is None and pairs:
        score, member = pairs[0]
        return array([bulk(member), score_reply(protocol, score)])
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
    return integer(client.view.collection(arguments[1], SortedSet).count)


@reading("zscore", 3)
def zscore(client: ClientState, arguments: list[bytes]) -> bytes:
    """ZSCORE key member: the score of a member of a sorted set."""
    return score_reply(client.protocol, client.view.collection(arguments[1], SortedSet).get(arguments[2]))


@reading("zmscore", -3)
def zmscore(client: ClientState, arguments: list[bytes]) -> ReplyTask:
    """ZMSCORE key member [member ...]: the scores of members of a sorted set."""
    scores = client.view.collection(arguments[1], SortedSet).get_many(arguments[2:])
    return listing(client.view, array_head(len(scores)), (score_reply(client.protocol, score) for score in scores))


@reading("zrank zrevrank", -3)
def zrank(client: ClientState, arguments: list[bytes]) -> bytes:
    """ZRANK key member [WITHSCORE]: how many members come before this one. ZREVRANK: after it."""
    if len(arguments) > 4:
        raise wrong_arity(arguments)
    if (has_score := len(arguments) == 4) and word_of(arguments[3]) != "WITHSCORE":
        raise CommandError(SYNTAX_ERROR)
    found = client.view.collection(arguments[1], SortedSet)
    if (score := found.get(arguments[2])) is None:
        return (NO_LIST if has_score else NULLS)[client.protocol]
    rank = found.rank_of(score, arguments[2])
    reply = integer(rank if word_of(arguments[0]) == "ZRANK" else found.count - 1 - rank)
    return array([reply, score_reply(client.protocol, score)]) if has_score else reply


@reading("zrandmember", -2)
def zrandmember(client: ClientState, arguments: list[bytes]) -> bytes | ReplyTask:
    """ZRANDMEMBER key [count [WITHSCORES]]: random members of a sorted set; with a negative count they may repeat."""
    return random_elements(client, arguments, SortedSet, "WITHSCORES")


@reading("zscan", -3)
def zscan(client: ClientState, arguments: list[bytes]) -> ReplyTask:
    """ZSCAN key cursor [MATCH pattern] [COUNT count] [NOSCORES]: the members of a sorted set, a page at a time."""
    return scan_elements(client, arguments, SortedSet)
