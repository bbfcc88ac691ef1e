"""The manifest: what the tables must contain. Checksums find a changed row; this finds a missing or a stale one.

The *weight* of an entry is its epoch plus one. A version and an epoch identify an entry, so the log weighs less if an
entry is missing, or if one that was replaced is back.

A commit that only adds entries makes the log heavier, and writes no manifest. Any other commit writes one with the next
serial number. So the *position*, the serial number and then the weight, rises with every commit.

The manifest is a field in the row of the hard state. An earlier release ignores it, and drops it with its first save of
that row, so it is never out of date.
"""

import time
from collections.abc import Iterable
from dataclasses import dataclass

import msgspec

from retinue.core.entries import Entry, HardState
from retinue.node.storage.directory import SqliteConnection, query_value
from retinue.node.storage.rows import ANY_VERSION

LOWEST, HIGHEST = ANY_VERSION
RESERVED_META = ("clean", "format", "state")

# In two halves, because a sum of epochs could overflow.
_WEIGH = "SELECT sum(epoch >> 32), sum((epoch & 0xFFFFFFFF) + 1) FROM entries WHERE version BETWEEN ? AND ?"
_COUNT_RECORDS = "SELECT (SELECT count(*) FROM epochs) + (SELECT count(*) FROM meta WHERE name NOT IN (?, ?, ?))"


class Manifest(msgspec.Struct, frozen=True):
    """A summary of what the store contains at one commit."""

    serial: int
    weight: int
    """The weight of the whole log: the sum of epoch plus one over all stored entries."""
    trusted_weight: int
    """The same sum as `weight`, over only the entries up to the trusted prefix."""
    records: int
    """The number of epochs and of the driver's metadata values. Neither is ever deleted."""


class _StateRow(msgspec.Struct):
    manifest: Manifest | None = None


def encode_state_row(hard: HardState, manifest: Manifest) -> str:
    """The value of the row `state`."""
    return msgspec.json.encode(msgspec.to_builtins(hard) | {"manifest": manifest}).decode()


def decode_state_row(text: str) -> tuple[HardState, Manifest | None]:
    """The hard state and the manifest in the value of the row `state`. Raises `msgspec.MsgspecError`."""
    state = msgspec.json.decode(text, type=HardState)
    return state, msgspec.json.decode(text, type=_StateRow).manifest


def weigh(db: SqliteConnection, first: int = LOWEST, last: int = HIGHEST) -> int:
    """The weight of the stored entries from version `first` to `last`."""
    [(high, low)] = db.execute(_WEIGH, (first, last))
    return ((high or 0) << 32) + (low or 0)


@dataclass(slots=True)
class Position:
    """How far the commits of an open store have come: the last manifest's serial number, and the log's weight.

    Call each method before the SQL statement that it accounts for.
    """

    serial: int = 0
    weight: int = 0
    last: int = 0
    """The highest version in the store's log, or the trusted prefix if that is higher."""

    @classmethod
    def after(cls, db: SqliteConnection, serial: int) -> Position:
        """The position with which a starting store begins, given its stored `serial`.

        The serial number is raised to the time in microseconds, so that a new database is ahead of one that it
        replaces.
        """
        return cls(max(serial, time.time_ns() // 1000), weigh(db))

    def add(self, db: SqliteConnection, entries: Iterable[Entry], trusted: int) -> bool:
        """Add the weight of entries that are about to be saved, and return whether the commit needs a new manifest.

        It does unless the entries are merely added above `trusted`.
        """
        needs_manifest = False
        for version, epoch in {entry.version: entry.epoch for entry in entries}.items():
            self.weight += epoch + 1
            if version > self.last:
                self.last = version
            elif self.remove(db, version, version) or version <= trusted:
                needs_manifest = True
        return needs_manifest

    def remove(self, db: SqliteConnection, first: int, last: int) -> bool:
        """Subtract the weight of the versions `first` to `last` before their deletion.

        Returns whether any is stored.
        """
        weight = weigh(db, first, last)
        self.weight -= weight
        return weight > 0

    def next_manifest(self, db: SqliteConnection, trusted: int) -> Manifest:
        """Build the manifest with the next serial number, which the open transaction writes at its end."""
        self.serial += 1
        self.last = max(trusted, query_value(db, "SELECT max(version) FROM entries") or 0)
        [(records,)] = db.execute(_COUNT_RECORDS, RESERVED_META)
        return Manifest(self.serial, self.weight, self.weight - weigh(db, trusted + 1), records)
