"""What the commands of all collections share: their declaration, long replies, random picks and scans."""

import random
from collections.abc import Callable, Iterable
from functools import partial, wraps
from typing import Any, NamedTuple

from retinue.core.keyspace.datatypes import Hash, Keyed, Ranked, Set, SortedSet
from retinue.node.integers import INTEGER_MAX
from retinue.node.limits import ITEM_BYTES, StepLimits
from retinue.node.tasks import SLICE_S
from retinue.node.work import COMPARISONS_PER_ITEM, COPIES_PER_ITEM, LONG_ITEMS
from retinue.plumbing import clock
from retinue.server.resp.client_state import ClientState
from retinue.server.resp.commands.arguments import SYNTAX_ERROR, each_option, integer_between, integer_of, word_of
from retinue.server.resp.commands.keyspace import SCAN_COUNT, cursor_of, start_read
from retinue.server.resp.commands.table import COMMANDS, ONE_KEY, READ, WRITE, command, subcommand_of
from retinue.server.resp.execution.draft import Atomic, Draft, finish
from retinue.server.resp.execution.edits import Edits
from retinue.server.resp.keys import KEYS_PER_SLICE, SCAN_LIMIT_BYTES, Pattern, ReplyTask, View
from retinue.server.resp.protocol.floats import score_reply, score_text
from retinue.server.resp.protocol.replies import NULLS, CommandError, bulk, reply_too_large

Editor = Callable[[Edits, list[bytes]], bytes]
Reader = Callable[["ClientState", list[bytes]], bytes | ReplyTask]
Keys = tuple[int, int, int]

EMPTY = b"*0\r\n"
NOT_POSITIVE = "ERR value is out of range, must be positive"
NO_KEYS = "ERR numkeys should be greater than 0"

SLICE_BYTES = 16 << 10
"""The approximate number of bytes that a task adds to a reply in one slice."""

ENCODING_BYTES = 6
"""The bytes that the log needs to encode the removal of one element, in addition to the element's field name."""

_REMOVALS_PER_S = 50_000
"""The elements that a slow machine removes in a second."""


# --- declaring ---


def run_editor(editor: Editor, arguments: list[bytes], draft: Draft) -> bytes:
    """Run a command that changes collections, and return its reply. Raises `CommandError` and `Aborted`."""
    if len(arguments) > LONG_ITEMS:
        draft.expect(len(arguments) // 2)
    edits = Edits(draft)
    reply = editor(edits, arguments)
    edits.keep()
    return reply


def editing(names: str, arity: int, keys: Keys = ONE_KEY, **fields: Any) -> Callable[[Editor], Editor]:
    """Register a write command whose function changes collections through `Edits`, and returns the reply.

    The function may run more than once for one request. The arguments are those of `command`.
    """
    has_one_key = keys == ONE_KEY and "movable_keys" not in fields

    def add(editor: Editor) -> Editor:
        @wraps(editor)
        def run(client: ClientState, arguments: list[bytes]) -> Atomic | bytes:
            if isinstance(view := client.view, Draft):  # A transaction or a script is running already.
                return run_editor(editor, arguments, view)
            work = partial(run_editor, editor, arguments)
            if has_one_key:
                return Atomic([view.name_of(arguments[1])], work)
            known = subcommand_of(COMMANDS[arguments[0].lower()], arguments)
            assert known is not None
            return Atomic(list(map(view.name_of, known.keys_in(arguments))), work)

        command(names, arity, WRITE, keys, in_scripts=True, **fields)(run)
        return editor

    return add


def reading(names: str, arity: int, keys: Keys = ONE_KEY, **fields: Any) -> Callable[[Reader], Reader]:
    """Register a read command whose function returns its reply, or a task that builds the reply.

    The task must look up its keys in its first slice. The arguments are those of `command`.
    """

    def add(reader: Reader) -> Reader:
        @wraps(reader)
        def run(client: ClientState, arguments: list[bytes]) -> bytes | None:
            reply = reader(client, arguments)
            return reply if isinstance(reply, bytes) else answer(client, reply, partial(reader, client, arguments))

        command(names, arity, READ, keys, in_scripts=True, reads_keyspace=True, **fields)(run)
        return reader

    return add


def answer(client: ClientState, task: ReplyTask, again: Callable[[], bytes | ReplyTask]) -> bytes | None:
    """Run a read's task and return its reply; or defer the reply and return `None`, if the task is long.

    Within atomic work, the task always runs to its end. If another long read is running, the task is dropped, so that
    it holds no memory while it waits, and `again` begins it anew.
    """
    if isinstance(view := client.view, Draft):
        return finish(view, task)
    ends_s = clock.node_s() + SLICE_S
    try:
        next(task)
        while clock.node_s() < ends_s:
            next(task)
    except StopIteration as done:
        return done.value  # type: ignore[no-any-return]
    start_read(client, view.long_reads.in_order(_begun(view, again) if view.long_reads else _paused(task)))
    return None


def read_later(view: View, begin: Callable[[], bytes | ReplyTask]) -> ReplyTask:
    """A task that runs the read `begin` for a command whose reply is already deferred.

    A read that ends within one slice returns at once. A longer one waits for the node's other long reads.
    """
    task = _begun(view, begin)
    try:
        next(task)
    except StopIteration as done:
        return done.value  # type: ignore[no-any-return]
    task = _begun(view, begin) if view.long_reads else _paused(task)
    return (yield from view.long_reads.in_order(task))


def _paused(task: ReplyTask) -> ReplyTask:
    yield None
    return (yield from task)


def _begun(view: View, begin: Callable[[], bytes | ReplyTask]) -> ReplyTask:
    pauses, begun = view.until_durable(), begin()
    reply = begun if isinstance(begun, bytes) else (yield from begun)
    yield from pauses
    return reply


# --- removing in several steps ---


def removable_bytes(limits: StepLimits) -> float:
    """The total length of the fields that one step can remove without exceeding a limit."""
    return min(limits.entry_bytes / 2, limits.step_bytes / 2, limits.batch_bytes)


def removable_elements(limits: StepLimits) -> int:
    """The number of short elements that one step can remove without exceeding a limit."""
    return min(limits.step_bytes // (3 * ITEM_BYTES), int(limits.cpu_s * _REMOVALS_PER_S))


# --- arguments ---


def at_least(raw: bytes, low: int, message: str) -> int:
    """Parse an integer with a lower bound. Raises `CommandError` with this message."""
    if (number := integer_of(raw, message)) < low:
        raise CommandError(message)
    return number


def signed_count(raw: bytes) -> int:
    """Parse an integer that can be negated. Raises `CommandError`."""
    return integer_between(raw, -INTEGER_MAX, INTEGER_MAX)


def is_first_of(raw: bytes, words: tuple[str, str]) -> bool:
    """Whether a keyword is the first of these two. Raises `CommandError` if it is neither."""
    if (word := word_of(raw)) not in words:
        raise CommandError(SYNTAX_ERROR)
    return word == words[0]


def wrong_arity(arguments: list[bytes]) -> CommandError:
    """The error for a wrong number of arguments, for the cases that the arity in the command table does not catch."""
    return CommandError(f"ERR wrong number of arguments for '{arguments[0].lower().decode()}' command")


def pop_count(arguments: list[bytes]) -> int | None:
    """The count of `key [count]`, if there is one. Raises `CommandError`."""
    if len(arguments) > 3:
        raise CommandError(SYNTAX_ERROR)
    return at_least(arguments[2], 0, NOT_POSITIVE) if arguments[2:] else None


class MultiPop(NamedTuple):
    """The arguments of LMPOP and ZMPOP."""

    keys: list[bytes]
    is_left: bool
    """Whether the command pops the first elements (LEFT or MIN) rather than the last (RIGHT or MAX)."""
    most: int


def multi_pop_of(words: list[bytes], ends: tuple[str, str]) -> MultiPop:
    """Parse `numkeys key [key ...] end [COUNT count]`. Raises `CommandError`."""
    if (at := at_least(words[0], 1, NO_KEYS) + 1) >= len(words):
        raise CommandError(SYNTAX_ERROR)
    is_left, most = is_first_of(words[at], ends), 0
    for _, raw in each_option(words[at + 1 :], (), ("COUNT",)):
        if most:
            raise CommandError(SYNTAX_ERROR)
        most = at_least(raw, 1, "ERR count should be greater than 0")
    return MultiPop(words[1:at], is_left, most or 1)


# --- replies ---


def listing(view: View, head: bytes, replies: Iterable[bytes]) -> ReplyTask:
    """A task that joins the parts of a reply in slices. Raises `CommandError` as soon as the reply gets too large."""
    body, pause_at = bytearray(head), SLICE_BYTES
    for reply in replies:
        body += reply
        if len(body) > pause_at:
            if len(body) > view.limits.reply_bytes:
                raise reply_too_large(view.limits, "use a range, a count, HSCAN, SSCAN or ZSCAN")
            pause_at = min(len(body) + SLICE_BYTES, view.limits.reply_bytes)
            yield None
    return bytes(body)


def array_head(count: int) -> bytes:
    """The start of an array."""
    return b"*%d\r\n" % count


def set_head(protocol: int, count: int) -> bytes:
    """The start of a set; an array in RESP2."""
    return b"~%d\r\n" % count if protocol == 3 else array_head(count)


def bulk_or_null(protocol: int, value: bytes | None) -> bytes:
    """A bulk string, or null."""
    return NULLS[protocol] if value is None else bulk(value)


def pair_listing(client: ClientState, count: int, pairs: Iterable[tuple[bytes, bytes]]) -> ReplyTask:
    """A task that builds the array of `count` fields, each followed by its value, which is already encoded.

    In RESP3 it is an array of pairs, and in RESP2 a flat array.
    """
    form = b"*2\r\n$%d\r\n%b\r\n%b" if client.protocol == 3 else b"$%d\r\n%b\r\n%b"
    head = array_head(count if client.protocol == 3 else 2 * count)
    return listing(client.view, head, (form % (len(field), field, reply) for field, reply in pairs))


def all_of[T](view: View, collection: Keyed[T]) -> Iterable[tuple[bytes, T]]:
    """A copy of all fields with their values."""
    view.expect(collection.count // COPIES_PER_ITEM)
    return collection.items()


def slice_of[T](view: View, collection: Ranked[T], ranks: range) -> Iterable[T]:
    """A copy of the elements with these ranks, which may descend."""
    view.expect(len(ranks) // COPIES_PER_ITEM)
    return collection.at_ranks(ranks)


# --- random picks and scans ---


def random_elements(
    client: ClientState, arguments: list[bytes], datatype: type[Keyed[Any]], option: str = ""
) -> bytes | ReplyTask:
    """The reply to `key [count [option]]`, where the option adds the values. With a negative count, picks repeat."""
    view, protocol = client.view, client.protocol
    if len(arguments) == 2:
        picked = view.collection(arguments[1], datatype).pick(1, random)
        return bulk(picked[0]) if picked else NULLS[protocol]
    if arguments[3:] and not option:
        raise CommandError(SYNTAX_ERROR)
    count, words = signed_count(arguments[2]), list(map(word_of, arguments[3:]))
    if words not in ([], [option]):
        raise CommandError(SYNTAX_ERROR)
    if words and abs(count) > INTEGER_MAX // 2:
        raise CommandError("ERR value is out of range")
    collection = view.collection(arguments[1], datatype)
    if count >= collection.count or not collection.count:
        count, pairs = collection.count, all_of(view, collection)
    else:
        view.expect(abs(count))
        count, pairs = abs(count), collection.items_among(collection.pick(abs(count), random, may_repeat=count < 0))
    if not words:
        return listing(client.view, array_head(count), (bulk(field) for field, _ in pairs))
    encode = partial(score_reply, protocol) if datatype is SortedSet else bulk
    return pair_listing(client, count, ((field, encode(value)) for field, value in pairs))


_WITHOUT_VALUES = {"NOVALUES": (Hash, "HSCAN"), "NOSCORES": (SortedSet, "ZSCAN")}


def scan_elements(client: ClientState, arguments: list[bytes], datatype: type[Keyed[Any]]) -> ReplyTask:
    """A task that builds the reply to HSCAN, SSCAN or ZSCAN: `key cursor [MATCH pattern] [COUNT count]`.

    A cursor is a position in an order that is the same on every node, so it is valid on all of them.
    """
    view, cursor = client.view, cursor_of(arguments[2])
    collection = view.collection(arguments[1], datatype)
    count, pattern, has_values = SCAN_COUNT, None, datatype is not Set
    for word, raw in each_option(arguments[3:] if collection.count else [], (*_WITHOUT_VALUES,), ("MATCH", "COUNT")):
        if word == "MATCH":
            pattern = None if raw == b"*" else Pattern(raw)
        elif word != "COUNT":
            owner, name = _WITHOUT_VALUES[word]
            if datatype is not owner:
                raise CommandError(f"ERR {word} option can only be used in {name}")
            has_values = False
        elif (count := integer_of(raw)) < 1:
            raise CommandError(SYNTAX_ERROR)
    cursor, pairs = collection.page(cursor, min(count, 10 * KEYS_PER_SLICE), SCAN_LIMIT_BYTES)
    words: list[bytes] = []
    for field, value in pairs:
        if pattern is not None:
            view.expect(len(field) * pattern.size // COMPARISONS_PER_ITEM)
            yield None
        if pattern is None or pattern.matches(field):
            words += [field, score_text(value) if datatype is SortedSet else value] if has_values else [field]
    return (yield from listing(view, b"*2\r\n" + bulk(b"%d" % cursor) + array_head(len(words)), map(bulk, words)))
