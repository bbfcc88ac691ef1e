"""Reading which member and cluster a data directory belongs to, before a node opens it."""

from contextlib import closing
from pathlib import Path

from retinue.core.entries import HardState
from retinue.errors import DataDirError, StoreDamaged
from retinue.node.storage.directory import STORE_FILES, DataDirectory, is_blank, mapped_errors
from retinue.node.storage.reading import read_head
from retinue.node.storage.wal import connect_read_only, is_empty
from retinue.node.storage.watermark import read_watermark


def stored_state(data_dir: Path) -> HardState | None:
    """The hard state in a data directory; `None` if it has none, or cannot be locked. Raises `StorageError`.

    The store can still detect lost commits afterwards: taking the lock saves the WAL index, and the read-only
    connection leaves the WAL as it is. If the store is damaged, the member's name and cluster come from the watermark.
    """
    try:
        if not any((data_dir / name).exists() for name in STORE_FILES):
            return None
        directory = DataDirectory(data_dir)
    except OSError, DataDirError:
        return None
    hard, mark = None, read_watermark(data_dir)
    try:
        hard = _read_state(directory.database)
    except StoreDamaged:
        if mark is None:
            raise
    finally:
        directory.release()
    if mark is None or (hard is not None and hard.cluster_id):
        return hard
    return HardState("", mark.name, mark.members, mark.cluster_id)


def _read_state(database: Path) -> HardState | None:
    where = str(database)
    with mapped_errors(where):
        if is_empty(database):
            return None
        with closing(connect_read_only(database)) as db:
            return None if is_blank(db, where) else read_head(db, where).hard
