"""Saving a backup from a running cluster. A file gets its name only once it is complete, synced and verified."""

import gzip
import io
import itertools
import os
import secrets
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, contextmanager, nullcontext, suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import IO, Any

from retinue.client.blocking import Client, download
from retinue.plumbing.files import move, remove_temporary, replacing, sync_stream
from retinue.server.backup.format import BackupError, Header
from retinue.server.backup.reading import STDIN, BackupSummary, OnProgress, Reader, check, open_backup

GZIP_LEVEL = 3
_PARTIAL = ".retinue-backup.{}.partial"


def save(
    client: Client,
    file: Path,
    *,
    stale: bool = False,
    on_received: OnProgress | None = None,
    on_verified: OnProgress | None = None,
    on_kept: Callable[[Path], None] | None = None,
) -> BackupSummary:
    """Save the leader's state, or if `stale` that of the first node that responds. A failure leaves `file` as it was.

    If `file` is a backup of another cluster, it is renamed, and `on_kept` gets its new path. Raises `BackupError`, and
    the errors of a read.
    """
    try:
        target = _target(file)
        partial = _partial_name(target.parent)
        with replacing(target, temporary=partial) as opened:
            with _download(client, stale=stale) as chunks:
                _write(chunks, opened, on_received, compress=file.suffix.lower() == ".gz")
            sync_stream(opened)  # A full disk must show before an earlier file is renamed.
            summary = _verified(partial, file, on_verified)
            if (kept := _keep_foreign(target, summary.header)) is not None and on_kept is not None:
                on_kept(kept)
    except OSError as error:
        raise BackupError(f"{file} cannot be written ({error.strerror}): choose another place.") from None
    return summary


def stream(
    client: Client, sink: IO[bytes], *, stale: bool = False, progress: OnProgress | None = None
) -> BackupSummary:
    """Write a backup to a pipe, and verify it on the way.

    Raises `BackupError`, and the errors of a read; `sink` then has no valid backup.
    """
    with _download(client, stale=stale) as chunks:
        tee = _Tee(chunks, sink)
        try:
            text = io.TextIOWrapper(io.BufferedReader(tee), encoding="utf-8")
            return Reader("what arrived", text, lambda: None).verify(progress)
        except BackupError as error:
            if tee.failure is not None:
                raise BackupError(f"The backup is incomplete: writing it failed ({tee.failure.strerror}).") from None
            raise _not_verified("The backup is incomplete", error) from None


class _Tee(io.RawIOBase):
    """A readable stream of `chunks` that also writes each chunk to `sink`."""

    def __init__(self, chunks: Iterator[bytes], sink: IO[bytes]) -> None:
        self._chunks, self._sink, self._rest = chunks, sink, memoryview(b"")
        self.failure: OSError | None = None

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        if not self._rest:
            self._rest = memoryview(next(self._chunks, b""))
            try:
                self._sink.write(self._rest)
                self._sink.flush()
                if not self._rest:
                    sync_stream(self._sink)
            except OSError as error:
                self.failure = error
                raise
        size = min(len(buffer), len(self._rest))
        buffer[:size], self._rest = self._rest[:size], self._rest[size:]
        return size


@contextmanager
def _download(client: Client, *, stale: bool) -> Iterator[Iterator[bytes]]:
    with closing(download(client, "/backup?read=local" if stale else "/backup", at_leader=not stale)) as chunks:
        yield chunks


def _target(file: Path) -> Path:
    """The file to replace: a symbolic link is followed, and anything but a backup or an empty file is refused."""
    if file == STDIN or (file.exists() and not file.is_file()):
        raise BackupError(
            f"{file} is not a regular file, so it cannot be read back: give a name such as data.jsonl.gz, or - for "
            "standard output."
        )
    if file.exists() and file.stat().st_size and _header_of(file) is None:
        raise BackupError(
            f"{file} exists, and is not a backup that this release can read: choose another name, or delete it first."
        )
    return Path(os.path.realpath(file))


def _header_of(file: Path) -> Header | None:
    """The header of a backup; `None` if the file is missing or is not a backup."""
    try:
        with open_backup(file) as reader:
            return reader.header
    except BackupError:
        return None


def _partial_name(directory: Path) -> Path:
    """Choose a name for an unfinished backup, and delete the unfinished files that killed commands have left."""
    for stray in directory.glob(_PARTIAL.format("*")):
        with suppress(OSError):
            remove_temporary(stray, wait=False)
    return directory / _PARTIAL.format(secrets.token_hex(8))


def _keep_foreign(target: Path, new: Header) -> Path | None:
    """If `target` is a backup of another cluster, add its timestamp to its name, and return the new path."""
    old = _header_of(target)
    if old is None or old.cluster_id == new.cluster_id:
        return None
    taken = f"{datetime.fromtimestamp(min(old.taken_ms, new.taken_ms) // 1000, UTC):%Y%m%dT%H%M%SZ}"
    stem, dot, suffixes = target.name.partition(".")
    marks = itertools.chain([taken], (f"{taken}-{number}" for number in itertools.count(2)))
    names = (target.with_name(f"{stem}.{mark}{dot}{suffixes}") for mark in marks)
    return move(target, next(name for name in names if not name.exists()))


def _write(chunks: Iterable[bytes], opened: IO[bytes], progress: OnProgress | None, *, compress: bool) -> None:
    lines = 0
    with gzip.GzipFile("", "wb", GZIP_LEVEL, opened) if compress else nullcontext(opened) as sink:
        for chunk in chunks:
            sink.write(chunk)
            if progress is not None:
                lines += chunk.count(b"\n") - chunk.count(b',"offset":')  # Such a line continues a key.
                progress(max(0, lines - 1), None)


def _verified(partial: Path, file: Path, progress: OnProgress | None) -> BackupSummary:
    try:
        return check(partial, progress, "what arrived")
    except BackupError as error:
        raise _not_verified(f"{file} was not written", error) from None


def _not_verified(result: str, error: BackupError) -> BackupError:
    return BackupError(f"{result}, because {error.detail.rpartition(': ')[0]}: see the node's log, and try again.")
