"""Writing a fresh store beside a damaged one, and putting it in the damaged store's place."""

import shutil
from collections.abc import Mapping

from retinue.core.entries import HardState
from retinue.core.events import SaveEpoch, SaveState
from retinue.errors import DiskFull
from retinue.node.storage.copies import begin_copy
from retinue.node.storage.directory import STAGING_NAME, DataDirectory, mapped_errors
from retinue.node.storage.store import Store
from retinue.node.storage.wal import has_active_wal
from retinue.plumbing.platforms import sync_path


class ReplacementStore:
    """A fresh store in a subdirectory, which `close` deletes. Methods raise `StorageError`."""

    def __init__(self, directory: DataDirectory) -> None:
        self._directory = directory
        self._staging = directory.path / STAGING_NAME
        directory.check_in_place()
        shutil.rmtree(self._staging, ignore_errors=True)
        self.store = Store(self._staging, synchronous="OFF")
        """The fresh store. Its commits are not synced: `sync` and `finish` sync the whole file."""
        self.store.load()  # Only then does it close cleanly.

    def sync(self) -> None:
        """Sync most of what was saved so far, so that `finish` is quick."""
        with mapped_errors(self.store.where):
            sync_path(self.store.directory.database)

    def finish(
        self,
        hard: HardState,
        epochs: Mapping[int, int],
        meta: Mapping[str, str],
        what: str,
        *,
        blames_disk: bool = True,
    ) -> None:
        """Save the hard state, epochs and metadata, and make the database durable for `DataDirectory.replace_database`.

        `what` was the damage. With `blames_disk`, it counts towards a failing disk.
        """
        store = self.store
        store.commit([*(SaveEpoch(epoch, start) for epoch, start in epochs.items()), SaveState(hard)])
        for key, value in meta.items():
            store.set_meta(key, value)
        store.close()
        if has_active_wal(store.directory.database):
            raise DiskFull(f"There is no space left for {store.where}: free some.")
        self.sync()
        with mapped_errors(store.where):
            begin_copy(self._directory.path, what, blames_disk=blames_disk)

    def close(self) -> None:
        """Close the fresh store, and delete its subdirectory with whatever is left in it."""
        self.store.close()
        shutil.rmtree(self._staging, ignore_errors=True)
