"""The layout of a stream in its collection.

An entry's field is its id as 16 big-endian bytes, and its value the MessagePack list of its words. The field `LAST_ID`
sorts first, always exists, and holds the last id that was added. So a stream without entries exists, as in Redis.
"""

from __future__ import annotations

import msgspec

LAST_ID = b""

SEQUENCE_BITS = 64
"""As a number, an id is its milliseconds followed by so many bits of sequence number."""

MAX_SEQUENCE, MAX_ID = (1 << SEQUENCE_BITS) - 1, (1 << 2 * SEQUENCE_BITS) - 1

encode_words = msgspec.msgpack.Encoder().encode
decode_words = msgspec.msgpack.Decoder(list[bytes]).decode


def id_field(number: int) -> bytes:
    """The stored form of an id."""
    return number.to_bytes(16)


def id_text(field: bytes) -> bytes:
    """A stored id as clients see it: milliseconds, a hyphen, and the sequence number."""
    return b"%d-%d" % divmod(int.from_bytes(field), 1 << SEQUENCE_BITS)
