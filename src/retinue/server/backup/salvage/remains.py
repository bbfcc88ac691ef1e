"""The rows that are left in a store's files. The table of a record is recognised by its number of columns."""

from collections.abc import Iterable
from contextlib import ExitStack, suppress
from pathlib import Path

import msgspec

from retinue.core.entries import Entry, HardState
from retinue.node.storage import format3
from retinue.node.storage.directory import DATABASE_NAME
from retinue.node.storage.manifest import decode_state_row
from retinue.node.storage.rows import DamagedRow, entries_of, slice_checksum, text_checksum
from retinue.node.storage.wal import read_index, size_of, wal_of
from retinue.node.storage.watermark import Watermark, read_watermark
from retinue.server.backup.salvage.pages import Cell, Pages, Record


class Remains:
    """The rows that can still be read in a data directory, whose lock is not taken.

    Raises `OSError` if a file exists and cannot be opened.
    """

    def __init__(self, data_dir: Path) -> None:
        self.watermark = read_watermark(data_dir)
        self.entries: dict[int, Entry] = {}
        """For each version, the entry with the highest epoch."""
        self.ambiguous: set[int] = set()
        """The versions with different entries in one epoch. A node that has lost commits may use an epoch again."""
        self.slices: dict[tuple[int, ...], Record] = {}
        """The rows of all checkpoints, by their number, version and position in the checkpoint."""
        self.epochs: dict[int, int] = {}
        self.states: list[HardState] = []
        self.format = 0
        self.closed_with: int | None = None
        """The number of entries at the shutdown, if that was clean."""
        self.damaged_entries: dict[int, list[Record]] = {}
        self.damaged_slices: dict[tuple[int, ...], Record] = {}
        self._parts: dict[tuple[int, int], dict[int, Record]] = {}
        """The rows of store format 3, by version and epoch, and then by slot."""
        self._newest_serial = 0
        database = data_dir / DATABASE_NAME
        with ExitStack() as stack:
            files = database, wal_of(database)
            pages = Pages(*(stack.enter_context(file.open("rb")) if file.exists() else None for file in files))
            self._collect(pages.database_cells())
            self.database_state = self.newest_state()
            self.database_entries = dict(self.entries)
            self._collect(pages.wal_cells())
            self.deleted: set[int] = set()
            """The versions whose entry is a ghost that the node has deleted."""
            if self.watermark is not None and self.watermark.serial == self._newest_serial:
                self.deleted = _deleted_ghosts(self.entries.values(), self.watermark, pages)
        if _has_had_wal(database):  # A start deletes the marker of a clean shutdown only in the WAL.
            self.closed_with = None
        mark, hard = self.watermark, self.newest_state()
        if mark is not None and (hard is None or (mark.trusted, mark.promised) > (hard.trusted, hard.promised)):
            # The watermark stands in for the last hard state, which is lost.
            self.states.append(HardState("", mark.name, mark.members, mark.cluster_id, mark.promised, mark.trusted))

    def newest_state(self) -> HardState | None:
        """The last hard state that is left."""
        return max(self.states, key=lambda hard: (hard.trusted, hard.promised, hard.floor), default=None)

    def _collect(self, cells: Iterable[Cell]) -> None:
        for readings in cells:
            for record in readings:
                try:
                    if self._add(record):
                        break
                except DamagedRow, ValueError, msgspec.DecodeError:
                    continue
        floor = max([hard.floor for hard in self.states], default=0)
        for parts in self._parts.values():
            with suppress(DamagedRow):  # A batch lacks some of its rows.
                self._add_entries(format3.read_log([parts[slot] for slot in sorted(parts)], [], floor, 0))

    def _add(self, record: Record) -> bool:
        """Keep a record, and return whether its checksum is right."""
        match record:
            case [int(version), _, _, _, _, _, _, _, _]:
                try:
                    self._add_entries(entries_of([record]))
                except DamagedRow:
                    self.damaged_entries.setdefault(version, []).append(record)
                    return False
            case [int(), int(), int(), int(), bytes(state), checksum]:
                if slice_checksum(state, *record[:4]) != checksum:
                    self.damaged_slices.setdefault(tuple(record[:3]), record)
                    return False
                if state.startswith(b"[{"):
                    self.slices.setdefault(tuple(record[:3]), record)
                else:  # A run of format 3 has the same columns and checksum.
                    self._add_entries(format3.read_log([], [record], 0, 0))
            case [int(slot), _, _, _, _, _, _, _, _, _]:
                (part,) = format3.read_log([record], [], slot, 0)
                self._parts.setdefault((part.version, part.epoch), {})[slot] = record
            case [int(epoch), int(start), checksum] if text_checksum(epoch, start) == checksum:
                self.epochs[epoch] = start
            case [bytes(name), bytes(value), checksum] if text_checksum(name.decode(), value.decode()) == checksum:
                self._add_meta(name, value)
            case _:
                return False
        return True

    def _add_entries(self, entries: Iterable[Entry]) -> None:
        for entry in entries:
            known = self.entries.setdefault(entry.version, entry)
            if entry.epoch > known.epoch:
                self.entries[entry.version] = entry
                self.ambiguous.discard(entry.version)
            elif entry.epoch == known.epoch and entry != known:
                self.ambiguous.add(entry.version)

    def _add_meta(self, name: bytes, value: bytes) -> None:
        if name == b"state":
            hard, manifest = decode_state_row(value.decode())
            self.states.append(hard)
            if manifest is not None:
                self._newest_serial = max(self._newest_serial, manifest.serial)
        elif name == b"format":
            self.format = max(self.format, int(value))
        elif name == b"clean" and b" entries," in value:
            self.closed_with = int(value.split()[0])


def _deleted_ghosts(entries: Iterable[Entry], mark: Watermark, pages: Pages) -> set[int]:
    """The versions of the ghosts that the node has deleted, and that are left in free pages and old WAL frames.

    They are the untrusted entries of earlier epochs that the current log lacks, although it is complete. A follower
    deletes them before it stores the start of the new epoch, so the table of epochs does not always show them.
    """
    candidates = [entry for entry in entries if entry.version > mark.trusted and entry.epoch < mark.promised]
    if not candidates or mark.lost_commits or (epochs := _untrusted_epochs(mark, pages)) is None:
        return set()
    return {entry.version for entry in candidates if epochs.get(entry.version) != entry.epoch}


def _untrusted_epochs(mark: Watermark, pages: Pages) -> dict[int, int] | None:
    """The epoch of each entry above the trusted prefix, by version, as the newest images of the pages have it.

    It is `None` if those pages disagree with the watermark file.
    """
    epochs: dict[int, int] = {}
    manifest = None
    for readings in pages.current_cells():
        with suppress(DamagedRow, ValueError, msgspec.DecodeError):
            match next(readings, None):
                case [int(version), _, _, _, _, _, _, _, _] as record if version > mark.trusted:
                    (entry,) = entries_of([record])
                    epochs[version] = entry.epoch
                case [b"state", bytes(value), checksum] if text_checksum("state", value.decode()) == checksum:
                    _, manifest = decode_state_row(value.decode())
    if manifest is None or manifest.serial != mark.serial:
        return None
    weight = manifest.trusted_weight + sum(epoch + 1 for epoch in epochs.values())
    return epochs if weight == mark.weight else None


def _has_had_wal(database: Path) -> bool:
    """Whether anything was committed since the last clean shutdown. A refused start leaves an empty WAL and index."""
    with suppress(OSError):
        index = read_index(database)
        return size_of(wal_of(database)) > 0 or (index is not None and index.frames > 0)
    return True
