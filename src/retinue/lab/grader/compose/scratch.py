"""The temporary folder of a copy. It outlives a check that is killed, so that the next one can clean up after it."""

import os
import secrets
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from retinue.errors import ClusterError
from retinue.lab.grader.compose.containers import Containers
from retinue.plumbing.file_locks import flock

COMPOSE_FILE = "compose.json"
"""It is in the folder for as long as the engine may have something of the copy."""

_PREFIX = "retinue-check-"


def parent() -> Path:
    """A temporary directory that Docker sees too. As a snap, it has a private /tmp."""
    if Path(shutil.which("docker") or "").resolve().name == "snap":
        return Path.home() / "snap" / "docker" / "common"
    return Path(tempfile.gettempdir())


@contextmanager
def _locked(folder: Path) -> Iterator[None]:
    handle = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
    try:
        if not flock(handle):
            raise ClusterError(f"Another check is using {folder}.")
        yield
    finally:
        os.close(handle)


@contextmanager
def new_scratch() -> Iterator[Path]:
    """A folder, locked during the block. Its name is that of the copy."""
    folder = parent() / f"{_PREFIX}{secrets.token_hex(5)}"
    folder.mkdir(0o700, parents=True)
    with _locked(folder):
        try:
            yield folder
        finally:
            if not (folder / COMPOSE_FILE).exists():
                shutil.rmtree(folder, ignore_errors=True)


async def remove_abandoned() -> None:
    """Remove the copies of this user's checks that have ended without doing so."""
    for folder in parent().glob(_PREFIX + "[0-9a-f]" * 10):
        with suppress(OSError, ClusterError):  # It is in use, or is left for the next check.
            if (folder / COMPOSE_FILE).stat().st_uid == os.getuid():
                with _locked(folder):
                    await Containers(folder.name).remove()
                    shutil.rmtree(folder)
