"""In-memory store: the log of a node that runs without a data directory.

Such a node restarts empty, so checkpoints are not kept: the state is in the core.
"""

import uuid
from collections.abc import Sequence
from typing import NoReturn

from retinue.core.entries import Entry, HardState, Image
from retinue.core.events import DropLog, Install, Save, SaveEntries, SaveEpoch, SaveSlice, SaveState
from retinue.errors import StorageError
from retinue.node.storage.directory import OpenReport
from retinue.node.storage.store import Store


class MemoryStore:
    """The interface of `retinue.node.storage.store.Store`, without persistence."""

    can_reclaim = is_behind = False
    format = None

    def __init__(self, node_id: str = "") -> None:
        self.opened = OpenReport("The store in memory", fresh=True, clean=True, lost_commits=False, rows_checked=0)
        self.hard = HardState(node_id or uuid.uuid4().hex)
        self.epochs: dict[int, int] = {}
        self.log: dict[int, Entry] = {}
        self._floor = 0
        self._meta: dict[str, str] = {}

    def load(self) -> Image:
        """Return the hard state, the epochs and the log."""
        return Image(self.hard, dict(self.epochs), [self.log[version] for version in sorted(self.log)])

    def stream(self) -> Image:
        """Return the hard state, the epochs and the log. In memory there is nothing to stream."""
        return self.load()

    def commit(self, saves: Sequence[Save]) -> None:
        """Apply the saves in order."""
        log = self.log
        for save in saves:
            if type(save) is SaveEntries:
                for version in save.removed:
                    log.pop(version, None)
                for entry in save.entries:
                    log[entry.version] = entry
            elif isinstance(save, SaveState):
                self.hard = save.hard
            elif isinstance(save, SaveEpoch):
                self.epochs.setdefault(save.epoch, save.start)
            elif isinstance(save, SaveSlice):
                self.save_slice(save)
            elif isinstance(save, DropLog):
                self._drop(save.floor)
            elif isinstance(save, Install):
                self.install(save)

    def save_slice(self, save: SaveSlice) -> None:
        """Do nothing: slices are needed only for a restart."""

    def install(self, save: Install) -> None:
        """Drop the log up to the snapshot."""
        self._drop(save.trusted)

    def _drop(self, floor: int) -> None:
        dropped = range(self._floor + 1, floor + 1)  # A snapshot may be ahead by far more than the log holds.
        for version in dropped if len(dropped) <= len(self.log) else [each for each in self.log if each in dropped]:
            self.log.pop(version, None)
        self._floor = max(self._floor, floor)

    def read_range(self, after: int, upto: int, max_bytes: int) -> list[Entry]:
        """The entries from version `after + 1` to `upto`, stopping at the first gap or at about `max_bytes`."""
        found: list[Entry] = []
        size = 0
        for version in range(after + 1, upto + 1):
            entry = self.log.get(version)
            if entry is None or (found and size + len(entry.value) > max_bytes):
                break
            found.append(entry)
            size += len(entry.value)
        return found

    def get_meta(self, key: str) -> str | None:
        """Read a metadata value of the driver; `None` if it was never set."""
        return self._meta.get(key)

    def set_meta(self, key: str, value: str) -> None:
        """Set a metadata value of the driver."""
        self._meta[key] = value

    def check_files(self) -> None:
        """Do nothing: this store has no files."""

    def report_missing(self, version: int) -> NoReturn:
        """Raise `StorageError` for a version that the log must have."""
        raise StorageError(f"The node stops, its log lacks version {version}. Report that.")

    def close(self) -> None:
        """Do nothing: this store has nothing to release."""


AnyStore = Store | MemoryStore
"""Either kind of store."""
