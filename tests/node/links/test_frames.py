"""Wire framing: splitting, decoding, malformed input, snapshot chunks."""

import os
import random
import tracemalloc
from collections.abc import Iterator
from contextlib import suppress

import msgspec
import pytest

from retinue.core.entries import Change, Configuration, Entry, Kind, Row, Slice, merge_changes
from retinue.core.keyspace.collection import STREAM, encode_patch
from retinue.core.messages import Ack, Append, Heartbeat, Promise, Snapshot
from retinue.node.links.frames import (
    CHUNK_BYTES,
    Frame,
    FrameError,
    FrameReader,
    Ping,
    Pong,
    SnapshotEnd,
    SnapshotHead,
    SnapshotSlice,
    append_frames,
    decode_frame,
    encode_entry,
    encode_frame,
    snapshot_frames,
    split_append,
)
from retinue.node.links.snapshots import SnapshotAssembly
from tests.fuzz.peer_frames import check_frame

MESSAGES = [
    Append(7, 3, 2, [Entry(3, 7, Kind.PUT, "key", b"value", 0, "id"), Entry(4, 7, Kind.DELETE, "schlüssel")]),
    Ack(7, [3, 5], 3, 2),
    Ping(123456789),
    Pong(123456789),
    Heartbeat(7, 3, 2, 99),
]
HEAD = Snapshot(7, 3, 2, 99, Configuration(3, {"leader": "id"}), 1)


INVALID = [
    Ack(7, [3, -1], 3, 2),
    Ack(7, [3], 1 << 62, 2),
    Heartbeat(-7, 3, 2, 99),
    Promise(7, "id", True, 1, 0, 0, 1, {1: 1 << 63}, None, []),
    Promise(7, "id", True, 1, 0, 0, 1, {1: 1}, Configuration(-1), []),
    Append(7, 3, 2, [Entry(-3, 7, Kind.PUT, "key")]),
    Append(7, 3, 2, [Entry(3, 7, Kind.PUT, "key", b"", 2)]),
    Append(7, 3, 2, [Entry(3, 7, Kind.PUT, "key", encode_patch((True, {})), STREAM + 1)]),
    Append(7, 3, 2, [Entry(3, 7, 6, "key")]),
    Append(7, 3, 2, [Entry(3, 7, 7, "key")]),
    Append(7, 3, 2, [Entry(3, 7, 5, "", b"[]")]),
    Append(7, 3, 2, [Entry(3, 7, 1, "key", request_id=" id")]),
    Append(7, 3, 2, [Entry(3, 7, 1, "key", request_id=" id x")]),
    Append(7, 3, 2, [Entry(1 << 53, 7, Kind.PUT, "key")]),
    Append(7, 3, 2, [Entry(3, 7, Kind.BATCH, value=b"no list")]),
    Append(7, 3, 2, [Entry(3, 7, Kind.BATCH, value=b'{"k":1}')]),
    Append(7, 3, 2, [Entry(3, 7, Kind.BATCH, value=b'{"":"v"}')]),
    Append(7, 3, 2, [Entry(3, 7, Kind.BATCH, value=b'{"k":{"text":"v","expires_ms":-1}}')]),
    Append(7, 3, 2, [Entry(3, 7, Kind.BATCH, value=b'{"k":{"text":"v","encoding":2}}')]),
    Append(7, 3, 2, [Entry(3, 7, Kind.BATCH, value=b'{"k":{"words":"v"}}')]),
    Append(7, 3, 2, [Entry(3, 7, Kind.CONFIG, value=b"{}")]),
    Append(7, 3, 2, [Entry(3, 7, Kind.CONFIG, "", encode_patch((True, {})), STREAM)]),
    Append(7, 3, 2, [Entry(3, 7, Kind.FLUSH, "", encode_patch((True, {})), STREAM)]),
    SnapshotHead(1, msgspec.structs.replace(HEAD, trusted=1 << 63)),
]


@pytest.mark.parametrize("message", INVALID, ids=repr)
def test_invalid_messages_are_refused(message: msgspec.Struct) -> None:
    with pytest.raises(FrameError):
        decode_frame(encode_frame(message)[4:])


def test_extreme_but_valid_client_writes_are_accepted() -> None:
    """A follower that refused one would be sent it again forever, and no later entry would commit."""
    latest_ms = (1 << 63) - 1  # SET key value PXAT 9223372036854775807
    parts = tuple(Change(Kind.PUT, f"k{number}", expires_ms=latest_ms) for number in range(1024))
    entries = [Entry(3, 7, Kind.PUT, "key", expires_ms=latest_ms), merge_changes(parts).at(4, 7)]
    message = Append(7, 3, 2, entries)
    assert decode_frame(encode_frame(message)[4:]) == message


def read(reader: FrameReader, data: bytes) -> list[Frame]:
    return [decode_frame(payload) for payload in reader.feed(data)]


def state_of(count: int, size: int) -> Slice:
    return Slice({f"key{version}": Row(version, 1, b"v" * size) for version in range(1, count + 1)}, {"id": (1, 2)})


def payloads(frames: Iterator[bytes]) -> Iterator[Frame]:
    for frame in frames:
        yield decode_frame(frame[4:])


@pytest.mark.parametrize("chunk_bytes", [*range(1, 40), 1000])
def test_frames_arrive_whole_however_the_bytes_are_split(chunk_bytes: int) -> None:
    data = b"".join(encode_frame(message) for message in MESSAGES)
    reader = FrameReader(1000)
    received: list[Frame] = []
    for at in range(0, len(data), chunk_bytes):
        received += read(reader, data[at : at + chunk_bytes])
    assert received == MESSAGES


def test_a_frame_above_the_limit_is_refused_before_it_is_read() -> None:
    reader = FrameReader(10)
    with pytest.raises(FrameError, match="a frame of 11 bytes is above the limit of 10"):
        list(reader.feed((11).to_bytes(4, "big")))
    split = FrameReader(10)
    assert list(split.feed(b"\xff\xff")) == []
    with pytest.raises(FrameError, match="above the limit"):
        list(split.feed(b"\xff\xff"))


@pytest.mark.parametrize(
    "payload",
    [
        b"",
        b"\xc1",
        b"\x93\x01",
        msgspec.msgpack.encode("append"),
        msgspec.msgpack.encode(["unknown", 1]),
        msgspec.msgpack.encode(["append", 1, 2]),
        msgspec.msgpack.encode(["append", "1", 2, 3, []]),
        msgspec.msgpack.encode(["append", 1, 2, 3, [[1, 1, 1, 5]]]),
        msgspec.msgpack.encode(["ping", 2**64 - 1]) + b"more",
        b"\x91" * 100_000,
        b"\x92\xa4ping\xa1\xff",
        b"\x92\xa5\xff\xff\xff\xff\xff\x01",
    ],
)
def test_malformed_payloads_raise_frame_error(payload: bytes) -> None:
    with pytest.raises(FrameError):
        decode_frame(payload)


def test_damaged_frames_never_raise_anything_else() -> None:
    rng = random.Random(5)
    frames = [encode_frame(message)[4:] for message in MESSAGES]
    for _ in range(5000):
        damaged = bytearray(rng.choice(frames))
        for _ in range(rng.randint(1, 4)):
            damaged[rng.randrange(len(damaged))] = rng.randrange(256)
        with suppress(FrameError):
            check_frame(decode_frame(bytes(damaged)), SnapshotAssembly())


def test_entries_encoded_once_give_the_same_bytes() -> None:
    message = MESSAGES[0]
    assert isinstance(message, Append)
    raw = [encode_entry(entry) for entry in message.entries]
    assert list(append_frames(7, 3, 2, raw)) == [encode_frame(message)]
    assert list(append_frames(7, 3, 2, [])) == []


def test_large_appends_are_split_between_entries() -> None:
    entries = [Entry(version, 1, Kind.PUT, "k", b"v" * 400_000) for version in range(1, 6)]
    entries.append(Entry(6, 1, Kind.PUT, "k", b"v" * 3 * CHUNK_BYTES))
    frames = list(append_frames(1, 1, 0, [encode_entry(entry) for entry in entries]))
    appends = [decode_frame(frame[4:]) for frame in frames]
    assert [len(append.entries) for append in appends if isinstance(append, Append)] == [2, 2, 1, 1]
    assert [entry for append in appends if isinstance(append, Append) for entry in append.entries] == entries


def test_snapshot_chunks_are_reassembled() -> None:
    frames = list(snapshot_frames(1, HEAD, state_of(100, 30_000)))
    assert len(frames) > 4
    assert all(len(frame) <= CHUNK_BYTES + 31_000 for frame in frames)
    assembly = SnapshotAssembly()
    received = [assembly.feed(frame) for frame in payloads(iter(frames)) if not isinstance(frame, Append)]  # type: ignore[arg-type]
    assert received[:-1] == [None] * (len(frames) - 1)
    assert msgspec.structs.replace(received[-1], slices=[]) == HEAD
    assert list(received[-1].slices) == [*state_of(100, 30_000).cut(CHUNK_BYTES)]


def test_a_snapshot_waits_on_disk_and_leaves_no_file(tmp_path) -> None:
    assembly = SnapshotAssembly(tmp_path)
    tracemalloc.start()
    try:
        *_, snapshot = map(assembly.feed, payloads(snapshot_frames(1, HEAD, state_of(1000, 30_000))))
        held_bytes, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert held_bytes < CHUNK_BYTES
    assert sum(len(part.rows) for part in snapshot.slices) == 1000
    assert list(tmp_path.iterdir()) == []
    os.pwrite(snapshot.slices._file.fileno(), b"!", 1000)
    with pytest.raises(OSError, match="chunk 0 of a snapshot was damaged"):
        snapshot.slices[0]


def test_a_snapshot_that_cannot_be_spooled_names_the_directory(tmp_path) -> None:
    assembly = SnapshotAssembly(tmp_path / "gone")
    with pytest.raises(FrameError, match=r"cannot be kept in .*gone"):
        list(map(assembly.feed, payloads(snapshot_frames(1, HEAD, state_of(100, 30_000)))))


def test_an_empty_snapshot_arrives() -> None:
    assembly = SnapshotAssembly()
    assert assembly.feed(SnapshotHead(1, HEAD)) is None
    assert assembly.feed(SnapshotEnd(1, 0, 0)) == HEAD


def test_a_snapshot_with_a_wrong_count_or_checksum_is_dropped() -> None:
    part = msgspec.msgpack.encode(state_of(1, 1))
    assembly = SnapshotAssembly()
    assembly.feed(SnapshotHead(1, HEAD))
    assembly.feed(SnapshotSlice(1, part))
    assert assembly.feed(SnapshotEnd(1, 2, 0)) is None
    assert assembly.feed(SnapshotEnd(1, 1, 0)) is None
    assert assembly.feed(SnapshotSlice(1, part)) is None
    assembly.feed(SnapshotHead(2, HEAD))
    assert assembly.feed(SnapshotSlice(1, part)) is None
    assert assembly.feed(SnapshotEnd(2, 0, 0)) == HEAD


@pytest.mark.parametrize("chunk", [b"\xc1", b"\x93\x80\x80" + b"\x91" * 100_000], ids=["no type", "deep unknown field"])
def test_a_malformed_snapshot_chunk_raises_frame_error(chunk: bytes) -> None:
    assembly = SnapshotAssembly()
    assembly.feed(SnapshotHead(3, HEAD))
    with pytest.raises(FrameError, match="cannot be decoded"):
        assembly.feed(SnapshotSlice(3, chunk))


@pytest.mark.parametrize("sizes", [[0], [0, 0], [2 * CHUNK_BYTES, 0], [1, CHUNK_BYTES, 0, 0, 1], []])
def test_splitting_an_append_keeps_entries_without_a_value(sizes):
    entries = [Entry(number + 1, 1, Kind.PUT, "k", bytes(size)) for number, size in enumerate(sizes)]
    assert [entry for part in split_append(Append(1, 1, 0, entries)) for entry in part.entries] == entries
