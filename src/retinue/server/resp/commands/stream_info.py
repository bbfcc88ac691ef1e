"""Commands that describe streams and their consumer groups."""

from collections.abc import Iterable, Iterator
from itertools import chain

from retinue.core.keyspace.datatypes import Group, Stream
from retinue.core.keyspace.datatypes.groups import count_groups, groups_of
from retinue.core.keyspace.stream_layout import UNKNOWN, Consumer, PendingEntry, id_text, idle_ms
from retinue.node.integers import INTEGER_MAX
from retinue.node.work import COPIES_PER_ITEM
from retinue.server.resp.client_state import ClientState
from retinue.server.resp.commands.arguments import SYNTAX_ERROR, integer_of, word_of
from retinue.server.resp.commands.elements import array_head, listing, reading, slice_of
from retinue.server.resp.commands.stream_groups import SECOND_KEY, existing_group, named_group, subcommand_error
from retinue.server.resp.commands.streams import bound_of, entry_parts
from retinue.server.resp.commands.table import container
from retinue.server.resp.keys import KEYS_PER_SLICE, ReplyTask, View
from retinue.server.resp.protocol.replies import NO_LIST, NULLS, ZERO, CommandError, array, bulk, integer, mapping, text

FULL_COUNT = 10

Parts = Iterable[bytes]
"""The parts of a long reply. The data is copied at once, and encoded lazily while the reply is built."""


def _id(stored: bytes) -> bytes:
    return bulk(id_text(stored))


def _pending_at(view: View, group: Group, ranks: range) -> Iterator[PendingEntry]:
    view.expect(len(ranks) // COPIES_PER_ITEM)
    return group.pending_at(ranks)


def _owners(view: View, group: Group) -> Iterator[tuple[Consumer, range]]:
    """Each consumer with the ranks of its pending entries."""
    view.expect(len(group.consumer_ranks()))
    return ((each, group.pending_ranks(consumer=each.name)) for each in group.consumers())


# --- pending entries ---


@reading("xpending", -3)
def xpending(client: ClientState, arguments: list[bytes]) -> bytes | ReplyTask:
    """XPENDING key group [[IDLE ms] start end count [consumer]]: the entries that are not acknowledged."""
    view, (raw_key, name, *words) = client.view, arguments[1:]
    if not words:
        return _summary(client, existing_group(view.collection(raw_key, Stream), raw_key, name))
    if not 3 <= len(words) <= 6:
        raise CommandError(SYNTAX_ERROR)
    min_idle_ms = 0
    if word_of(words[0]) == "IDLE":
        min_idle_ms, words = integer_of(words[1]), words[2:]
    if len(words) < 3:
        raise CommandError(SYNTAX_ERROR)
    most = max(integer_of(words[2]), 0)
    first, last = bound_of(words[0], is_start=True), bound_of(words[1], is_start=False)
    group = existing_group(view.collection(raw_key, Stream), raw_key, name)
    ranks = group.pending_ranks(first, last, consumer=words[3] if words[3:] else None)
    return _idle_entries(view, _pending_at(view, group, ranks if min_idle_ms > 0 else ranks[:most]), min_idle_ms, most)


def _summary(client: ClientState, group: Group) -> bytes:
    if not (ranks := group.pending_ranks()):
        return array([ZERO, NULLS[client.protocol], NULLS[client.protocol], NO_LIST[client.protocol]])
    ends = [_id(pending.id) for end in (ranks[:1], ranks[-1:]) for pending in group.pending_at(end)]
    client.view.expect(min(len(ranks), len(group.consumer_ranks())))
    owners = [array([bulk(name), bulk(b"%d" % count)]) for name, count in sorted(group.pending_counts().items())]
    return array([integer(len(ranks)), *ends, array(owners)])


def _idle_entries(view: View, entries: Iterator[PendingEntry], min_idle_ms: int, most: int) -> ReplyTask:
    now_ms, replies = view.now_ms(), list[bytes]()
    for number, pending in enumerate(entries, 1):
        if len(replies) == most:
            break
        if (waited_ms := idle_ms(now_ms, pending.delivered_ms)) >= min_idle_ms:
            replies.append(
                array([_id(pending.id), bulk(pending.consumer), integer(waited_ms), integer(pending.deliveries)])
            )
        if not number % KEYS_PER_SLICE:
            yield None
    return (yield from listing(view, array_head(len(replies)), replies))


# --- XINFO ---

container("xinfo")


def _stream_of(client: ClientState, arguments: list[bytes]) -> Stream:
    if not (stream := client.view.collection(arguments[2], Stream)).count:
        raise CommandError("ERR no such key")
    return stream


def _progress(protocol: int, group: Group) -> dict[str, bytes]:
    _, last_delivered_id, entries_read = group.cursor
    return {
        "last-delivered-id": _id(last_delivered_id),
        "entries-read": NULLS[protocol] if entries_read == UNKNOWN else integer(entries_read),
        "lag": integer(len(group.unread())),
    }


@reading("xinfo|groups", 3, SECOND_KEY)
def xinfo_groups(client: ClientState, arguments: list[bytes]) -> bytes:
    """GROUPS key: the consumer groups of a stream."""
    replies = []
    for group in groups_of(_stream_of(client, arguments)):
        counts = {"consumers": integer(len(group.consumer_ranks())), "pending": integer(len(group.pending_ranks()))}
        replies.append(
            mapping(client.protocol, {"name": bulk(group.name)} | counts | _progress(client.protocol, group))
        )
    return array(replies)


@reading("xinfo|consumers", 4, SECOND_KEY)
def xinfo_consumers(client: ClientState, arguments: list[bytes]) -> bytes:
    """CONSUMERS key group: the consumers of a group."""
    view, replies = client.view, []
    key, now_ms = view.name_of(arguments[2]), view.now_ms()
    for consumer, ranks in _owners(view, named_group(_stream_of(client, arguments), arguments)):
        fields = {
            "name": bulk(consumer.name),
            "pending": integer(len(ranks)),
            "idle": integer(idle_ms(now_ms, client.server.last_seen.seen_ms(key, consumer))),
            "inactive": integer(UNKNOWN if consumer.active_ms == UNKNOWN else idle_ms(now_ms, consumer.active_ms)),
        }
        replies.append(mapping(client.protocol, fields))
    return array(replies)


@reading("xinfo|stream", -3, SECOND_KEY)
def xinfo_stream(client: ClientState, arguments: list[bytes]) -> ReplyTask:
    """STREAM key [FULL [COUNT count]]: describes a stream; with FULL, also its first entries and its groups."""
    view, stream = client.view, _stream_of(client, arguments)
    if [*map(word_of, arguments[3:5])] != {3: [], 4: ["FULL"], 6: ["FULL", "COUNT"]}.get(len(arguments)):
        raise subcommand_error(arguments)
    head, ranks = stream.head, stream.ranks_of_ids(0)
    fields: dict[str, bytes | Parts] = {
        "length": integer(stream.length),
        "radix-tree-keys": ZERO,
        "radix-tree-nodes": ZERO,
        "last-generated-id": _id(head.last_id),
        "max-deleted-entry-id": _id(head.max_deleted_id),
        "entries-added": integer(head.entries_added),
        "recorded-first-entry-id": _id(stream.first_id),
    }
    if len(arguments) == 3:
        fields["groups"] = integer(count_groups(stream))
        for name, end in ("first-entry", ranks[:1]), ("last-entry", ranks[-1:]):
            fields[name] = entry_parts(stream.at_ranks(end)) if end else NULLS[client.protocol]
    else:
        count = integer_of(arguments[5]) if arguments[5:] else FULL_COUNT
        most = FULL_COUNT if count < 0 else count or INTEGER_MAX
        fields["entries"] = chain([array_head(len(ranks[:most]))], entry_parts(slice_of(view, stream, ranks[:most])))
        fields["groups"] = _long_array([_full_group(client, arguments[2], each, most) for each in groups_of(stream)])
    return listing(view, b"", _long_mapping(client.protocol, fields))


def _full_group(client: ClientState, raw_key: bytes, group: Group, most: int) -> Parts:
    view, protocol, consumers = client.view, client.protocol, []
    for consumer, ranks in _owners(view, group):
        fields: dict[str, bytes | Parts] = {
            "name": bulk(consumer.name),
            "seen-time": integer(client.server.last_seen.seen_ms(view.name_of(raw_key), consumer)),
            "active-time": integer(consumer.active_ms),
        }
        consumers.append(_long_mapping(protocol, fields | _full_pending(view, group, ranks, most, has_owner=False)))
    pending = _full_pending(view, group, group.pending_ranks(), most, has_owner=True)
    fields = {"name": bulk(group.name), **_progress(protocol, group), **pending, "consumers": _long_array(consumers)}
    return _long_mapping(protocol, fields)


def _full_pending(view: View, group: Group, ranks: range, most: int, *, has_owner: bool) -> dict[str, bytes | Parts]:
    def reply(pending: PendingEntry) -> bytes:
        owner = [bulk(pending.consumer)] if has_owner else []
        return array([_id(pending.id), *owner, integer(pending.delivered_ms), integer(pending.deliveries)])

    replies = map(reply, _pending_at(view, group, ranks[:most]))
    return {"pel-count": integer(len(ranks)), "pending": chain([array_head(len(ranks[:most]))], replies)}


def _long_array(items: list[Parts]) -> Parts:
    return chain([array_head(len(items))], *items)


def _long_mapping(protocol: int, fields: dict[str, bytes | Parts]) -> Parts:
    yield b"%%%d\r\n" % len(fields) if protocol == 3 else array_head(2 * len(fields))
    for name, value in fields.items():
        yield text(name)
        yield from [value] if isinstance(value, bytes) else value
