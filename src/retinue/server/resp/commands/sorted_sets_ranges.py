"""Commands on a range of a sorted set: by rank, by score, or by member where all scores are equal."""

from bisect import bisect_right
from collections.abc import Callable
from functools import partial
from itertools import accumulate
from typing import NamedTuple

from retinue.core.keyspace.datatypes import SortedSet
from retinue.node.limits import ITEM_BYTES
from retinue.node.writes.jobs.workers import jobs_in_range
from retinue.server.resp.client_state import ClientState
from retinue.server.resp.commands.arguments import SYNTAX_ERROR, integer_of, unknown_option, word_of
from retinue.server.resp.commands.elements import (
    ENCODING_BYTES,
    editing,
    reading,
    removable_bytes,
    removable_elements,
    run_editor,
    slice_of,
)
from retinue.server.resp.commands.sorted_sets import member_listing
from retinue.server.resp.commands.table import ONE_KEY, TWO_KEYS, WRITE, command
from retinue.server.resp.execution.draft import Atomic, Draft, Repeated
from retinue.server.resp.execution.edits import Edits
from retinue.server.resp.keys import ReplyTask
from retinue.server.resp.protocol.floats import parse_bound
from retinue.server.resp.protocol.replies import CommandError, integer

Finder = Callable[[SortedSet], range]
"""A function that returns the ranks of a sorted set's members within a range."""


def _by_rank(low: bytes, high: bytes) -> Finder:
    first, last = integer_of(low), integer_of(high)
    return lambda found: found.ranks_between(first, last)


def _by_score(low: bytes, high: bytes) -> Finder:
    least, most = parse_bound(low.removeprefix(b"(")), parse_bound(high.removeprefix(b"("))
    return lambda found: range(
        found.count_below_score(least, or_equal=low.startswith(b"(")),
        found.count_below_score(most, or_equal=not high.startswith(b"(")),
    )


def _by_member(low: bytes, high: bytes) -> Finder:
    if not all(bound in (b"-", b"+") or bound.startswith((b"(", b"[")) for bound in (low, high)):
        raise CommandError("ERR min or max not valid string range item")

    def rank(found: SortedSet, bound: bytes, after: bytes) -> int:
        if bound in (b"-", b"+"):
            return found.count if bound == b"+" else 0
        return found.count_below_member(bound[1:], or_equal=bound.startswith(after))

    return lambda found: range(rank(found, low, b"("), rank(found, high, b"["))


FINDERS = {"RANK": _by_rank, "SCORE": _by_score, "LEX": _by_member}


class Query(NamedTuple):
    """The arguments of ZRANGE after its key."""

    ranks: Finder
    """The function that returns the ranks of the wanted members, in the order of the reply."""
    has_scores: bool


def _query_of(name: str, words: list[bytes]) -> Query:
    """Parse `start stop [option ...]` for the command with this name. Raises `CommandError`."""
    is_general, is_reversed, has_scores = name in ("ZRANGE", "ZRANGESTORE"), "REV" in name, False
    kind, offset, most = name.partition("BY")[2] or "RANK", 0, -1
    options = list(reversed(words[2:]))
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
        elif word in ("LIMIT", "REV", "BYSCORE", "BYLEX"):
            raise CommandError(SYNTAX_ERROR)
        else:
            raise unknown_option(word)
    if most != -1 and kind == "RANK":
        raise CommandError(f"{SYNTAX_ERROR}, LIMIT is only supported in combination with either BYSCORE or BYLEX")
    if has_scores and kind == "LEX":
        raise CommandError(f"{SYNTAX_ERROR}, WITHSCORES not supported in combination with BYLEX")
    start, stop = words[:2]
    find = FINDERS[kind](stop, start) if is_reversed and kind != "RANK" else FINDERS[kind](start, stop)

    def ranks(found: SortedSet) -> range:
        span = find(found)
        if kind == "RANK":
            return range(found.count - 1 - span.start, found.count - 1 - span.stop, -1) if is_reversed else span
        ordered = span[::-1] if is_reversed else span
        return range(0) if offset < 0 else ordered[offset : None if most < 0 else offset + most]

    return Query(ranks, has_scores)


@reading("zrange zrevrange zrangebyscore zrevrangebyscore zrangebylex zrevrangebylex", -4)
def zrange(client: ClientState, arguments: list[bytes]) -> ReplyTask:
    """ZRANGE key start stop [BYSCORE | BYLEX] [REV] [LIMIT offset count] [WITHSCORES]: a range of a sorted set."""
    query = _query_of(word_of(arguments[0]), arguments[2:])
    ranks = query.ranks(found := client.view.collection(arguments[1], SortedSet))
    return member_listing(client, len(ranks), slice_of(client.view, found, ranks), has_scores=query.has_scores)


@editing("zrangestore", -5, TWO_KEYS)
def zrangestore(edits: Edits, arguments: list[bytes]) -> bytes:
    """ZRANGESTORE destination source start stop [BYSCORE | BYLEX] [REV] [LIMIT offset count]: stores a range."""
    query = _query_of("ZRANGESTORE", arguments[3:])
    ranks = query.ranks(found := edits.draft.collection(arguments[2], SortedSet))
    edits.store(arguments[1], SortedSet, {member: score for score, member in slice_of(edits.draft, found, ranks)})
    return integer(len(ranks))


@reading("zcount zlexcount", 4)
def zcount(client: ClientState, arguments: list[bytes]) -> bytes:
    """ZCOUNT key min max: how many members have a score in this range. ZLEXCOUNT: how many are in it themselves."""
    find = (_by_score if word_of(arguments[0]) == "ZCOUNT" else _by_member)(*arguments[2:])
    return integer(len(find(client.view.collection(arguments[1], SortedSet))))


# --- removing ---


def _finder_of(arguments: list[bytes]) -> Finder:
    return FINDERS[word_of(arguments[0]).partition("BY")[2]](*arguments[2:])


@editing("zremrangebyrank", 4)
def zremrange(edits: Edits, arguments: list[bytes]) -> bytes:
    """ZREMRANGEBYRANK key start stop: removes a range of a sorted set."""
    ranks = _finder_of(arguments)(found := edits.sorted_set(arguments[1]))
    if jobs := jobs_in_range(found, ranks):
        edits.draft.take(jobs)
    found.remove_ranks([ranks], edits)
    return integer(len(ranks))


def _remove_what_fits(edits: Edits, arguments: list[bytes]) -> bytes:
    """Remove as much of a sorted set's range as fits into one step. Sets `is_unfinished` if more is left."""
    draft, found = edits.draft, edits.sorted_set(arguments[1])
    ranks = _finder_of(arguments)(found)
    if len(ranks) < found.count:
        most = ranks[: removable_elements(draft.limits)]
        draft.expect(len(most))
        totals = list(accumulate(len(member) + ENCODING_BYTES for member in found.members_at(most)))
        count = bisect_right(totals, removable_bytes(draft.limits)) or 1
        ranks, draft.is_unfinished = ranks[:count], count < len(ranks)
    found.remove_ranks([ranks], edits)
    return integer(len(ranks))


@command("zremrangebyscore zremrangebylex", 4, WRITE, ONE_KEY)
def zremrangebyscore(client: ClientState, arguments: list[bytes]) -> Atomic:
    """ZREMRANGEBYSCORE key min max: removes the members with these scores. ZREMRANGEBYLEX: those in this range."""
    keys = [client.view.name_of(arguments[1])]
    row = None if isinstance(client.view, Draft) else client.view.find(keys[0])
    room_bytes = min(removable_bytes(client.limits), ITEM_BYTES * removable_elements(client.limits))
    # Queues clear their registries with this command, so no size may refuse it.
    if row is not None and row.size_bytes > room_bytes:
        return Repeated(keys, partial(run_editor, _remove_what_fits, arguments))
    return Atomic(keys, partial(run_editor, zremrange, arguments))
