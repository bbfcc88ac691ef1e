"""The temporary folder of a project copy. It outlives a check that is killed, so that the next check can clean up."""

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
"""The name of the copy's compose file. The file exists for as long as the engine may have resources of the copy."""

_PREFIX = "retinue-check-"


def parent() -> Path:
    """The directory for temporary folders, which Docker must see too. Docker as a snap has a private /tmp."""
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
    """Create a temporary folder, and lock it during the block. Its name is also the name of the project copy."""
    folder = parent() / f"{_PREFIX}{secrets.token_hex(5)}"
    folder.mkdir(0o700, parents=True)
    with _locked(folder):
        try:
            yield folder
        finally:
            if not (folder / COMPOSE_FILE).exists():
                shutil.rmtree(folder, ignore_errors=True)


async def remove_abandoned() -> None:
    """Remove the containers and folders that this user's earlier checks have left behind."""
    for folder in parent().glob(_PREFIX + "[0-9a-f]" * 10):
        with suppress(OSError, ClusterError):  # The folder is in use, or its removal is left to the next check.
            if (folder / COMPOSE_FILE).stat().st_uid == os.getuid():
                with _locked(folder):
                    await Containers(folder.name).remove()
                    shutil.rmtree(folder)
