"""The store of a small application, beside SQLite in the application's process. Both sync each write."""

import sqlite3
from contextlib import closing

from bench.survey import fills
from bench.survey.calls import Call, repeating
from bench.survey.row import BOTH, KEYS, Row
from bench.survey.trial import Trial
from retinue import Client, LocalCluster

PUT = "INSERT OR REPLACE INTO items VALUES (?, ?)"


def _store(trial: Trial) -> Client:
    client = trial.enter_context(LocalCluster(directory=trial.new_folder(), min_free_bytes=0)).client()
    for chunk in fills.chunks(trial.data.items.items()):
        client.batch(dict(chunk))
    return client


def _sqlite(trial: Trial) -> sqlite3.Connection:
    database = trial.enter_context(closing(sqlite3.connect(trial.new_folder() / "items.db")))
    database.executescript(
        "PRAGMA journal_mode = WAL; PRAGMA synchronous = FULL; CREATE TABLE items (key TEXT PRIMARY KEY, value TEXT)"
    )
    with database:
        database.executemany(PUT, trial.data.items.items())
    database.isolation_level = None  # From here on, each statement commits.
    return database


def _row(name: str, ours: Call, theirs: Call) -> Row:
    sides = repeating(fills.nothing, _store, ours), repeating(fills.nothing, _sqlite, theirs)
    return Row(f"embedded: {name}", KEYS, "SQLite", *sides, (BOTH,))


ROWS = [
    _row(
        "get",
        lambda client, op: client.get(op.name).value,
        lambda database, op: database.execute("SELECT value FROM items WHERE key = ?", [op.name]).fetchone()[0],
    ),
    _row(
        "put",
        lambda client, op: client.put(op.name, op.new_name).committed,
        lambda database, op: database.execute(PUT, [op.name, op.new_name]).rowcount == 1,
    ),
]
