"""Whether a directory is the original, was moved, or is a copy.

The records in a cluster's directory name ports and processes, and are copied with it. So each record also has the
place at which it was written, and its reader drops what belongs to another directory.
"""

import os
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import unquote_to_bytes

import msgspec

from retinue.plumbing.files import directory_id

STATE_FILE = "cluster.json"


class Place(msgspec.Struct, frozen=True):
    """Where a record was written."""

    path: str
    """The real path, as a `file:` URL, because a path need not be UTF-8."""
    id: str
    """The `directory_id` of the directory, which a rename keeps and a copy does not."""

    @classmethod
    def of(cls, directory: Path) -> Place:
        """The place at which a directory is now."""
        return cls(directory.resolve().as_uri(), directory_id(directory))

    @property
    def directory(self) -> Path:
        """The path as the file system takes it."""
        return Path(os.fsdecode(unquote_to_bytes(self.path.removeprefix("file://"))))


@dataclass(frozen=True)
class DirectoryIdentity:
    """Whether the ports and the processes that a record names belong to the directory in which it was found."""

    owns_ports: bool
    owns_processes: bool


def identify(data_dir: Path, place: Place | None) -> DirectoryIdentity:
    """Decide whether the ports and processes in a record of `data_dir` belong to that directory.

    `place` is where the record was written; it is `None` in records from before release 0.16. The original directory
    owns both, also after a rename. A directory that has taken the original's path, or that has outlasted it, owns only
    the ports. While another store is at the recorded path, `data_dir` is a copy, and does not own the ports.
    """
    if place is None:
        return DirectoryIdentity(owns_ports=True, owns_processes=True)
    own_id = directory_id(data_dir)
    try:
        is_copy = directory_id(place.directory) != own_id and (place.directory / STATE_FILE).exists()
    except OSError:  # The path leads into another user's directory.
        is_copy = place.id != own_id
    return DirectoryIdentity(owns_ports=not is_copy, owns_processes=place.id == own_id)
