"""Receiving a snapshot. Its chunks wait in a temporary file, so that a follower never holds its data twice."""

import errno
import logging
import os
import tempfile
import weakref
from collections.abc import Sequence
from pathlib import Path

import msgspec
from zlib_ng.zlib_ng import crc32

from retinue.core.entries import Slice
from retinue.core.messages import Snapshot
from retinue.node.links.frames import FrameError, SnapshotFrame, SnapshotHead, SnapshotSlice

log = logging.getLogger(__name__)
_decode_slice = msgspec.msgpack.Decoder(Slice).decode


class SpooledSlices(Sequence[Slice]):
    """Encoded slices in a file without a name, which is gone with this object or the process. Any thread may read."""

    def __init__(self, directory: Path | None) -> None:
        self._file = tempfile.TemporaryFile(dir=directory, buffering=0)  # noqa: SIM115 - closed by the finalizer
        weakref.finalize(self, self._file.close)
        self._offsets = [0]
        self._checksums: list[int] = []

    def append(self, encoded: bytes) -> None:
        """Add a slice. Raises `OSError`."""
        rest = memoryview(encoded)
        while rest:
            rest = rest[self._file.write(rest) :]
        self._offsets.append(self._offsets[-1] + len(encoded))
        self._checksums.append(crc32(encoded))

    def __len__(self) -> int:
        return len(self._offsets) - 1

    def __getitem__(self, index: int) -> Slice:  # type: ignore[override]  # no slicing
        number = range(len(self))[index]
        start, end = self._offsets[number : number + 2]
        encoded = os.pread(self._file.fileno(), end - start, start)
        if crc32(encoded) != self._checksums[number]:
            raise OSError(errno.EIO, f"chunk {number} of a snapshot was damaged in its temporary file")
        return _decode_slice(encoded)


class SnapshotAssembly:
    """Reassembles snapshot chunks, one stream at a time. A new head drops an unfinished stream.

    A snapshot of several chunks is spooled in `directory`; `None` is the system's directory for temporary files.
    """

    def __init__(self, directory: Path | None = None) -> None:
        self._directory = directory
        self._begin(None)

    def _begin(self, head: SnapshotHead | None) -> None:
        self._head = head
        self._first = b""
        self._slices: list[Slice] | SpooledSlices = []
        self._crc = 0

    def feed(self, frame: SnapshotFrame) -> Snapshot | None:
        """Return the snapshot once its stream is complete. Raises `FrameError` if a chunk is malformed or not kept."""
        if isinstance(frame, SnapshotHead):
            self._begin(frame)
            return None
        if self._head is None or frame.stream != self._head.stream:
            return None
        if isinstance(frame, SnapshotSlice):
            self._add(frame.slice)
            return None
        head, slices, crc = self._head.head, self._slices, self._crc
        self._begin(None)
        if (frame.count, frame.crc) != (len(slices), crc):
            log.warning("Dropped an incomplete snapshot (%d of %d chunks).", len(slices), frame.count)
            return None
        return msgspec.structs.replace(head, slices=slices)

    def _add(self, encoded: bytes) -> None:
        self._crc = crc32(encoded, self._crc)
        try:
            part = _decode_slice(encoded)
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
            raise FrameError(f"a snapshot chunk cannot be decoded: {error}") from None
        if not self._slices:
            self._first, self._slices = encoded, [part]
            return
        try:
            if isinstance(self._slices, list):
                self._slices = SpooledSlices(self._directory)
                self._slices.append(self._first)
            self._slices.append(encoded)
        except OSError as error:
            self._begin(None)
            where = self._directory or "the directory for temporary files (TMPDIR)"
            raise FrameError(f"a snapshot cannot be kept in {where}: {error.strerror}; free space there") from None
