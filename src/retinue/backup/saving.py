"""Saving a backup from a running cluster. The file gets its name only once it is complete, synced and verified."""

from __future__ import annotations

import gzip
import os
import tempfile
from collections.abc import Iterable
from contextlib import closing, nullcontext, suppress
from pathlib import Path
from typing import IO

from retinue.backup.format import BackupError
from retinue.backup.reading import STDIN, OnProgress, Summary, check
from retinue.client.blocking import Client, download
from retinue.errors import NotFound
from retinue.platforms import sync_path

GZIP_LEVEL = 3


def save(
    client: Client,
    file: Path,
    *,
    stale: bool = False,
    on_received: OnProgress | None = None,
    on_verified: OnProgress | None = None,
) -> Summary:
    """Save the leader's state, or if `stale` that of the first node that responds. A failure leaves `file` as it was.

    Raises `BackupError`, and the errors of a read.
    """
    try:
        target = _target(file)
        handle, name = tempfile.mkstemp(".partial", f".{target.name[:40]}.", target.parent)
        partial = Path(name)
        try:
            path = "/backup?read=local" if stale else "/backup"
            with os.fdopen(handle, "wb") as opened, closing(download(client, path, at_leader=not stale)) as chunks:
                _write(chunks, opened, on_received, compress=file.suffix.lower() == ".gz")
            sync_path(partial)
            summary = _verified(partial, file, on_verified)
            partial.replace(target)
            sync_path(target.parent)
        finally:
            with suppress(OSError):
                partial.unlink()
    except OSError as error:
        raise BackupError(f"{file} cannot be written ({error.strerror}): choose another place.") from None
    except NotFound:
        raise BackupError("The node runs a release that has no backups: upgrade it first.") from None
    return summary


def _target(file: Path) -> Path:
    """The file to replace: a symbolic link is followed, and a device, pipe or directory is refused."""
    if file == STDIN or (file.exists() and not file.is_file()):
        raise BackupError(
            f"{file} is not a regular file, so it cannot be read back: give a name such as data.jsonl.gz."
        )
    return Path(os.path.realpath(file))


def _write(chunks: Iterable[bytes], opened: IO[bytes], progress: OnProgress | None, *, compress: bool) -> None:
    lines = 0
    with gzip.GzipFile("", "wb", GZIP_LEVEL, opened) if compress else nullcontext(opened) as sink:
        for chunk in chunks:
            sink.write(chunk)
            if progress is not None:
                lines += chunk.count(b"\n")
                progress(max(0, lines - 1), None)


def _verified(partial: Path, file: Path, progress: OnProgress | None) -> Summary:
    try:
        return check(partial, progress, "what arrived")
    except BackupError as error:
        problem = error.detail.rpartition(": ")[0]
        raise BackupError(f"{file} was not written, because {problem}: see the node's log, and try again.") from None
