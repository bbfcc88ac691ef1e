"""Sample entries, and helpers to write, load and corrupt a store."""

import sqlite3
from contextlib import closing
from pathlib import Path

from retinue.core.entries import Change, Encoding, Entry, Image, Kind, Row, Slice, merge_changes
from retinue.core.events import Save
from retinue.node.storage.store import Store


def put(version: int, key: str, value: bytes = b"v", *, epoch: int = 1, request_id: str = "") -> Entry:
    return Entry(version, epoch, Kind.PUT, key, value, Encoding.RAW, request_id)


def batch(version: int, *changes: Change, epoch: int = 1, request_id: str = "") -> Entry:
    return merge_changes(changes).at(version, epoch, request_id)


def numbers(count: int) -> list[Entry]:
    return [put(version, f"key{version}", b"%d" % version) for version in range(1, count + 1)]


def puts(first: int, count: int, value: bytes = b"v", *, epoch: int = 1) -> list[Entry]:
    return [put(version, f"key{version}", value, epoch=epoch) for version in range(first, first + count)]


def parts(count: int) -> tuple[Change, ...]:
    return tuple(Change(Kind.PUT, f"part{part}", b"%d" % part) for part in range(count))


def state(version: int, **values: bytes) -> Slice:
    """A slice with keys that were all written in one version."""
    return Slice({key: Row(version, 0, value) for key, value in values.items()}, {f"id{version}": (version, 7)})


def load(directory: Path, member: str = "", synchronous: str = "FULL") -> Image:
    """Load the store in `directory`, and close it cleanly."""
    with closing(Store(directory, member=member, synchronous=synchronous)) as store:
        return store.load()


def write(directory: Path, *saves: Save) -> None:
    """Commit these saves, and close the store cleanly."""
    with closing(Store(directory)) as store:
        store.load()
        store.commit(list(saves))


def tamper(directory: Path, sql: str, *parameters: object) -> None:
    """Modify a store's database directly."""
    with closing(sqlite3.connect(directory / "retinue.db")) as db, db:
        assert db.execute(sql, parameters).rowcount != 0
