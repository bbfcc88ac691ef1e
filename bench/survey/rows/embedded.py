"""The store of a small application, beside SQLite in the application's process. Both sync each write."""

import sqlite3
from contextlib import closing
from typing import Any

from bench.survey import fills
from bench.survey.calls import repeating
from bench.survey.data import Operation
from bench.survey.row import BOTH, KEYS, Row, Work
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


def _get(client: Any, operation: Operation) -> object:
    return client.get(operation.name).value


def _put(client: Client, operation: Operation) -> None:
    client.put(operation.name, operation.new_name)


def _select(database: sqlite3.Connection, operation: Operation) -> object:
    return database.execute("SELECT value FROM items WHERE key = ?", [operation.name]).fetchone()[0]


def _insert(database: sqlite3.Connection, operation: Operation) -> None:
    database.execute(PUT, [operation.name, operation.new_name])


def _row(name: str, ours: Work, theirs: Work) -> Row:
    return Row(f"embedded: {name}", KEYS, "SQLite", ours, theirs, (BOTH,))


ROWS = [
    _row("get", repeating(fills.nothing, _store, _get), repeating(fills.nothing, _sqlite, _select)),
    _row("put", repeating(fills.nothing, _store, _put, _get), repeating(fills.nothing, _sqlite, _insert, _select)),
]
