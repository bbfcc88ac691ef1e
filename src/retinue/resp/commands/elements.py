"""What the commands of all collections share: their declaration, long replies, ranges, random picks and scans."""

from __future__ import annotations

import random
import time
from bisect import bisect_right
from collections.abc import Callable, Generator, Iterable
from functools import partial, wraps
from itertools import accumulate
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar

from zlib_ng.zlib_ng import crc32

from retinue.core.collection import HASH, ZSET, Collection, element_bytes
from retinue.core.containers import SMALL_ELEMENTS, Elements, Map
from retinue.node.tasks import SLICE_S
from retinue.resp.commands.arguments import (
    INTEGER_MAX,
    SYNTAX_ERROR,
    each_option,
    integer_between,
    integer_of,
    word_of,
)
from retinue.resp.commands.keyspace import SCAN_COUNT, cursor_of, start_read
from retinue.resp.commands.table import COMMANDS, ONE_KEY, READ, WRITE, command
from retinue.resp.execution.draft import Atomic, Draft
from retinue.resp.execution.edits import Edits
from retinue.resp.keys import KEYS_PER_SLICE, SCAN_LIMIT_BYTES, Pattern, ReplyTask, View
from retinue.resp.protocol.floats import score_reply, score_text
from retinue.resp.protocol.replies import NULLS, CommandError, bulk, reply_too_large

if TYPE_CHECKING:
    from retinue.resp.client_state import ClientState

Editor = Callable[[Edits, list[bytes]], bytes]
Reader = Callable[["ClientState", list[bytes]], bytes | ReplyTask]
Keys = tuple[int, int, int]
_T = TypeVar("_T")

EMPTY = b"*0\r\n"
NOT_POSITIVE = "ERR value is out of range, must be positive"
NO_KEYS = "ERR numkeys should be greater than 0"

STEP_BYTES = 16 << 10
"""A task adds about so much to a reply in one step."""

COPIES_PER_ITEM, _COMPARISONS_PER_ITEM = 100, 1000
"""So many references are copied, or bytes compared with a pattern, in the time that changing an element takes."""


# --- declaring ---


def run_editor(editor: Editor, arguments: list[bytes], draft: Draft) -> bytes:
    """Run a command that changes collections, and return its reply. Raises `CommandError` and `Aborted`."""
    draft.expect(len(arguments) // 2)
    edits = Edits(draft)
    reply = editor(edits, arguments)
    edits.keep()
    return reply


def editing(names: str, arity: int, keys: Keys = ONE_KEY, **fields: Any) -> Callable[[Editor], Editor]:
    """Like `command`, for a function that changes collections through `Edits`. It may be run more than once."""

    def add(editor: Editor) -> Editor:
        @wraps(editor)
        def run(client: ClientState, arguments: list[bytes]) -> Atomic | bytes:
            if isinstance(client.view, Draft):  # A transaction or a script is running already.
                return run_editor(editor, arguments, client.view)
            named = COMMANDS[arguments[0].lower()].keys_in(arguments)
            return Atomic(list(map(client.view.name_of, named)), partial(run_editor, editor, arguments))

        command(names, arity, WRITE, keys, in_scripts=True, **fields)(run)
        return editor

    return add


def reading(names: str, arity: int, keys: Keys = ONE_KEY, **fields: Any) -> Callable[[Reader], Reader]:
    """Like `command`, for a read that may return a task. After its first step, the task must use no open container."""

    def add(reader: Reader) -> Reader:
        @wraps(reader)
        def run(client: ClientState, arguments: list[bytes]) -> bytes | None:
            reply = reader(client, arguments)
            return reply if isinstance(reply, bytes) else answer(client, reply, partial(reader, client, arguments))

        command(names, arity, READ, keys, in_scripts=True, reads_keyspace=True, **fields)(run)
        return reader

    return add


def answer(client: ClientState, task: ReplyTask, again: Callable[[], bytes | ReplyTask]) -> bytes | None:
    """The reply of a task; or `None` if it is deferred, because the task is long and not part of atomic work.

    While another long read has its turn, this one keeps nothing: it is begun `again`.
    """
    if isinstance(view := client.view, Draft):
        return finish(view, task)
    ends_s = time.monotonic() + SLICE_S
    try:
        next(task)
        while time.monotonic() < ends_s:
            next(task)
    except StopIteration as done:
        return done.value  # type: ignore[no-any-return]
    start_read(client, view.long_reads.in_order(_begun(view, again) if view.long_reads else _paused(task)))
    return None


def read_later(view: View, begin: Callable[[], bytes | ReplyTask]) -> ReplyTask:
    """Like `answer`, for a read whose reply is already deferred. Only a long one waits for its turn."""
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


def finish(draft: Draft, task: Generator[Any, None, _T]) -> _T:
    """Run a task as part of atomic work, and return its result. Raises `StepTooLarge`."""
    try:
        while True:
            next(task)
            draft.check()
    except StopIteration as done:
        return done.value  # type: ignore[no-any-return]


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
    """The error for a number of arguments that the command table cannot rule out."""
    return CommandError(f"ERR wrong number of arguments for '{arguments[0].lower().decode()}' command")


def pop_count(arguments: list[bytes]) -> int | None:
    """The count of `key [count]`, if there is one. Raises `CommandError`."""
    if len(arguments) > 3:
        raise CommandError(SYNTAX_ERROR)
    return at_least(arguments[2], 0, NOT_POSITIVE) if arguments[2:] else None


class MultiPop(NamedTuple):
    """The arguments of LMPOP and ZMPOP."""

    keys: list[bytes]
    is_first: bool
    """Whether it pops at the start: LEFT or MIN."""
    most: int


def multi_pop_of(words: list[bytes], ends: tuple[str, str]) -> MultiPop:
    """Parse `numkeys key [key ...] end [COUNT count]`. Raises `CommandError`."""
    if (at := at_least(words[0], 1, NO_KEYS) + 1) >= len(words):
        raise CommandError(SYNTAX_ERROR)
    is_first, most = is_first_of(words[at], ends), 0
    for _, raw in each_option(words[at + 1 :], (), ("COUNT",)):
        if most:
            raise CommandError(SYNTAX_ERROR)
        most = at_least(raw, 1, "ERR count should be greater than 0")
    return MultiPop(words[1:at], is_first, most or 1)


def ranks_between(first: int, last: int, count: int) -> range:
    """The ranks from `first` to `last` among `count` elements. Negative ones count from the end."""
    start = min(max(first + count if first < 0 else first, 0), count)
    return range(start, max(start, min(last + count + 1 if last < 0 else last + 1, count)))


# --- replies ---


def listing(view: View, head: bytes, replies: Iterable[bytes]) -> ReplyTask:
    """Join the parts of a reply in steps. Raises `CommandError` as soon as it gets too large."""
    body, pause_at = bytearray(head), STEP_BYTES
    for reply in replies:
        body += reply
        if len(body) > pause_at:
            if len(body) > view.limits.reply_bytes:
                raise reply_too_large(view.limits, "use a range, a count, HSCAN, SSCAN or ZSCAN")
            pause_at = min(len(body) + STEP_BYTES, view.limits.reply_bytes)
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
    """An array of fields, each with an encoded reply: of pairs in RESP3, and flat in RESP2."""
    form = b"*2\r\n$%d\r\n%b\r\n%b" if client.protocol == 3 else b"$%d\r\n%b\r\n%b"
    head = array_head(count if client.protocol == 3 else 2 * count)
    return listing(client.view, head, (form % (len(field), field, reply) for field, reply in pairs))


def all_of(view: View, collection: Collection) -> Elements:
    """A copy of all elements."""
    view.expect(collection.count // COPIES_PER_ITEM)
    return collection.elements()


def slice_of(view: View, order: Any, ranks: range) -> Elements:
    """A copy of the pairs of a sorted list that have these ranks. The ranks may descend."""
    view.expect(len(ranks) // COPIES_PER_ITEM)
    if not ranks:
        return Elements([])
    pairs = order[min(ranks[0], ranks[-1]) : max(ranks[0], ranks[-1]) + 1]
    if ranks.step < 0:
        pairs.reverse()
    return Elements(pairs)


def remove_fields(edits: Edits, arguments: list[bytes], type_: int) -> int:
    """Remove the elements of `key field [field ...]`, and return how many there were."""
    edit = edits.of(arguments[1], type_)
    return sum([edit.put(field, None) is not None for field in arguments[2:]])


# --- random picks ---


def picks(view: View, container: Map, count: int) -> list[bytes]:
    """So many different fields at random, at most all; with a negative count they may repeat."""
    size = len(container.items)
    wanted = min(count, size) if count >= 0 or not size else -count
    if wanted <= 0:
        return []
    view.expect(wanted)
    chunks = container.places.chunks if size > SMALL_ELEMENTS else [list(container.items)]
    picked: list[bytes] = []
    # Rejection sampling gives each field the same chance, whatever the size of its chunk. It spares counting them all.
    while wanted <= min(len(chunks) // 16, SMALL_ELEMENTS):
        chunk = random.choice(chunks)  # noqa: S311
        at = random.randrange(max(len(chunk), 2 * SMALL_ELEMENTS))  # noqa: S311
        if at < len(chunk) and (count < 0 or chunk[at] not in picked):
            picked.append(chunk[at])
        if len(picked) == wanted:
            return picked
    ends = list(accumulate(map(len, chunks)))
    ranks = random.sample(range(size), wanted) if count > 0 else random.choices(range(size), k=wanted)  # noqa: S311
    return [chunks[(index := bisect_right(ends, rank))][rank - ends[index]] for rank in ranks]


def random_elements(client: ClientState, arguments: list[bytes], type_: int, option: str = "") -> bytes | ReplyTask:
    """The reply to `key [count [option]]`, where the option adds the values."""
    view, protocol = client.view, client.protocol
    if len(arguments) == 2:
        picked = picks(view, view.collection(arguments[1], type_).open(), 1)
        return bulk(picked[0]) if picked else NULLS[protocol]
    if arguments[3:] and not option:
        raise CommandError(SYNTAX_ERROR)
    count, words = signed_count(arguments[2]), list(map(word_of, arguments[3:]))
    if words not in ([], [option]):
        raise CommandError(SYNTAX_ERROR)
    if words and abs(count) > INTEGER_MAX // 2:
        raise CommandError("ERR value is out of range")
    collection = view.collection(arguments[1], type_)
    if count >= collection.count:
        count, pairs = collection.count, all_of(view, collection)
    else:
        container = collection.open()
        fields = picks(view, container, count)
        count, pairs = len(fields), Elements(fields, list(map(container.items.get, fields)))
    if not words:
        return listing(client.view, array_head(count), (bulk(field) for field, _ in pairs))
    encode = partial(score_reply, protocol) if type_ == ZSET else bulk
    return pair_listing(client, count, ((field, encode(value)) for field, value in pairs))


# --- scans ---

_WITHOUT_VALUES = {"NOVALUES": (HASH, "HSCAN"), "NOSCORES": (ZSET, "ZSCAN")}


def scan_elements(client: ClientState, arguments: list[bytes], type_: int) -> ReplyTask:
    """The reply to `key cursor [MATCH pattern] [COUNT count]`. A cursor is a place, and so valid on every node."""
    view, cursor = client.view, cursor_of(arguments[2])
    collection = view.collection(arguments[1], type_)
    count, pattern, has_values = SCAN_COUNT, None, type_ in (HASH, ZSET)
    for word, raw in each_option(arguments[3:] if collection.count else [], (*_WITHOUT_VALUES,), ("MATCH", "COUNT")):
        if word == "MATCH":
            pattern = None if raw == b"*" else Pattern(raw)
        elif word != "COUNT":
            if _WITHOUT_VALUES[word][0] != type_:
                raise CommandError(f"ERR {word} option can only be used in {_WITHOUT_VALUES[word][1]}")
            has_values = False
        elif (count := integer_of(raw)) < 1:
            raise CommandError(SYNTAX_ERROR)
    cursor, pairs = _page(collection, cursor, count if collection.count > SMALL_ELEMENTS else SMALL_ELEMENTS)
    words: list[bytes] = []
    for field, value in pairs:
        if pattern is not None:
            view.expect(len(field) * pattern.size // _COMPARISONS_PER_ITEM)
            yield None
        if pattern is None or pattern.matches(field):
            words += [field, score_text(value) if type_ == ZSET else value] if has_values else [field]
    return (
        yield from listing(client.view, b"*2\r\n" + bulk(b"%d" % cursor) + array_head(len(words)), map(bulk, words))
    )


def _page(collection: Collection, place: int, count: int) -> tuple[int, list[tuple[bytes, Any]]]:
    """The place to continue at (0 at the end), and about `count` elements from `place` on."""
    container, size_bytes = collection.open(), 0
    pairs: list[tuple[bytes, Any]] = []
    while True:
        place, fields = container.places.page(place)
        for field in fields:
            is_full = len(pairs) >= min(count, 10 * KEYS_PER_SLICE) or size_bytes > SCAN_LIMIT_BYTES
            if is_full and crc32(field) != crc32(pairs[-1][0]):
                return crc32(field), pairs
            pairs.append((field, container.items[field]))
            size_bytes += element_bytes(collection.type, *pairs[-1])
        if not place:
            return 0, pairs
