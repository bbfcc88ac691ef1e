"""Reading whose data a directory has, before a node opens it."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from pathlib import Path

import msgspec

from retinue.core.entries import HardState
from retinue.errors import DataDirError
from retinue.storage.directory import DATABASE_NAME, DataDirectory, damaged, is_blank, query_value, storage_error


def stored_state(data_dir: Path) -> HardState | None:
    """The state in a data directory; `None` if it has none, or cannot be locked. Raises `StorageError`.

    The lock saves the WAL index, and a read-only connection keeps the log, so the store still detects lost commits.
    """
    try:
        if not (data_dir / DATABASE_NAME).exists():
            return None
        directory = DataDirectory(data_dir)
    except (OSError, DataDirError):
        return None
    where = str(directory.database)
    try:
        with closing(sqlite3.connect(f"{directory.database.absolute().as_uri()}?mode=ro", uri=True)) as db:
            if is_blank(db, where):
                return None
            state = query_value(db, "SELECT CAST(value AS BLOB) FROM meta WHERE name = 'state'")
        return msgspec.json.decode(state or b"", type=HardState)
    except sqlite3.Error as error:
        raise storage_error(error, where) or error from None
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise damaged(where, f"the state of the node cannot be read: {error}") from None
    finally:
        directory.release()
