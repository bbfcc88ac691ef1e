"""The watermark: a small file beside the database that records how far its commits have come.

It is written after a commit is durable, so it never claims too much, however stale it is. A database that is behind its
watermark has lost commits. A thread syncs the file, so that no commit waits for that.

The first line describes the last manifest (`manifest.py`), and the second the entries that were added since. Both fit
into one sector, and each has a checksum.
"""

import logging
import os
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import msgspec
from zlib_ng.zlib_ng import crc32

from retinue.core.entries import HardState
from retinue.plumbing.files import replace_file, sync_directory
from retinue.plumbing.platforms import boot_id, sync_descriptor, sync_path

log = logging.getLogger(__name__)

WATERMARK_NAME = "watermark"
SYNC_DELAY_S = 0.1

_FIRST_LINE_BYTES = 420
_SECOND_LINE = b"%40d %20d %10d\n"
_PRIME = (1 << 31) - 1


class Watermark(msgspec.Struct, frozen=True, omit_defaults=True):
    """The content of the watermark file: the position of a commit, and the member and cluster that it belongs to."""

    serial: int
    cluster_id: str
    name: str
    members: int
    promised: int
    trusted: int
    boot: str = ""
    """The kernel's boot id if the store does not sync its commits; else empty.

    Unsynced commits that are missing after another boot are no damage.
    """
    lost_commits: bool = False
    """Whether the node has lost commits, and has not been admitted as a voter since."""
    weight: int = 0
    last: int = 0
    """The highest version that the store had at this commit."""

    @property
    def is_of_only_leader(self) -> bool:
        """Whether the node was the only member of a cluster, under the name that a new cluster would give it."""
        return self.members == 1 and self.name == "leader" and self.cluster_id != ""


def member_count(hard: HardState) -> int:
    """The number of members according to a hard state; 0 on a blank node."""
    return len(hard.configuration.roster if hard.configuration else ()) or hard.nodes


def read_watermark(data_dir: Path) -> Watermark | None:
    """The watermark of a data directory; `None` if it is missing or damaged."""
    with suppress(OSError, ValueError, msgspec.MsgspecError), (data_dir / WATERMARK_NAME).open("rb") as file:
        text, checksum = file.read(_FIRST_LINE_BYTES).rsplit(maxsplit=1)
        weight, last, check = map(int, file.readline(100).split())
        if crc32(text) == int(checksum) and check == (int(checksum) + weight + last) % _PRIME:
            watermark = msgspec.json.decode(text, type=Watermark)
            return msgspec.structs.replace(watermark, weight=weight, last=last)
    return None


class WatermarkWriter:
    """Keeps the watermark current. Failures are only logged: a stale watermark causes no false alarm."""

    def __init__(self, data_dir: Path, synchronous: str) -> None:
        is_synced, self._syncs_creation = synchronous == "FULL", synchronous != "OFF"
        self.is_urgent = False
        """Whether the next `write` is to be synced at once, without the usual delay of the syncing thread."""
        self._path = data_dir / WATERMARK_NAME
        self._boot = "" if is_synced else boot_id() or "unknown"
        self._file: int | None = None
        self._first_line = self._content = b""
        self._checksum = 0
        self._has_warned = False
        self._may_skip_sync = not is_synced  # Also set while a sync is scheduled.
        self._syncer: ThreadPoolExecutor | None = None
        self._is_due = threading.Event()

    def describe(self, serial: int, hard: HardState) -> None:
        """Take note of a durable manifest, for the next `write`."""
        members = member_count(hard)
        mark = Watermark(
            serial, hard.cluster_id, hard.name, members, hard.promised, hard.trusted, self._boot, hard.lost_commits
        )
        text = msgspec.json.encode(mark)
        self._checksum = crc32(text)
        self._first_line = (b"%s %d" % (text, self._checksum)).ljust(_FIRST_LINE_BYTES - 1) + b"\n"

    def write(self, weight: int, last: int) -> None:
        """Write a durable commit to the watermark file: the log's weight (`manifest.py`), and its highest version."""
        self._content = self._first_line + _SECOND_LINE % (weight, last, (self._checksum + weight + last) % _PRIME)
        try:
            if self._file is None:
                self._create()
                return
            os.pwrite(self._file, self._content, 0)
        except OSError as error:
            self._warn(error)
            return
        if not self._may_skip_sync:
            self._may_skip_sync = True
            self._syncer = self._syncer or ThreadPoolExecutor(1, "watermark")
            self._syncer.submit(self._sync_soon)
        if self.is_urgent:
            self.is_urgent = False
            self._is_due.set()

    def _create(self) -> None:
        """Write the file in place, which keeps its owner and needs no space. If that is forbidden, replace it."""
        try:
            self._file = os.open(self._path, os.O_WRONLY | os.O_CREAT, 0o600)
        except PermissionError:
            replace_file(self._path, self._content)
            self._file = os.open(self._path, os.O_WRONLY)
        os.pwrite(self._file, self._content, 0)
        os.ftruncate(self._file, len(self._content))
        if self._syncs_creation:
            sync_descriptor(self._file)
            sync_directory(self._path.parent)
        self._has_warned = False

    def _warn(self, error: OSError) -> None:
        if not self._has_warned:
            self._has_warned = True
            log.warning(
                "%s cannot be written (%s), so a loss of the newest commits could go unnoticed: check the file and its"
                " disk.",
                *(self._path, error.strerror),
            )

    def _sync_soon(self) -> None:
        self._is_due.wait(SYNC_DELAY_S)
        self._is_due.clear()
        self._may_skip_sync = False
        try:
            sync_path(self._path)
        except OSError as error:
            self._warn(error)

    def repair(self) -> bool:
        """Write the watermark file again if it differs from what this object has last written to it.

        Returns whether that was needed and has worked.
        """
        with suppress(OSError):
            is_ours = self._file is not None and os.path.samestat(os.fstat(self._file), self._path.stat())
            if is_ours and self._path.read_bytes() == self._content:
                return False
        self.close()
        try:
            self._create()
        except OSError as error:
            self._warn(error)
            return False
        return True

    def close(self) -> None:
        """Sync and close the file. The next `write` opens it again."""
        if self._syncer is not None:
            self._is_due.set()
            self._syncer.shutdown()
            self._syncer = None
        if self._file is not None:
            os.close(self._file)
            self._file = None
