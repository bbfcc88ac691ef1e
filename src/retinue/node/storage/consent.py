"""The record by which the owner of a cluster's only node accepts a loss of writes.

A node that refuses to serve leaves an empty file in its data directory, and the owner's command renames it. So the
command needs no token and no running node, and changes no file's owner. The name has the version up to which the node
would keep its writes, so that a consent holds for no greater loss. Functions raise `OSError`.
"""

import shlex
from pathlib import Path

from retinue.plumbing.files import delete_file, move, replace_file

RECORDS = "loss-after-*"
"""The pattern of the record's names."""


def accept_command(data_dir: Path) -> str:
    """The command line that accepts the loss in a data directory."""
    return f"retinue promote --accept-loss --data-dir {shlex.quote(str(data_dir.absolute()))}"


def accept_advice(data_dir: Path, kept_version: int) -> str:
    """A sentence on how to accept the loss in a data directory, and on what that gives up."""
    rest = f"without the writes after version {kept_version}" if kept_version else "with an empty store"
    return f"To go on {rest}, run `{accept_command(data_dir)}`."


def request(data_dir: Path, kept_version: int) -> bool:
    """Record a loss of the writes after `kept_version`, and return whether the owner has accepted it."""
    found = _record(data_dir, kept_version, "found")
    accepted = _record(data_dir, kept_version, "accepted")
    if not (found.exists() or accepted.exists()):  # In this order, a rename in between cannot hide both.
        forget(data_dir)
        replace_file(found, b"")
    return accepted.exists()


def accept(data_dir: Path) -> int | None:
    """Accept the recorded loss, and return the version up to which the writes are kept; `None` without a record."""
    for record in data_dir.glob(RECORDS):
        number = record.stem.rpartition("-")[2]
        if number.isdecimal():
            move(record, _record(data_dir, int(number), "accepted"))
            return int(number)
    return None


def is_pending(data_dir: Path) -> bool:
    """Whether the owner has accepted a loss, and the node has not acted on that yet."""
    return any(data_dir.glob(f"{RECORDS}.accepted"))


def forget(data_dir: Path) -> None:
    """Delete the record, so that a consent does not outlast its loss."""
    for record in data_dir.glob(RECORDS):
        delete_file(record)


def _record(data_dir: Path, kept_version: int, state: str) -> Path:
    return data_dir / f"loss-after-{kept_version}.{state}"
