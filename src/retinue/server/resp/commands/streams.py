"""Commands on the entries of streams."""

import re
from collections.abc import Iterable, Iterator
from functools import partial
from itertools import chain
from typing import NamedTuple

from retinue.core.entries import CollectionRow
from retinue.core.keyspace.collection import CONTAINER_BYTES
from retinue.core.keyspace.datatypes import Stream
from retinue.core.keyspace.stream_layout import ID_BYTES, MAX_ID, MAX_SEQUENCE, SEQUENCE_BITS
from retinue.node.integers import INTEGER_MAX
from retinue.node.limits import StepLimits
from retinue.server.resp.client_state import ClientState
from retinue.server.resp.commands.arguments import SYNTAX_ERROR, each_option, integer_of, unknown_option, word_of
from retinue.server.resp.commands.elements import (
    EMPTY,
    ENCODING_BYTES,
    array_head,
    editing,
    listing,
    reading,
    removable_bytes,
    removable_elements,
    run_editor,
    slice_of,
    wrong_arity,
)
from retinue.server.resp.commands.table import ONE_KEY, WRITE, command
from retinue.server.resp.execution.draft import Atomic, Draft, Repeated
from retinue.server.resp.execution.edits import Edits
from retinue.server.resp.keys import ReplyTask, View
from retinue.server.resp.protocol.replies import NO_LIST, NULLS, ZERO, CommandError, StepTooLarge, bulk, integer

APPROXIMATE_TRIM = 10_000
"""The most entries that a trim with `~` and without `LIMIT` removes, as in Valkey."""

_ID = re.compile(rb"\s*\+?([0-9]+)(?:-\s*\+?([0-9]+))?")
_ID_BYTES = 127
_INVALID_ID = "ERR Invalid stream ID specified as stream command argument"


# --- ids ---


def id_of(raw: bytes, sequence: int = 0) -> int:
    """Parse an id; `sequence` stands in for a missing sequence number. Raises `CommandError`."""
    if len(raw) > _ID_BYTES or (match := _ID.fullmatch(raw)) is None:
        raise CommandError(_INVALID_ID)
    time_ms, sequence = int(match[1]), int(match[2] or sequence)
    if max(time_ms, sequence) > MAX_SEQUENCE:
        raise CommandError(_INVALID_ID)
    return time_ms << SEQUENCE_BITS | sequence


def bound_of(raw: bytes, *, is_start: bool) -> int:
    """Parse the first or last id of a range. Raises `CommandError`."""
    if raw in (b"-", b"+"):
        return MAX_ID if raw == b"+" else 0
    number = id_of(raw.removeprefix(b"("), 0 if is_start else MAX_SEQUENCE)
    if raw.startswith(b"("):
        number += 1 if is_start else -1
    if not 0 <= number <= MAX_ID:
        raise CommandError(f"ERR invalid {'start' if is_start else 'end'} ID for the interval")
    return number


# --- adding and removing ---


class Trim(NamedTuple):
    """The options of XADD and XTRIM."""

    strategy: str
    """MAXLEN, MINID, or empty."""
    threshold: int
    most: int
    creates: bool
    rest: list[bytes]
    """The arguments after the options: for XADD, the id, the fields and the values."""

    @property
    def is_bounded(self) -> bool:
        """Whether the command has a `LIMIT`, given or implied, and so may leave entries for a later command."""
        return self.most < INTEGER_MAX


def _trim_of(words: list[bytes], *, is_add: bool) -> Trim:
    """Parse the arguments after the key. Raises `CommandError`."""
    strategy, threshold, limit, is_approximate, creates = "", 0, None, False, True
    rest = words[::-1]
    while rest:
        word = word_of(raw := rest.pop())
        if word in ("MAXLEN", "MINID") and rest:
            if strategy:
                raise CommandError(f"{SYNTAX_ERROR}, MAXLEN and MINID options at the same time are not compatible")
            is_approximate = len(rest) > 1 and rest[-1] in (b"~", b"=") and rest.pop() == b"~"
            strategy, threshold = word, id_of(rest.pop()) if word == "MINID" else _not_negative(word, rest.pop())
        elif word == "LIMIT" and rest:
            limit = _not_negative(word, rest.pop())
        elif word in ("MAXLEN", "MINID", "LIMIT"):
            raise CommandError(_INVALID_ID if is_add else SYNTAX_ERROR)
        elif not is_add:
            raise unknown_option(word)
        elif word == "NOMKSTREAM":
            creates = False
        elif raw.isalpha():
            raise unknown_option(word, _INVALID_ID)
        else:
            _new_ids(raw)
            rest.append(raw)
            break
    if limit and not strategy:
        raise CommandError(f"{SYNTAX_ERROR}, LIMIT cannot be used without specifying a trimming strategy")
    if not (is_add or strategy):
        raise CommandError(f"{SYNTAX_ERROR}, XTRIM must be called with a trimming strategy")
    if limit is not None and not is_approximate:
        raise CommandError(f"{SYNTAX_ERROR}, LIMIT cannot be used without the special ~ option")
    most = APPROXIMATE_TRIM if is_approximate and limit is None else limit or INTEGER_MAX
    return Trim(strategy, threshold, most, creates, rest[::-1])


def _not_negative(word: str, raw: bytes) -> int:
    if (number := integer_of(raw)) < 0:
        raise CommandError(f"ERR The {word} argument must be >= 0.")
    return number


def _new_ids(raw: bytes) -> tuple[int, int] | None:
    """The lowest and highest id that the argument of XADD allows; `None` for `*`. Raises `CommandError`."""
    if raw.endswith(b"-*"):
        return (low := id_of(raw[:-1] + b"0")), low + MAX_SEQUENCE
    return None if raw == b"*" else (id_of(raw),) * 2


def _excess(stream: Stream, trim: Trim) -> int:
    """The number of entries that a trim is to remove."""
    kept = trim.threshold if trim.strategy == "MAXLEN" else len(stream.ranks_of_ids(trim.threshold))
    return min(max(stream.length - kept, 0), trim.most)


def _removable_entries(limits: StepLimits) -> int:
    """The number of stream entries that one step can remove without exceeding a limit."""
    return max(min(removable_elements(limits), int(removable_bytes(limits)) // (ID_BYTES + ENCODING_BYTES)), 1)


def _fitting(stream: Stream, count: int, limits: StepLimits) -> int:
    """How many of the `count` oldest entries of a stream one step can remove.

    It can remove all of them if the remaining entries are few enough to be written again.
    """
    most = _removable_entries(limits)
    if count <= most:
        return count
    if stream.count - count > most:
        return most
    rest_bytes = CONTAINER_BYTES + stream.bytes_without_oldest(count) + ENCODING_BYTES * (stream.count - count)
    return count if rest_bytes <= removable_bytes(limits) else most


def _trim(edits: Edits, stream: Stream, trim: Trim) -> int:
    """Remove the oldest entries in this step, and return how many. Raises `StepTooLarge`."""
    if not (count := _excess(stream, trim)):
        return 0
    if trim.is_bounded:
        count = _fitting(stream, count, edits.draft.limits)
    changed = min(count, stream.count - count)
    try:
        edits.draft.expect(changed, ID_BYTES * changed)
        stream.remove_oldest(count, edits)
    except StepTooLarge:
        raise StepTooLarge(
            f"ERR trimming {count} entries needs more memory than a step may take. Nothing was written: trim with ~, "
            "or with an XTRIM outside any transaction or script, which removes any number of entries."
        ) from None
    return count


@editing("xadd", -5)
def xadd(edits: Edits, arguments: list[bytes]) -> bytes:
    """XADD key [NOMKSTREAM] [MAXLEN | MINID [= | ~] threshold [LIMIT count]] id field value [field value ...]."""
    trim = _trim_of(arguments[2:], is_add=True)
    if len(trim.rest) < 3 or not len(trim.rest) % 2:
        raise wrong_arity(arguments)
    low, high = _new_ids(trim.rest[0]) or (edits.draft.now_ms() << SEQUENCE_BITS, MAX_ID)
    if not high:
        raise CommandError("ERR The ID specified in XADD must be greater than 0-0")
    stream = edits.stream(arguments[1])
    if not (stream.count or trim.creates):
        return NULLS[edits.protocol]
    if (last := stream.last_id) == MAX_ID:
        raise CommandError("ERR The stream has exhausted the last possible ID, unable to add more items")
    if last >= high:
        raise CommandError("ERR The ID specified in XADD is equal or smaller than the target stream top item")
    stream.start_counting()
    new_id = stream.add(max(low, last + 1), trim.rest[1:])
    if trim.strategy:
        _trim(edits, stream, trim)
    return bulk(new_id)


def _trim_at_once(edits: Edits, arguments: list[bytes]) -> bytes:
    trim = _trim_of(arguments[2:], is_add=False)
    return integer(_trim(edits, edits.stream(arguments[1]), trim))


def _trim_what_fits(edits: Edits, arguments: list[bytes]) -> bytes:
    """Run as much of an XTRIM as fits into one step.

    Sets `is_unfinished` if more is left, unless the command has a `LIMIT`, given or implied by `~`.
    """
    trim = _trim_of(arguments[2:], is_add=False)
    stream = edits.stream(arguments[1])
    excess = _excess(stream, trim)
    count = _fitting(stream, excess, edits.draft.limits)
    stream.remove_oldest(count, edits)
    edits.draft.is_unfinished = count < excess and not trim.is_bounded
    return integer(count)


@command("xtrim", -4, WRITE, ONE_KEY)
def xtrim(client: ClientState, arguments: list[bytes]) -> Atomic:
    """XTRIM key MAXLEN | MINID [= | ~] threshold [LIMIT count]: removes the oldest entries of a stream."""
    keys = [client.view.name_of(arguments[1])]
    row = None if isinstance(client.view, Draft) else client.view.find(keys[0])
    # This command makes room in a full store, so no size may refuse it.
    if isinstance(row, CollectionRow) and row.collection.count > _removable_entries(client.limits):
        return Repeated(keys, partial(run_editor, _trim_what_fits, arguments))
    return Atomic(keys, partial(run_editor, _trim_at_once, arguments))


@editing("xdel", -3)
def xdel(edits: Edits, arguments: list[bytes]) -> bytes:
    """XDEL key id [id ...]: removes entries of a stream."""
    if not (stream := edits.stream(arguments[1])).count:
        return ZERO
    return integer(sum([stream.remove(id_of(raw)) for raw in arguments[2:]]))


# --- reading ---


def entry_parts(entries: Iterable[tuple[bytes, list[bytes]]]) -> Iterator[bytes]:
    """The parts of the replies for these entries."""
    for id_, words in entries:
        yield b"*2\r\n%b*%d\r\n" % (bulk(id_), len(words))
        yield from map(bulk, words)


@reading("xlen", 2)
def xlen(client: ClientState, arguments: list[bytes]) -> bytes:
    """XLEN key: the number of entries of a stream."""
    return integer(client.view.collection(arguments[1], Stream).length)


@reading("xrange xrevrange", -4)
def xrange(client: ClientState, arguments: list[bytes]) -> bytes | ReplyTask:
    """XRANGE key start end [COUNT count]: the entries of a stream between two ids. XREVRANGE key end start: reverse."""
    direction = 1 if word_of(arguments[0]) == "XRANGE" else -1
    start, end = arguments[2:4][::direction]
    first, last, most = bound_of(start, is_start=True), bound_of(end, is_start=False), INTEGER_MAX
    for _, raw in each_option(arguments[4:], (), ("COUNT",)):
        most = integer_of(raw)
    if not (stream := client.view.collection(arguments[1], Stream)).count:
        return EMPTY
    if most <= 0:
        return NO_LIST[client.protocol]
    ranks = stream.ranks_of_ids(first, last)[::direction][:most]
    return listing(client.view, array_head(len(ranks)), entry_parts(slice_of(client.view, stream, ranks)))


class StreamRead(NamedTuple):
    """The arguments of XREAD."""

    after: list[tuple[bytes, int]]
    """Each key, with the id after which it is read. `$` and `+` are resolved."""
    most: int
    block_ms: int | None

    def resolve(self, arguments: list[bytes]) -> list[bytes]:
        """The request of this read, with numbers for all ids."""
        ids = [b"%d-%d" % (after >> SEQUENCE_BITS, after & MAX_SEQUENCE) for _, after in self.after]
        return arguments[: -len(ids)] + ids


class ReadOptions(NamedTuple):
    """The arguments of XREAD and XREADGROUP."""

    keys: list[bytes]
    ids: list[bytes]
    most: int
    block_ms: int | None
    group: bytes | None
    consumer: bytes
    needs_acks: bool


_OPTION_WORDS = {"COUNT": 2, "BLOCK": 2, "GROUP": 3, "NOACK": 1}
"""The number of words that each option of XREAD and XREADGROUP takes, including its name."""


def stream_keys(arguments: list[bytes]) -> list[bytes]:
    """The keys among the arguments of XREAD and XREADGROUP."""
    at = 1
    while at < len(arguments) and (word := word_of(arguments[at])) != "STREAMS":
        at += _OPTION_WORDS.get(word, len(arguments))
    return arguments[at + 1 : (at + 1 + len(arguments)) // 2]


def read_options_of(view: View, arguments: list[bytes]) -> ReadOptions:
    """Parse XREAD or XREADGROUP. Raises `CommandError`."""
    name, at, most, block_ms = arguments[0].lower().decode(), 1, 0, None
    group, consumer, needs_acks = None, b"", True
    while True:
        words_left = len(arguments) - at
        word = word_of(arguments[at]) if words_left else ""
        if word == "STREAMS" and words_left > 1:
            break
        if word not in _OPTION_WORDS and word != "STREAMS":
            raise unknown_option(word)
        if word == "STREAMS" or words_left < _OPTION_WORDS[word]:
            raise CommandError(SYNTAX_ERROR)
        if word == "COUNT":
            most = max(integer_of(arguments[at + 1]), 0)
        elif word == "BLOCK":
            block_ms = _block_ms(view, arguments[at + 1])
        elif name == "xread":
            raise CommandError(f"ERR The {word} option is only supported by XREADGROUP. You called XREAD instead.")
        elif word == "GROUP":
            group, consumer = arguments[at + 1 : at + 3]
        else:
            needs_acks = False
        at += _OPTION_WORDS[word]
    count, is_unbalanced = divmod(len(arguments) - at - 1, 2)
    if is_unbalanced:
        symbol = "$" if name == "xread" else ">"
        raise CommandError(
            f"ERR Unbalanced '{name}' list of streams: for each stream key an ID or '{symbol}' must be specified."
        )
    if name != "xread" and group is None:
        raise CommandError("ERR Missing GROUP option for XREADGROUP")
    keys, ids = arguments[at + 1 : -count], arguments[-count:]
    return ReadOptions(keys, ids, most or INTEGER_MAX, block_ms, group, consumer, needs_acks)


def _block_ms(view: View, raw: bytes) -> int:
    if (block_ms := integer_of(raw, "ERR timeout is not an integer or out of range")) < 0:
        raise CommandError("ERR timeout is negative")
    if block_ms + view.now_ms() > INTEGER_MAX:
        raise CommandError("ERR timeout is out of range")
    return block_ms


def stream_read_of(view: View, arguments: list[bytes]) -> StreamRead:
    """Parse XREAD, and check the types of its keys. Raises `CommandError`."""
    options = read_options_of(view, arguments)
    after = [(key, _after(view, key, raw)) for key, raw in zip(options.keys, options.ids, strict=True)]
    return StreamRead(after, options.most, options.block_ms)


def _after(view: View, raw_key: bytes, raw_id: bytes) -> int:
    stream = view.collection(raw_key, Stream)
    if raw_id == b">":
        raise CommandError(
            "ERR The > ID can be specified only when calling XREADGROUP using the GROUP <group> <consumer> option."
        )
    if raw_id == b"+" and stream.length:
        return stream.newest_id - 1
    return stream.last_id if raw_id in (b"$", b"+") else id_of(raw_id)


def read_streams(view: View, protocol: int, wanted: StreamRead) -> ReplyTask | None:
    """The task that builds the reply to XREAD; `None` if no stream has new entries."""
    found = []
    for raw_key, after in wanted.after:
        stream = view.collection(raw_key, Stream)
        if ranks := stream.ranks_of_ids(after + 1)[: wanted.most]:
            found.append((raw_key, stream, ranks))
    if sum([len(ranks) for _, _, ranks in found]) > view.limits.result_elements:
        raise CommandError(f"ERR the streams have more than {view.limits.result_elements} new entries: use COUNT")
    parts: list[Iterable[bytes]] = []
    for raw_key, stream, ranks in found:
        head = key_in_read_reply(protocol, raw_key) + array_head(len(ranks))
        parts += [head], entry_parts(slice_of(view, stream, ranks))
    return listing(view, read_reply_start(protocol, len(found)), chain(*parts)) if found else None


def read_reply_start(protocol: int, count: int) -> bytes:
    """The start of a reply to XREAD or XREADGROUP that has the entries of `count` streams."""
    return b"%%%d\r\n" % count if protocol == 3 else array_head(count)


def key_in_read_reply(protocol: int, raw_key: bytes) -> bytes:
    """The bytes that precede the array of one stream's entries in a reply to XREAD or XREADGROUP."""
    return (b"" if protocol == 3 else b"*2\r\n") + bulk(raw_key)
