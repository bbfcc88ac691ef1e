"""The layout of a stream in its collection. Its fields sort as follows.

1. The field `LAST_ID` always exists, so a stream without entries exists, as in Redis. Its value is the `Head`.
2. An entry's field is its id as 16 big-endian bytes, and its value the MessagePack list of its words.
3. The *parts* of consumer groups have longer fields: all cursors, then all consumers, then all pending entries. These
   follow once more by their consumer, as an index.

Only a stream whose head has counters can have groups, and only a cluster with the groups flag has such streams.
A stream from an earlier release may lack counters, and gets them with its next entry or group.
"""

from typing import NamedTuple

import msgspec

LAST_ID = b""

ID_BYTES = 16
SEQUENCE_BITS = 64
"""As a number, an id is its milliseconds followed by so many bits of sequence number."""

MAX_SEQUENCE, MAX_ID = (1 << SEQUENCE_BITS) - 1, (1 << 2 * SEQUENCE_BITS) - 1

CURSORS, CONSUMERS, PENDING, OWNED = (b"\xff" * ID_BYTES + bytes([kind, 0]) for kind in range(4))
"""The prefixes of the fields that store consumer groups. All prefixes end with a zero byte.

In order: the groups' cursors, their consumers, their pending entries, and the index of those by consumer.
"""

UNKNOWN = -1
"""Stands for a counter or a time that a group does not have, as in Redis."""

MAX_DELIVERIES = (1 << 63) - 1
"""The delivery count of an entry stops here, because clients reject a larger integer in a reply."""

DELIVERY_BYTES = 8 << 20
"""The size at which one command stops delivering stream entries. It includes their records as pending entries."""

encode_words = _encode = msgspec.msgpack.Encoder().encode
decode_words = msgspec.msgpack.Decoder(list[bytes]).decode
_decode = msgspec.msgpack.Decoder().decode


def id_field(number: int) -> bytes:
    """The stored form of an id."""
    return number.to_bytes(ID_BYTES)


def id_text(field: bytes) -> bytes:
    """A stored id as clients see it: milliseconds, a hyphen, and the sequence number."""
    return b"%d-%d" % divmod(int.from_bytes(field), 1 << SEQUENCE_BITS)


def is_group_field(field: bytes) -> bool:
    """Whether a field belongs to a consumer group."""
    return len(field) > ID_BYTES


class Head(NamedTuple):
    """The head of a stream: its last id, and counters of its past entries. Without counters, only the id is stored."""

    last_id: bytes
    max_deleted_id: bytes = bytes(ID_BYTES)
    """The highest id that `XDEL` has removed."""
    entries_added: int = UNKNOWN

    @classmethod
    def decode(cls, value: bytes) -> Head:
        """The head with this stored form."""
        if len(value) == ID_BYTES:
            return cls(value)
        return cls(value[:ID_BYTES], value[ID_BYTES : 2 * ID_BYTES], int.from_bytes(value[2 * ID_BYTES :]))

    @property
    def has_counters(self) -> bool:
        """Whether the head has counters beside the last id."""
        return self.entries_added != UNKNOWN

    def encode(self) -> bytes:
        """The stored form of the head."""
        counters = self.max_deleted_id + self.entries_added.to_bytes(8) if self.has_counters else b""
        return self.last_id + counters


def prefix_of(kind: bytes, *names: bytes) -> bytes:
    """The prefix of the fields of one `kind`, such as `PENDING`, that belong to a group or to one of its consumers.

    `names` is the name of the group, optionally followed by that of the consumer.
    """
    return kind + b"".join([b"%b%b\0" % (len(name).to_bytes(4), name) for name in names])


def end_of(prefix: bytes) -> bytes:
    """The first value that sorts after all fields with this prefix, which ends with a zero byte."""
    return prefix[:-1] + b"\1"


class Cursor(NamedTuple):
    """A consumer group's cursor: how far it has read. The group exists as long as its cursor does."""

    group: bytes
    last_delivered_id: bytes
    entries_read: int

    def fields(self) -> dict[bytes, bytes]:
        """The field and value that store this cursor."""
        return {CURSORS + self.group: _encode(self[1:])}


class Consumer(NamedTuple):
    """A consumer of a consumer group."""

    group: bytes
    name: bytes
    seen_ms: int
    """When the consumer was created, or last got an entry. A read that finds nothing does not update this."""
    active_ms: int
    """When an entry last became pending for this consumer."""

    def fields(self) -> dict[bytes, bytes]:
        """The field and value that store this consumer."""
        return {prefix_of(CONSUMERS, self.group) + self.name: _encode(self[2:])}


class PendingEntry(NamedTuple):
    """An entry that was delivered, and is not acknowledged. It stays if the entry itself is removed."""

    group: bytes
    id: bytes
    consumer: bytes
    delivered_ms: int
    deliveries: int

    def fields(self) -> dict[bytes, bytes]:
        """The two fields that store this pending entry: one by its id, and one in the index by consumer."""
        prefixes = prefix_of(PENDING, self.group), prefix_of(OWNED, self.group, self.consumer)
        return dict.fromkeys([prefix + self.id for prefix in prefixes], _encode(self[2:]))


def idle_ms(now_ms: int, since_ms: int) -> int:
    """The time since one of a group's timestamps, which an earlier leader's clock may have put in the future."""
    return max(now_ms - since_ms, 0)


def split_field(field: bytes) -> tuple[bytes, bytes, bytes]:
    """Split a field of a consumer group into its kind, such as `PENDING`, the group's name, and the rest.

    The rest is the name of a consumer, or the id of a pending entry.
    """
    kind, rest = field[: len(CURSORS)], field[len(CURSORS) :]
    if kind == CURSORS:
        return kind, rest, b""
    end = 4 + int.from_bytes(rest[:4])
    return kind, rest[4:end], rest[-ID_BYTES:] if kind == OWNED else rest[end + 1 :]


def decode_part(field: bytes, value: bytes) -> Cursor | Consumer | PendingEntry:
    """Decode the cursor, consumer or pending entry that a field of a consumer group stores.

    A field of the index by consumer stores a second copy of a pending entry.
    """
    kind, group, rest = split_field(field)
    if kind == CURSORS:
        return Cursor(group, *_decode(value))
    return (Consumer if kind == CONSUMERS else PendingEntry)(group, rest, *_decode(value))
