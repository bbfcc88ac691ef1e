"""Restoring a backup into an empty data directory, as the first node of a new cluster.

The database is built in a subdirectory, and moved into place once the whole backup is verified. So a node never starts
from a part of a backup, even if the restore is killed.
"""

from __future__ import annotations

import shutil
import time
import uuid
from collections.abc import Iterator, Mapping
from contextlib import closing
from pathlib import Path

import msgspec

from retinue.backup.format import BackupError, Header
from retinue.backup.reading import OnProgress, Reader, open_backup
from retinue.core.entries import Configuration, Row, Slice, cut_slices
from retinue.core.events import SaveSlice, SaveState
from retinue.core.origin import BASE_STEP, base_version, restored_cluster_id
from retinue.core.quorum import next_epoch
from retinue.errors import DataDirError, DiskFull, SettingsError
from retinue.platforms import sync_path
from retinue.storage.directory import DATABASE_NAME, DataDirectory
from retinue.storage.store import Store

STAGING_NAME = "restoring"
SLICE_BYTES = 128 << 10
MAX_BASE_VERSION = (1 << 53) - (1 << 48)
"""Leaves room for the writes of the new cluster, whose versions stay below 2^53."""


class Restored(msgspec.Struct, frozen=True):
    """The result of a restore."""

    header: Header
    """That of the backup."""
    keys: int
    expired: int
    """Keys that were left out, because their TTL has passed."""
    cluster_id: str
    version: int
    """The version of all restored keys."""


def has_data(data_dir: Path) -> bool:
    """Whether a node's data directory has a database, or what is left of one."""
    return any(data_dir.glob(f"{DATABASE_NAME}*"))


def restore_into(
    data_dir: Path,
    file: Path,
    *,
    nodes: int,
    write_quorum: int,
    progress: OnProgress | None = None,
    name: str = "leader",
    meta: Mapping[str, str] | None = None,
) -> Restored:
    """Fill the empty `data_dir` from a backup, for the first member, `name`, of a new cluster of `nodes` nodes.

    Started as the leader, that node leads, and blank followers replicate from it. Raises `BackupError`, `SettingsError`
    and `StorageError`; nothing is restored then.
    """
    if not 0 <= write_quorum < nodes:
        raise SettingsError(f"write_quorum={write_quorum} is not allowed with {nodes} nodes: use 0 to {nodes - 1}.")
    with open_backup(file) as reader:
        directory, staging = DataDirectory(data_dir), data_dir / STAGING_NAME
        try:
            if has_data(data_dir):
                raise DataDirError(
                    f"{data_dir} has data, which a restore never overwrites: move it away, or choose another directory."
                )
            shutil.rmtree(staging, ignore_errors=True)
            with closing(Store(staging)) as store:
                restored = _fill(store, reader, name, nodes, write_quorum, progress)
                for key, value in (meta or {}).items():
                    store.set_meta(key, value)
            _move_database(staging, data_dir)
        except DiskFull:
            raise DiskFull(f"There is not enough space in {data_dir}: free some, and restore again.") from None
        finally:
            shutil.rmtree(staging, ignore_errors=True)
            directory.release()
    return restored


def _base_version(header: Header, now_ms: int) -> int:
    """The microseconds since 1970, which no cluster's versions overtake, and at least more than the backup's."""
    base = max(now_ms, header.taken_ms, header.version // BASE_STEP + 1) * BASE_STEP
    if base > MAX_BASE_VERSION:
        raise BackupError(f"The new cluster would begin at version {base}, which is too high: check the clock.")
    return base


def _fill(
    store: Store, reader: Reader, name: str, nodes: int, write_quorum: int, progress: OnProgress | None
) -> Restored:
    """Save the keys as a checkpoint, and the state of a node that has bootstrapped the cluster and led it."""
    blank, now_ms, expired = store.load().hard, time.time_ns() // 1_000_000, 0
    cluster_id = restored_cluster_id(_base_version(reader.header, now_ms), uuid.uuid4().hex)
    base = base_version(cluster_id)

    def alive_rows() -> Iterator[tuple[str, Row]]:
        nonlocal expired
        for key, row in reader.rows(base, progress):
            if 0 < row.expires_ms <= now_ms:
                expired += 1
            else:
                yield key, row

    for part in cut_slices(alive_rows(), {}, SLICE_BYTES):
        store.commit([SaveSlice(base, part, is_last=False)])
    hard = msgspec.structs.replace(
        blank,
        name=name,
        nodes=nodes,
        cluster_id=cluster_id,
        promised=next_epoch(0, 0, nodes),
        trusted=base,
        floor=base,
        configuration=Configuration(write_quorum),
        voter=True,
        bootstrapped=True,
    )
    store.commit([SaveSlice(base, Slice(), is_last=True), SaveState(hard)])
    return Restored(reader.header, reader.keys - expired, expired, cluster_id, base)


def _move_database(staging: Path, data_dir: Path) -> None:
    database = staging / DATABASE_NAME
    if database.with_name(f"{DATABASE_NAME}-wal").exists():
        raise DiskFull("The write-ahead log could not be merged into the database.")
    try:
        database.chmod(0o600)
        sync_path(database)
        database.rename(data_dir / DATABASE_NAME)
        sync_path(data_dir)
    except OSError as error:
        raise DataDirError(f"{data_dir} cannot be written ({error.strerror}): check its disk.") from None
