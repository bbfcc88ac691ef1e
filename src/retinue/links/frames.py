"""The bytes between two nodes: frames, and a snapshot as a stream of frames.

A frame is four bytes of length (big-endian) and that many bytes of MessagePack: one tagged array, which is a message of
the protocol (`retinue.core.messages`) or one of the link's own frames below. Nothing here does I/O.

A snapshot does not fit one frame and must not hold up the others. It travels as a head, slices of about 1 MiB, and an
end that has their number and their CRC-32. Both ends of a stream count and sum; what does not add up is dropped as a
whole.
"""

from __future__ import annotations

import logging
import struct
from collections.abc import Generator, Iterator

import msgspec
from zlib_ng.zlib_ng import crc32

from retinue.core.entries import Entry, Kind, Slice, check_batch, decode_migrated
from retinue.core.log import decode_configuration
from retinue.core.messages import Message, Snapshot
from retinue.links.network import NetworkPatch

# The largest frame has all writes that a leader with a slow disk takes at one go (64 MiB), and what goes around them.
FRAME_LIMIT_BYTES = 80 * 2**20

# Appends and snapshot chunks are cut at this size: a ping behind one waits 10 ms on a link of 1 Gbit/s.
CHUNK_BYTES = 2**20

LENGTH_BYTES = 4

_BATCH, _CONFIG = int(Kind.BATCH), int(Kind.CONFIG)

_logger = logging.getLogger("retinue.links.peers")
_unpack_length = struct.Struct(">I").unpack_from


class FrameError(Exception):
    """No node sends such bytes, so the link on which they came must be closed."""


class Ping(msgspec.Struct, frozen=True, array_like=True, tag="ping"):
    """Are you there? `sent_ns` is the sender's monotonic clock and comes back as it is.

    `redis_ports` says where the members that the sender reaches, itself included, serve the Redis protocol. `delays` is
    what the sender simulates.
    """

    sent_ns: int
    redis_ports: dict[str, int] = {}
    delays: NetworkPatch | None = None


class Pong(msgspec.Struct, frozen=True, array_like=True, tag="pong"):
    """The answer to a ping. `redis_port` is where this node serves the Redis protocol, 0 for nowhere."""

    sent_ns: int
    redis_port: int = 0


class SnapshotHead(msgspec.Struct, frozen=True, array_like=True, tag="snapshot-head"):
    """The begin of a stream: a snapshot without its slices. An older stream on the same link ends here, unfinished."""

    stream: int
    head: Snapshot


class SnapshotSlice(msgspec.Struct, frozen=True, array_like=True, tag="snapshot-slice"):
    """The next slice of a stream: the MessagePack of a `Slice`, kept as bytes so that it can be summed."""

    stream: int
    slice: bytes


class SnapshotEnd(msgspec.Struct, frozen=True, array_like=True, tag="snapshot-end"):
    """The end of a stream: how many slices it had, and the CRC-32 over the bytes of all of them."""

    stream: int
    count: int
    crc: int


class _RawAppend(msgspec.Struct, frozen=True, array_like=True, tag="append"):
    """An `Append` whose entries are encoded already. The same bytes on the wire."""

    epoch: int
    start: int
    commit: int
    entries: list[msgspec.Raw]


SnapshotFrame = SnapshotHead | SnapshotSlice | SnapshotEnd
Frame = Message | Ping | Pong | SnapshotHead | SnapshotSlice | SnapshotEnd

_encoder = msgspec.msgpack.Encoder()
_decoder: msgspec.msgpack.Decoder[Frame] = msgspec.msgpack.Decoder(Frame)
_slice_decoder = msgspec.msgpack.Decoder(Slice)


def encode_frame(content: msgspec.Struct) -> bytes:
    """One frame, length and all."""
    payload = _encoder.encode(content)
    return len(payload).to_bytes(LENGTH_BYTES, "big") + payload


def decode_frame(payload: bytes | memoryview) -> Frame:
    """What is in a frame. Raises `FrameError`, also for numbers and entries that no node sends."""
    try:
        frame = _decoder.decode(payload)
        for entry in getattr(frame, "entries", ()):
            _check_content(entry)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise FrameError(f"a frame of {len(payload)} bytes is not a message: {error}") from None
    return frame


def _check_content(entry: Entry) -> None:
    """Decode what is encoded in an entry. What passes here is accepted, saved and sent on."""
    if entry.kind == _BATCH:
        check_batch(entry.value)
        if entry.key:
            decode_migrated(entry.key)
    elif entry.kind == _CONFIG:
        decode_configuration(entry)


def encode_entry(entry: Entry) -> msgspec.Raw:
    """One entry as it stands in a frame, to be put into several frames without encoding it again."""
    return msgspec.Raw(_encoder.encode(entry))


def append_frame(epoch: int, start: int, commit: int, entries: list[msgspec.Raw]) -> bytes:
    """One `Append` frame with these entries."""
    return encode_frame(_RawAppend(epoch, start, commit, entries))


def append_frames(epoch: int, start: int, commit: int, entries: list[msgspec.Raw]) -> Iterator[bytes]:
    """`Append` frames with these entries, of at most `CHUNK_BYTES` each unless a single entry is larger."""
    first, size = 0, 0
    for at, entry in enumerate(entries):
        length = len(entry)
        if size and size + length > CHUNK_BYTES:
            yield append_frame(epoch, start, commit, entries[first:at])
            first, size = at, 0
        size += length
    if entries:
        yield append_frame(epoch, start, commit, entries[first:])


class FrameReader:
    """Cuts a stream of bytes into the payloads of frames. `limit_bytes` may be raised once the peer is known."""

    def __init__(self, limit_bytes: int) -> None:
        self.limit_bytes = limit_bytes
        self._partial = bytearray()

    def feed(self, data: bytes) -> Iterator[bytes | memoryview]:
        """The payloads that `data` completes. Raises `FrameError` on a frame above the limit, before it is read."""
        at, size = 0, len(data)
        view = memoryview(data)
        while self._partial:
            wanted = self._wanted(self._partial, 0) - len(self._partial)
            self._partial += view[at : at + wanted]
            at = min(at + wanted, size)
            if len(self._partial) < LENGTH_BYTES:
                return
            if len(self._partial) < self._wanted(self._partial, 0):
                if at == size:
                    return
                continue
            payload = memoryview(self._partial)[LENGTH_BYTES:]
            self._partial = bytearray()
            yield payload
        while size - at >= LENGTH_BYTES:
            end = at + self._wanted(view, at)
            if end > size:
                break
            yield view[at + LENGTH_BYTES : end]
            at = end
        if at < size:
            self._partial += view[at:]

    def _wanted(self, data: bytearray | memoryview, at: int) -> int:
        """How many bytes the frame at `at` has, as far as its beginning tells."""
        if len(data) - at < LENGTH_BYTES:
            return LENGTH_BYTES
        length: int = _unpack_length(data, at)[0]
        if length > self.limit_bytes:
            raise FrameError(f"a frame of {length} bytes is above the limit of {self.limit_bytes}")
        return LENGTH_BYTES + length


def snapshot_frames(stream: int, head: Snapshot, state: Slice) -> Generator[bytes, None, None]:
    """The frames of a snapshot, each made when it is asked for."""
    crc, count = 0, 0
    yield encode_frame(SnapshotHead(stream, head))
    for part in state.cut(CHUNK_BYTES):
        encoded = _encoder.encode(part)
        crc = crc32(encoded, crc)
        count += 1
        yield encode_frame(SnapshotSlice(stream, encoded))
    yield encode_frame(SnapshotEnd(stream, count, crc))


class SnapshotAssembly:
    """The receiving end of snapshot streams: at most one at a time; a new head drops what was unfinished."""

    def __init__(self) -> None:
        self._head: SnapshotHead | None = None
        self._slices: list[Slice] = []
        self._crc = 0

    def take(self, frame: SnapshotFrame) -> Snapshot | None:
        """The snapshot, once its stream is complete. Raises `FrameError` if a slice is none."""
        if isinstance(frame, SnapshotHead):
            self._head, self._slices, self._crc = frame, [], 0
            return None
        if self._head is None or frame.stream != self._head.stream:
            return None
        if isinstance(frame, SnapshotSlice):
            self._crc = crc32(frame.slice, self._crc)
            try:
                self._slices.append(_slice_decoder.decode(frame.slice))
            except (msgspec.MsgspecError, UnicodeDecodeError) as error:
                raise FrameError(f"a slice of a snapshot cannot be read: {error}") from None
            return None
        head, slices, crc = self._head.head, self._slices, self._crc
        self._head, self._slices = None, []
        if (frame.count, frame.crc) != (len(slices), crc):
            _logger.warning("A snapshot arrived incomplete (%d of %d slices): dropped.", len(slices), frame.count)
            return None
        return msgspec.structs.replace(head, slices=slices)
