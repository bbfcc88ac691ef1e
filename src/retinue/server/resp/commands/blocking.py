"""Commands that wait for elements. `server/resp/execution/blocking.py` has the waiting."""

import math
from functools import partial

import msgspec

from retinue.core.keyspace.collection import LIST, STREAM, ZSET
from retinue.node.integers import INTEGER_MAX
from retinue.node.writes.pop_receipts import Popped
from retinue.server.resp.client_state import ClientState
from retinue.server.resp.commands import lists, sorted_sets
from retinue.server.resp.commands.arguments import word_of
from retinue.server.resp.commands.elements import MultiPop, answer, is_first_of, multi_pop_of, read_later
from retinue.server.resp.commands.stream_groups import read_groups
from retinue.server.resp.commands.streams import read_options_of, read_streams, stream_keys, stream_read_of
from retinue.server.resp.commands.table import NO_KEY, READ, TWO_KEYS, WRITE, command, counted_keys
from retinue.server.resp.execution.blocking import Attempt, Blocking, Taken
from retinue.server.resp.execution.draft import Atomic, Draft, finish
from retinue.server.resp.execution.edits import Edits
from retinue.server.resp.execution.writes import check_batch
from retinue.server.resp.keys import ReplyTask
from retinue.server.resp.protocol.floats import parse_score, score_reply
from retinue.server.resp.protocol.replies import NO_LIST, NULLS, CommandError, array, bulk

_KEYS_BEFORE_TIMEOUT = (1, -2, 1)


def _timeout_s(client: ClientState, raw: bytes) -> float:
    timeout_ms = parse_score(raw, "ERR timeout is not a float or out of range") * 1000
    if timeout_ms + client.view.now_ms() > INTEGER_MAX:
        raise CommandError("ERR timeout is out of range")
    if timeout_ms <= -1:
        raise CommandError("ERR timeout is negative")
    return math.ceil(timeout_ms) / 1000


def _blocking(
    client: ClientState,
    raw_keys: list[bytes],
    type_: int,
    timeout_s: float,
    attempt: Attempt,
    *,
    is_move: bool = False,
) -> Blocking:
    """Build a `Blocking` command from its attempt.

    In a transaction or script it does not wait, but replies with a null if it finds nothing.
    """

    def work(draft: Draft) -> bytes:
        taken = attempt(draft)
        return (NULLS if is_move else NO_LIST)[draft.client.protocol] if taken is None else taken[0]

    keys = list(dict.fromkeys(map(client.view.name_of, raw_keys)))
    return Blocking(keys, work, attempt, type_, timeout_s)


def _blocking_pop(client: ClientState, wanted: MultiPop, type_: int, timeout: bytes, *, is_single: bool) -> Blocking:
    attempt = partial(_pop, wanted, type_, is_single)
    blocking = _blocking(client, wanted.keys, type_, _timeout_s(client, timeout), attempt)
    return msgspec.structs.replace(blocking, pop_reply=partial(_pop_reply, is_single))


def _pop(wanted: MultiPop, type_: int, is_single: bool, draft: Draft) -> Taken | None:
    """Try a blocking pop once. Returns the reply and what needs a pop receipt, or `None` if all keys are empty.

    Raises `CommandError` if the pop receipt exceeds `batch_limit_bytes`.
    """
    edits = Edits(draft)
    found = lists.pop_first_list(edits, wanted) if type_ == LIST else sorted_sets.pop_first_sorted_set(edits, wanted)
    if found is None:
        return None
    raw_key, elements = found
    popped = Popped(draft.name_of(raw_key), type_, elements, wanted.is_left)
    reply = _pop_reply(is_single, draft, popped)
    for pattern in draft.client.server.no_pop_receipt_keys:
        if pattern.matches(raw_key):
            edits.keep()
            return reply, None
    if len(popped.elements) > 1:
        check_batch(draft.client, 1, len(reply))
    row = draft.find(popped.key)
    edits.keep()
    return reply, msgspec.structs.replace(popped, expires_ms=0 if row is None else row.expires_ms)


def _pop_reply(is_single: bool, draft: Draft, popped: Popped) -> bytes:
    raw_key, elements = draft.key_of(popped.key), popped.elements
    if popped.type == LIST:
        return array([bulk(raw_key), bulk(elements[0])]) if is_single else lists.popped_reply(draft, elements, raw_key)
    if not is_single:
        return sorted_sets.popped_reply(draft, raw_key, elements)
    score, member = elements[0]
    return array([bulk(raw_key), bulk(member), score_reply(draft.client.protocol, score)])


@command("blpop brpop", -3, WRITE, _KEYS_BEFORE_TIMEOUT)
def blpop(client: ClientState, arguments: list[bytes]) -> Blocking:
    """BLPOP key [key ...] timeout: LPOP from the first of these lists that has elements, or gets some. BRPOP: RPOP."""
    wanted = MultiPop(arguments[1:-1], word_of(arguments[0]) == "BLPOP", 1)
    return _blocking_pop(client, wanted, LIST, arguments[-1], is_single=True)


@command("blmpop", -5, WRITE, NO_KEY, movable_keys=counted_keys(2), in_scripts=True, reads_keyspace=True)
def blmpop(client: ClientState, arguments: list[bytes]) -> Blocking:
    """BLMPOP timeout numkeys key [key ...] LEFT | RIGHT [COUNT count]: LMPOP that waits for elements."""
    wanted = multi_pop_of(arguments[2:], lists.ENDS)
    return _blocking_pop(client, wanted, LIST, arguments[1], is_single=False)


@command("bzpopmin bzpopmax", -3, WRITE, _KEYS_BEFORE_TIMEOUT)
def bzpop(client: ClientState, arguments: list[bytes]) -> Blocking:
    """BZPOPMIN key [key ...] timeout: ZPOPMIN from the first of these keys that has members. BZPOPMAX: ZPOPMAX."""
    wanted = MultiPop(arguments[1:-1], word_of(arguments[0]) == "BZPOPMIN", 1)
    return _blocking_pop(client, wanted, ZSET, arguments[-1], is_single=True)


@command("bzmpop", -5, WRITE, NO_KEY, movable_keys=counted_keys(2), in_scripts=True, reads_keyspace=True)
def bzmpop(client: ClientState, arguments: list[bytes]) -> Blocking:
    """BZMPOP timeout numkeys key [key ...] MIN | MAX [COUNT count]: ZMPOP that waits for members."""
    wanted = multi_pop_of(arguments[2:], sorted_sets.ENDS)
    return _blocking_pop(client, wanted, ZSET, arguments[1], is_single=False)


@command("brpoplpush", 4, WRITE, TWO_KEYS)
@command("blmove", 6, WRITE, TWO_KEYS)
def blmove(client: ClientState, arguments: list[bytes]) -> Blocking:
    """BLMOVE source destination LEFT | RIGHT LEFT | RIGHT timeout: LMOVE that waits. BRPOPLPUSH: RIGHT LEFT."""
    from_left, to_left = [is_first_of(raw, lists.ENDS) for raw in arguments[3:-1]] or (False, True)

    def attempt(draft: Draft) -> Taken | None:
        edits = Edits(draft)
        element = lists.move(edits, arguments[1], arguments[2], from_left=from_left, to_left=to_left)
        edits.keep()
        # No pop receipt is needed: the element stays in the store.
        return None if element is None else (bulk(element), None)

    return _blocking(client, arguments[1:2], LIST, _timeout_s(client, arguments[-1]), attempt, is_move=True)


@command("xread", -4, READ, NO_KEY, movable_keys=stream_keys, in_scripts=True, reads_keyspace=True)
def xread(client: ClientState, arguments: list[bytes]) -> bytes | Blocking | None:
    """XREAD [COUNT count] [BLOCK ms] STREAMS key [key ...] id [id ...]: the entries of streams after these ids."""
    wanted = stream_read_of(client.view, arguments)
    if (task := read_streams(client.view, client.protocol, wanted)) is not None:
        return answer(
            client, task, lambda: read_streams(client.view, client.protocol, wanted) or NO_LIST[client.protocol]
        )
    if wanted.block_ms is None:
        return NO_LIST[client.protocol]

    def attempt(draft: Draft) -> Taken | None:
        task = read_streams(draft, client.protocol, wanted)
        return None if task is None else (finish(draft, task), None)

    blocking = _blocking(client, stream_keys(arguments), STREAM, wanted.block_ms / 1000, attempt)

    def read() -> bytes | ReplyTask:
        # A key that gets another type does not end the wait.
        names = map(client.view.name_of, stream_keys(arguments))
        if client.node.key_changes.is_readable and "stream" in map(client.view.type_of, names):
            return read_streams(client.view, client.protocol, wanted) or b""
        return b""

    # A reader of several streams runs for each entry, as in Valkey: it fails if another key has changed its type.
    after_id = wanted.after[0][1] if len(wanted.after) == 1 else 0
    later, resolved = partial(read_later, client.view, read), partial(wanted.resolve, arguments)
    return msgspec.structs.replace(blocking, read=later, after_id=after_id, resolved=resolved)


@command("xreadgroup", -7, WRITE, NO_KEY, movable_keys=stream_keys, in_scripts=True, reads_keyspace=True)
def xreadgroup(client: ClientState, arguments: list[bytes]) -> Atomic:
    """XREADGROUP GROUP group consumer [COUNT count] [BLOCK ms] [NOACK] STREAMS key [key ...] id [id ...]."""
    wanted = read_options_of(client.view, arguments)

    def attempt(draft: Draft) -> Taken | None:
        edits = Edits(draft)
        reply = read_groups(edits, wanted)
        edits.keep()
        return (reply, None) if reply else None  # No pop receipt is needed: the entries stay in the store.

    blocking = _blocking(client, wanted.keys, STREAM, (wanted.block_ms or 0) / 1000, attempt)
    if wanted.block_ms is None:
        return Atomic(blocking.keys, blocking.work)
    return msgspec.structs.replace(blocking, group=wanted.group)
