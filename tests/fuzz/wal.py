"""The write-ahead log beside a sound database, as a starting node and `retinue salvage` read it.

In the input, `FRAME` begins each frame, and `GAP` stands for the free space of its page. So mutations hit the few bytes
that count, and an insertion shifts nothing in other frames.
"""

import re
import sqlite3
import struct
import tempfile
from contextlib import suppress
from pathlib import Path

from retinue.core.entries import Change, Configuration, HardState, Kind, Row, Slice, merge_changes
from retinue.core.events import SaveEntries, SaveEpoch, SaveSlice, SaveState
from retinue.core.keyspace.collection import HASH, encode_patch
from retinue.node.storage.wal import HEADER_BYTES, RecoveredWal, _checksum
from tests.server.backup.salvage.histories import keys_after
from tests.server.backup.salvage.stores import DATABASE, WAL, WATERMARK, salvaged, stored, wrong_keys

MODULES = {"retinue.node.storage.wal", "retinue.node.storage.rows"}
MODULES |= {f"retinue.server.backup.salvage.{name}" for name in ("pages", "remains", "guessing", "history", "replay")}
UNTRACED = {_checksum}
MAX_BYTES = 32 << 10
FRAME, GAP, FRAME_BYTES = b"<frame>", b"<gap>", 24 + 4096


def history():
    changes = [
        Change(Kind.PUT, "color", b"blue"),
        Change(Kind.PUT, "hash", encode_patch((True, {b"field": b"value"})), HASH),
        merge_changes([Change(Kind.PUT, "bytes", b"\xff", 0, 1 << 45), Change(Kind.DELETE, "color")]),
        Change(Kind.PUT, "on an overflow page", b"\xff" + bytes(4500)),
    ]
    first, *later = [SaveEntries([change.at(version, 1)], []) for version, change in enumerate(changes, 1)]
    state = SaveState(HardState("node", "leader", 1, "c" * 32, 1, configuration=Configuration(0)))
    checkpoint = SaveSlice(1, Slice({"color": Row(1, 1, b"blue")}), is_last=True)
    return [[first, SaveEpoch(1, 1), state], [], [later[0], checkpoint], later[1:]]


_, CRASHED, _ = stored(history())
KEYS = keys_after(history())


def seeds():
    wal = CRASHED[WAL]
    frames = [wal[start : start + FRAME_BYTES] for start in range(HEADER_BYTES, len(wal), FRAME_BYTES)]
    parts = [wal[:HEADER_BYTES], *[re.sub(rb"\0{500,}", GAP, frame, count=1) for frame in frames]]
    return [FRAME.join(parts[:count]) for count in (len(parts) // 2, len(parts))]


def check(data):
    header, *frames = data.split(FRAME)[:64]
    frames = [frame.replace(GAP, bytes(max(FRAME_BYTES + len(GAP) - len(frame), 0)), 1) for frame in frames]
    frames = [frame.ljust(FRAME_BYTES, b"\0")[:FRAME_BYTES] for frame in frames]
    wal = header + b"".join(frames)
    if found := recovered(wal):
        assert found.frames <= len(wal) // FRAME_BYTES
    repaired, committed = with_right_checksums(frames)
    if found := recovered(repaired):
        assert (found.frames, found.has_later_commits) == (committed, False)
    files = {DATABASE: CRASHED[DATABASE], WAL: wal, WATERMARK: CRASHED[WATERMARK]}
    assert wrong_keys(*salvaged(files, with_guesses=True), KEYS) == []


def with_right_checksums(frames):
    """A WAL with these pages, and the number of frames up to its last commit."""
    header = CRASHED[WAL][:HEADER_BYTES]
    byte_order, sums = ">" if header[3] % 2 else "<", struct.unpack(">2I", header[24:])
    parts, committed = [header], 0
    for frame in [frame for frame in frames if any(frame[:4])]:  # There is no page 0.
        # The checksum of these eight bytes is the one that the frame continues.
        start = struct.pack(f"{byte_order}2I", sums[0], (sums[1] - sums[0]) % (1 << 32))
        sums = _checksum(start + frame[:8] + frame[24:], byte_order)
        committed = len(parts) if any(frame[4:8]) else committed
        parts.append(frame[:8] + header[16:24] + struct.pack(">2I", *sums) + frame[24:])
    return b"".join(parts), committed


def recovered(wal):
    """What a starting node makes of a WAL; `None` if SQLite refuses the database."""
    with tempfile.TemporaryDirectory() as folder, suppress(sqlite3.Error):
        Path(folder, DATABASE).write_bytes(CRASHED[DATABASE])
        Path(folder, WAL).write_bytes(wal)
        return RecoveredWal(Path(folder, DATABASE))
    return None
