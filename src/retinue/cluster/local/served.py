"""Whether the directory of a local cluster has served data, so that it does not open empty once that is lost."""

import re
from contextlib import suppress
from pathlib import Path

from retinue.cluster.local import owner
from retinue.core.quorum import is_member_name
from retinue.errors import ClusterError
from retinue.node.storage import consent
from retinue.node.storage.watermark import WATERMARK_NAME, read_watermark

MARKER = "has-served"
"""The name of the empty file that marks a directory which has served data.

Unlike a field of the state file, it survives a run of an earlier release and the removal of the state file.
"""

_DATABASES = ("retinue.db", "retinue.db-healed")
"""The names of a node's database. A node that was killed while it healed has only the second."""
_OPENED = re.compile(rb"/retinue\.db (is new|was (not )?closed cleanly)")
"""Matches the line that a node logs when it has opened its database."""


def record(data_dir: Path) -> None:
    """Create the `MARKER` file, which shows that the directory has served data, if any node has a database.

    Errors are ignored, because a full disk must not fail a start or a stop.
    """
    with suppress(OSError):
        if _any_node_has(data_dir, *_DATABASES) and not (data_dir / MARKER).exists():
            owner.write_record(data_dir / MARKER, b"")


def is_lost(data_dir: Path) -> bool:
    """Whether a node has had a database here, and none has one now."""
    with suppress(OSError):  # The start reports a directory that cannot be read.
        return not _any_node_has(data_dir, *_DATABASES) and _has_served(data_dir)
    return False


def check_not_lost(data_dir: Path) -> None:
    """Raise `ClusterError` if the directory has had a database and has none now, unless that loss is accepted."""
    if not is_lost(data_dir):
        return
    node_dir, advice = data_dir / "leader", "To begin with an empty store, delete the whole directory."
    if (mark := read_watermark(node_dir)) is not None and mark.is_of_only_leader:
        with suppress(OSError):
            if consent.request(node_dir, kept_version=0):
                return
            advice = consent.accept_advice(node_dir, kept_version=0)
    raise ClusterError(
        f"{data_dir} has had a store, but no node's retinue.db is left: put the files back, or restore a backup into "
        f"it. {advice}"
    )


def _has_served(data_dir: Path) -> bool:
    """Whether a node has ever opened a database in the directory.

    The watermarks and the leader's log count too, because an earlier release or a killed first start leaves no marker.
    """
    if (data_dir / MARKER).exists() or _any_node_has(data_dir, WATERMARK_NAME):
        return True
    with suppress(FileNotFoundError), (data_dir / "leader.log").open("rb") as lines:
        return any(map(_OPENED.search, lines))
    return False


def _any_node_has(data_dir: Path, *names: str) -> bool:
    return any(is_member_name(file.parent.name) for name in names for file in data_dir.glob(f"*/{name}"))
