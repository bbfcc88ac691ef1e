"""Commands that change consumer groups."""

from collections.abc import Iterator

from retinue.core.keyspace.collection import ELEMENT_BYTES, STREAM
from retinue.core.keyspace.datatypes import Group, Stream
from retinue.core.keyspace.stream_layout import (
    DELIVERY_BYTES,
    MAX_DELIVERIES,
    MAX_ID,
    UNKNOWN,
    Consumer,
    Cursor,
    PendingEntry,
    decode_words,
    id_field,
    id_text,
    idle_ms,
)
from retinue.node.integers import INTEGER_MAX
from retinue.server.resp.commands.arguments import each_option, integer_of, printable, word_of
from retinue.server.resp.commands.elements import array_head, editing, listing
from retinue.server.resp.commands.streams import (
    ReadOptions,
    bound_of,
    entry_parts,
    id_of,
    key_in_read_reply,
    read_reply_start,
)
from retinue.server.resp.commands.table import WRITE, container
from retinue.server.resp.execution.draft import finish
from retinue.server.resp.execution.edits import Edits
from retinue.server.resp.protocol.replies import NO_LIST, OK, ZERO, CommandError, array, bulk, integer

SECOND_KEY = (2, 2, 1)

AUTOCLAIM_COUNT, AUTOCLAIM_MAX = 100, INTEGER_MAX // 16
ATTEMPTS_PER_CLAIM = 10
"""The number of pending entries that `XAUTOCLAIM` examines for each one that it may claim."""

_PENDING_BYTES = 2 * (ELEMENT_BYTES[STREAM] + 70)
"""The memory of the two fields that store a pending entry, without the names of its group and consumer."""


def existing_group(stream: Stream, raw_key: bytes, name: bytes, suffix: str = "") -> Group:
    """Return a consumer group of a stream. Raises `CommandError` if the stream or the group is missing."""
    if not (group := Group(stream, name)).exists:
        raise CommandError(f"NOGROUP No such key '{printable(raw_key)}' or consumer group '{printable(name)}'{suffix}")
    return group


def named_group(stream: Stream, arguments: list[bytes]) -> Group:
    """The group of a subcommand whose stream exists. Raises `CommandError`."""
    if not (group := Group(stream, arguments[3])).exists:
        raw_key, name = map(printable, arguments[2:4])
        raise CommandError(f"NOGROUP No such consumer group '{name}' for key name '{raw_key}'")
    return group


def subcommand_error(arguments: list[bytes]) -> CommandError:
    """The error for arguments that a subcommand does not know."""
    return CommandError(
        f"ERR unknown subcommand or wrong number of arguments for '{printable(arguments[1])}'. "
        f"Try {word_of(arguments[0])} HELP."
    )


# --- groups and consumers ---

container("xgroup", role=WRITE)


def _stream_of(edits: Edits, arguments: list[bytes]) -> Stream:
    if not (stream := edits.stream(arguments[2])).count:
        raise CommandError(
            "ERR The XGROUP subcommand requires the key to exist. Note that for CREATE you may want to use the "
            "MKSTREAM option to create an empty stream automatically."
        )
    return stream


def _cursor_options(arguments: list[bytes], *, is_create: bool) -> tuple[int, bool]:
    """The value of ENTRIESREAD, and whether MKSTREAM is given. Raises `CommandError`."""
    entries_read, makes_stream, words = UNKNOWN, False, iter(arguments[5:])
    for word in map(word_of, words):
        if word == "MKSTREAM" and is_create:
            makes_stream = True
        elif word != "ENTRIESREAD" or (raw := next(words, None)) is None:
            raise subcommand_error(arguments)
        elif (entries_read := integer_of(raw)) < UNKNOWN:
            raise CommandError("ERR value for ENTRIESREAD must be positive or -1")
    return entries_read, makes_stream


@editing("xgroup|create", -5, SECOND_KEY)
def xgroup_create(edits: Edits, arguments: list[bytes]) -> bytes:
    """CREATE key group id | $ [MKSTREAM] [ENTRIESREAD count]: adds a group that reads the entries after an id."""
    entries_read, makes_stream = _cursor_options(arguments, is_create=True)
    stream = edits.stream(arguments[2]) if makes_stream else _stream_of(edits, arguments)
    if len(arguments) > 8:
        raise subcommand_error(arguments)
    last_id = stream.last_id if arguments[4] == b"$" else id_of(arguments[4])
    if (group := Group(stream, arguments[3])).exists:
        raise CommandError("BUSYGROUP Consumer Group name already exists")
    stream.start_counting()
    group.put(Cursor(group.name, id_field(last_id), entries_read))
    return OK


@editing("xgroup|setid", -5, SECOND_KEY)
def xgroup_setid(edits: Edits, arguments: list[bytes]) -> bytes:
    """SETID key group id | $ [ENTRIESREAD count]: makes a group read the entries after an id."""
    entries_read, _ = _cursor_options(arguments, is_create=False)
    group = named_group(_stream_of(edits, arguments), arguments)
    if len(arguments) > 7:
        raise subcommand_error(arguments)
    last_id = {b"$": group.stream.last_id, b"-": 0, b"+": MAX_ID}.get(arguments[4])
    group.put(Cursor(group.name, id_field(id_of(arguments[4]) if last_id is None else last_id), entries_read))
    return OK


@editing("xgroup|destroy", 4, SECOND_KEY)
def xgroup_destroy(edits: Edits, arguments: list[bytes]) -> bytes:
    """DESTROY key group: removes a group with its consumers and pending entries."""
    group = Group(_stream_of(edits, arguments), arguments[3])
    if existed := group.exists:
        group.destroy(edits)
    return integer(existed)


@editing("xgroup|createconsumer", 5, SECOND_KEY)
def xgroup_createconsumer(edits: Edits, arguments: list[bytes]) -> bytes:
    """CREATECONSUMER key group consumer: adds a consumer to a group."""
    group = named_group(_stream_of(edits, arguments), arguments)
    return integer(group.add_consumer(arguments[4], edits.draft.now_ms()))


@editing("xgroup|delconsumer", 5, SECOND_KEY)
def xgroup_delconsumer(edits: Edits, arguments: list[bytes]) -> bytes:
    """DELCONSUMER key group consumer: removes a consumer with its pending entries, which nobody can claim then."""
    return integer(named_group(_stream_of(edits, arguments), arguments).remove_consumer(arguments[4], edits))


@editing("xack", -4)
def xack(edits: Edits, arguments: list[bytes]) -> bytes:
    """XACK key group id [id ...]: acknowledges entries, so that they are no longer pending."""
    if not (group := Group(edits.stream(arguments[1]), arguments[2])).exists:
        return ZERO
    return integer(sum([group.acknowledge(id_field(id_of(raw))) for raw in arguments[3:]]))


# --- delivering ---


class _Delivery:
    """The entries of one stream that one command gives to a consumer, who is created if necessary."""

    def __init__(self, edits: Edits, raw_key: bytes, group: Group, consumer: bytes, streams: int = 1) -> None:
        draft = self._draft = edits.draft
        limits = draft.limits
        self.group, self.consumer, self.now_ms = group, consumer, draft.now_ms()
        self.entries: list[tuple[bytes, bytes | None]] = []
        """The id and the stored words of each delivered entry.

        An entry that was removed from the stream has no words.
        """
        # A read beyond a limit would be refused again and again. So a delivery takes at most half of a limit, because
        # the log has it in base64.
        room_bytes = min(DELIVERY_BYTES, min(limits.batch_bytes, limits.entry_bytes, limits.step_bytes) / 2)
        self._room_bytes = int(room_bytes) // streams
        self._pending_bytes = _PENDING_BYTES + 2 * len(group.name) + 3 * len(consumer)
        self._has_charged = False
        group.add_consumer(consumer, self.now_ms)
        draft.client.server.last_seen.note(draft.name_of(raw_key), group.name, consumer, self.now_ms)

    def limit(self, ranks: range, most: int) -> range:
        """Cut `ranks` to at most `most`, and to the number of entries that could fit, however small they are."""
        return ranks[: min(most, self._room_bytes // self._pending_bytes + 1)]

    def charge(self, words: bytes | None) -> bool:
        """Count an entry against the size limit of the delivery, and return whether it fits. The first always does."""
        self._room_bytes -= self._pending_bytes + len(words or b"")
        fits = self._room_bytes >= 0 or not self._has_charged
        self._has_charged = True
        return fits

    def give(self, id_: bytes, words: bytes, deliveries: int, delivered_ms: int) -> None:
        """Add an entry to the reply, and make it pending."""
        self.entries.append((id_, words))
        self.group.deliver(
            PendingEntry(self.group.name, id_, self.consumer, delivered_ms, min(deliveries, MAX_DELIVERIES))
        )

    def note_consumer(self, *, is_active: bool) -> None:
        """If the consumer has got entries, store the present time as the time when it was last seen.

        With `is_active`, the entries became its own pending entries, so its time of last activity is stored too.
        """
        if all(words is None for _, words in self.entries):
            return
        if is_active:
            self.group.put(Consumer(self.group.name, self.consumer, self.now_ms, self.now_ms))
        elif (consumer := self.group.consumer(self.consumer)) is not None:
            self.group.put(consumer._replace(seen_ms=self.now_ms))

    def is_idle(self, pending: PendingEntry, min_idle_ms: int) -> bool:
        """Whether a pending entry was last delivered at least `min_idle_ms` ago, so that it may be claimed."""
        return idle_ms(self.now_ms, pending.delivered_ms) >= min_idle_ms

    def reply(self, *, has_words: bool = True) -> bytes:
        """The reply with the delivered entries; without `has_words`, with only their ids. Raises `StepTooLarge`."""
        if has_words:  # Not `Draft.take`, which lifts limits for a job's return: an entry stays in its stream.
            self._draft.taken += [words for _, words in self.entries if words is not None]
        parts = self._parts() if has_words else (bulk(id_text(id_)) for id_, _ in self.entries)
        return finish(self._draft, listing(self._draft, array_head(len(self.entries)), parts))

    def _parts(self) -> Iterator[bytes]:
        for id_, words in self.entries:
            if words is None:
                yield array([bulk(id_text(id_)), NO_LIST[self._draft.client.protocol]])
            else:
                yield from entry_parts([(id_text(id_), decode_words(words))])


def read_groups(edits: Edits, wanted: ReadOptions) -> bytes:
    """The reply to XREADGROUP; empty if no stream has new entries. Raises `CommandError`."""
    assert wanted.group is not None
    reads = []
    for raw_key, raw_id in zip(wanted.keys, wanted.ids, strict=True):
        group = existing_group(edits.stream(raw_key), raw_key, wanted.group, " in XREADGROUP with GROUP option")
        reads.append((raw_key, group, _history_after(raw_id)))
    replies = []
    for raw_key, group, after in reads:
        delivery = _Delivery(edits, raw_key, group, wanted.consumer, len(reads))
        if after == MAX_ID:
            _read_new(delivery, wanted)
        else:
            _read_again(delivery, after, wanted.most)
        if delivery.entries or after != MAX_ID:
            replies.append(key_in_read_reply(edits.protocol, raw_key) + delivery.reply())
    return read_reply_start(edits.protocol, len(replies)) + b"".join(replies) if replies else b""


def _history_after(raw_id: bytes) -> int:
    """The id after which a consumer reads its own pending entries. As in Redis, `MAX_ID` stands for new entries."""
    if raw_id in (b"$", b"+"):
        name = raw_id.decode()
        raise CommandError(
            f"ERR The {name} ID is meaningless in the context of XREADGROUP: you want to read the history of this "
            f"consumer by specifying a proper ID, or use the > ID to get new messages. The {name} ID would just return "
            "an empty result set."
        )
    return MAX_ID if raw_id == b">" else id_of(raw_id)


def _read_new(delivery: _Delivery, wanted: ReadOptions) -> None:
    group = delivery.group
    for id_, words in group.stream.encoded_at(delivery.limit(group.unread(), wanted.most)):
        if not delivery.charge(words):
            break
        if wanted.needs_acks:
            delivery.give(id_, words, 1, delivery.now_ms)
        else:
            delivery.entries.append((id_, words))
    if delivery.entries:
        group.advance([id_ for id_, _ in delivery.entries])
    delivery.note_consumer(is_active=wanted.needs_acks)


def _read_again(delivery: _Delivery, after: int, most: int) -> None:
    group = delivery.group
    for pending in group.pending_at(delivery.limit(group.pending_ranks(after + 1, consumer=delivery.consumer), most)):
        if not delivery.charge(words := group.stream.get(pending.id)):
            break
        if words is None:
            delivery.entries.append((pending.id, None))
        else:
            delivery.give(pending.id, words, pending.deliveries + 1, delivery.now_ms)
    delivery.note_consumer(is_active=False)


# --- claiming ---


class _ClaimOptions:
    """The arguments of XCLAIM from its first id on. Raises `CommandError`."""

    def __init__(self, arguments: list[bytes], now_ms: int) -> None:
        self.ids: list[bytes] = []
        self.forces, self.has_words = False, True
        self.delivered_ms, self.deliveries, self.last_id = now_ms, UNKNOWN, id_field(0)
        for raw in arguments:
            try:
                self.ids.append(id_field(id_of(raw)))
            except CommandError:
                break
        self._parse(iter(arguments[len(self.ids) :]), now_ms)
        if not 0 <= self.delivered_ms <= now_ms:
            self.delivered_ms = now_ms

    def deliveries_after(self, deliveries: int) -> int:
        """The delivery count of an entry after its claim. With JUSTID, a claim is no delivery."""
        if self.deliveries >= 0:
            return self.deliveries
        return deliveries + 1 if self.has_words else deliveries

    def _parse(self, words: Iterator[bytes], now_ms: int) -> None:
        for raw in words:
            word = word_of(raw)
            invalid = f"ERR Invalid {word} option argument for XCLAIM"
            if word == "FORCE":
                self.forces = True
            elif word == "JUSTID":
                self.has_words = False
            elif word not in ("IDLE", "TIME", "RETRYCOUNT", "LASTID") or (value := next(words, None)) is None:
                raise CommandError(f"ERR Unrecognized XCLAIM option '{printable(raw)}'")
            elif word == "LASTID":
                self.last_id = id_field(id_of(value))
            elif word == "RETRYCOUNT":
                self.deliveries = integer_of(value, invalid)
            elif word == "TIME":
                self.delivered_ms = integer_of(value, invalid)
            else:
                self.delivered_ms = now_ms - integer_of(value, invalid)


@editing("xclaim", -6)
def xclaim(edits: Edits, arguments: list[bytes]) -> bytes:
    """XCLAIM key group consumer min-idle id [id ...] [option ...]: gives pending entries to another consumer."""
    group = existing_group(edits.stream(arguments[1]), arguments[1], arguments[2])
    min_idle_ms = integer_of(arguments[4], "ERR Invalid min-idle-time argument for XCLAIM")
    options = _ClaimOptions(arguments[5:], edits.draft.now_ms())
    if options.last_id > (cursor := group.cursor).last_delivered_id:
        group.put(cursor._replace(last_delivered_id=options.last_id))
    delivery = _Delivery(edits, arguments[1], group, arguments[3])
    for id_ in options.ids:
        pending = group.pending(id_)
        if (words := group.stream.get(id_)) is None:
            group.acknowledge(id_)
        elif pending is None and options.forces:
            delivery.give(id_, words, options.deliveries_after(1), options.delivered_ms)
        elif pending is not None and delivery.is_idle(pending, min_idle_ms):
            delivery.give(id_, words, options.deliveries_after(pending.deliveries), options.delivered_ms)
    delivery.note_consumer(is_active=True)
    return delivery.reply(has_words=options.has_words)


def _autoclaim_options(arguments: list[bytes]) -> tuple[int, bool]:
    """The count, and whether the reply has the words of the entries. Raises `CommandError`."""
    most, has_words, invalid = AUTOCLAIM_COUNT, True, "ERR COUNT must be > 0"
    for word, raw in each_option(arguments, ("JUSTID",), ("COUNT",)):
        if word == "JUSTID":
            has_words = False
        elif not 1 <= (most := integer_of(raw, invalid)) <= AUTOCLAIM_MAX:
            raise CommandError(invalid)
    return most, has_words


@editing("xautoclaim", -6)
def xautoclaim(edits: Edits, arguments: list[bytes]) -> bytes:
    """XAUTOCLAIM key group consumer min-idle start [COUNT count] [JUSTID]: XCLAIM that scans the pending entries."""
    min_idle_ms = integer_of(arguments[4], "ERR Invalid min-idle-time argument for XAUTOCLAIM")
    start = bound_of(arguments[5], is_start=True)
    most, has_words = _autoclaim_options(arguments[6:])
    group = existing_group(edits.stream(arguments[1]), arguments[1], arguments[2])
    delivery = _Delivery(edits, arguments[1], group, arguments[3])
    ranks = group.pending_ranks(start)
    attempts = len(delivery.limit(ranks, most * ATTEMPTS_PER_CLAIM))
    removed, following = list[bytes](), id_field(0)
    for number, pending in enumerate(group.pending_at(ranks[: attempts + 1])):
        words, is_idle = group.stream.get(pending.id), delivery.is_idle(pending, min_idle_ms)
        is_done = number == attempts or len(delivery.entries) + len(removed) == most
        if is_done or (is_idle and not delivery.charge(words if has_words else None)):
            following = pending.id
            break
        if words is None:
            group.acknowledge(pending.id)
            removed.append(bulk(id_text(pending.id)))
        elif is_idle:
            delivery.give(pending.id, words, pending.deliveries + (1 if has_words else 0), delivery.now_ms)
    delivery.note_consumer(is_active=True)
    return array([bulk(id_text(following)), delivery.reply(has_words=has_words), array(removed)])
