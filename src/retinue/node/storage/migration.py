"""Schema migration of databases from earlier releases.

Each function runs inside one transaction of the store. A crash or a full disk therefore leaves the database unchanged,
and the next start retries.
"""

from contextlib import closing

from retinue.core.entries import HardState, Row, Slice
from retinue.node.storage import format3
from retinue.node.storage.directory import SqliteConnection
from retinue.node.storage.rows import (
    ENTRIES_TABLE,
    INSERT_ENTRY,
    INSERT_SLICE,
    SLICES_TABLE,
    VIEWS,
    encode_state,
    row_of,
    slice_checksum,
)

_SLICE_BYTES = 128 << 10


def migrate_format3(db: SqliteConnection, hard: HardState) -> None:
    """Convert the rows up to the floor to a checkpoint, and those above it to the log. Raises `DamagedRow`.

    The tables `epochs` and `meta` and the hard state are the same in both formats.
    """
    _run(db, *(f"DROP VIEW IF EXISTS {name}" for name in VIEWS))
    _run(db, "ALTER TABLE entries RENAME TO format3_entries", ENTRIES_TABLE, SLICES_TABLE)
    state: dict[str, Row] = {}
    with closing(db.execute(format3.SELECT_ROWS)) as rows, closing(db.execute(format3.SELECT_RUNS)) as runs:
        for entry in format3.read_log(rows, runs, hard.floor, hard.trusted):
            if entry.version > hard.floor:
                db.execute(INSERT_ENTRY, row_of(entry)).close()
            else:
                state.update(entry.rows())
    if hard.floor:
        _save_checkpoint(db, hard.floor, Slice({key: row for key, row in state.items() if not row.deleted}))
    _run(db, "DROP TABLE format3_entries", "DROP TABLE runs")


def _save_checkpoint(db: SqliteConnection, version: int, state: Slice) -> None:
    slices = list(state.cut(_SLICE_BYTES))
    for place, part in enumerate(slices):
        text, numbers = encode_state(part), (place, version, place, int(part is slices[-1]))
        db.execute(INSERT_SLICE, (*numbers, text, slice_checksum(text, *numbers))).close()


def update_views(db: SqliteConnection) -> None:
    """Create the views, replacing those that another release defined differently."""
    with closing(db.execute("SELECT CAST(sql AS BLOB) FROM sqlite_master WHERE type = 'view'")) as rows:
        stored = {definition for (definition,) in rows}
    for name, definition in VIEWS.items():
        if definition.encode() not in stored:
            _run(db, f"DROP VIEW IF EXISTS {name}", definition)


def _run(db: SqliteConnection, *statements: str) -> None:
    for statement in statements:
        db.execute(statement).close()
