"""Restoring a backup into an empty data directory, as the first node of a new cluster."""

import os
import shutil
import uuid
from collections.abc import Iterable, Iterator, Mapping
from contextlib import nullcontext
from pathlib import Path
from typing import Protocol

import msgspec

from retinue.core.entries import Configuration, Row, Slice
from retinue.core.keyspace.names import Names
from retinue.core.origin import BASE_STEP, base_version, restored_cluster_id
from retinue.errors import DataDirError, DiskFull, SettingsError
from retinue.node.storage.directory import DATABASE_NAME, DataDirectory
from retinue.node.storage.store import Store
from retinue.node.storage.wal import size_of, wal_of
from retinue.plumbing.clock import wall_ms
from retinue.server.backup.format import BackupError, Header
from retinue.server.backup.reading import OnProgress, Reader, open_backup
from retinue.server.backup.seeding import MAX_BASE_VERSION, STAGING_NAME, seed, staged_store


class Source(Protocol):
    """Keys to restore that come without a checksum, such as those of a running Redis, and are verified once stored."""

    header: Header
    names: Names
    keys: int
    elements: int

    def rows(self, version: int, progress: OnProgress | None) -> Iterator[tuple[str, Row]]:
        """Each key's name with its row, which gets this `version`; a collection has a row for each chunk."""

    def verify_stored(self, slices: Iterable[Slice]) -> None:
        """Raise `BackupError` unless the new store, which has these slices, may be used."""


class Restored(msgspec.Struct, frozen=True):
    """The result of a restore."""

    header: Header
    """The header of the backup."""
    keys: int
    expired: int
    """The number of keys that were left out, because their TTL has passed."""
    cluster_id: str
    version: int
    """The version of all restored keys."""
    elements: int = 0
    """The number of elements in all collections of the backup."""


def has_data(data_dir: Path) -> bool:
    """Whether a node's data directory has a database, or what is left of one."""
    wal = wal_of(data_dir / DATABASE_NAME)  # A clean stop leaves an empty one.
    return any(file != wal or size_of(wal) for file in data_dir.glob(f"{DATABASE_NAME}*"))


def check_no_partial_restore(data_dir: Path) -> None:
    """Raise `DataDirError` if a restore has begun here without finishing. Deletes what a finished one has left."""
    if not os.path.isdir(staging := data_dir / STAGING_NAME):  # noqa: PTH112 - never raises
        return
    if not has_data(data_dir):
        raise DataDirError(
            f"A restore into {data_dir} is running or was interrupted, so the cluster would have no keys: wait for it, "
            "or repeat `retinue restore`. To start without them, move that directory away."
        )
    shutil.rmtree(staging, ignore_errors=True)


def restore_into(
    data_dir: Path,
    file: Path | Reader | Source,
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
    with open_backup(file) if isinstance(file, str | Path) else nullcontext(file) as reader:
        directory = DataDirectory(data_dir)
        try:
            if has_data(data_dir):
                raise DataDirError(
                    f"{data_dir} has data, which a restore never overwrites: move it away, or choose another directory."
                )
            directory.forget_last_process()  # Its WAL index describes a database that is gone.
            with staged_store(data_dir, meta or {}) as store:
                restored = _fill(store, reader, name, nodes, write_quorum, progress)
        except DiskFull:
            raise DiskFull(f"There is not enough space in {data_dir}: free some, and restore again.") from None
        finally:
            directory.release()
    return restored


def _base_version(header: Header, now_ms: int) -> int:
    """The first version of the new cluster: the microseconds since 1970, or more if the backup's version needs it.

    No cluster's versions grow faster than the clock, so the new versions are above all those of the old cluster.
    """
    base = max(now_ms, header.taken_ms, header.version // BASE_STEP + 1) * BASE_STEP
    if base > MAX_BASE_VERSION:
        raise BackupError(f"The new cluster would begin at version {base}, which is too high: check the clock.")
    return base


def _fill(
    store: Store, reader: Reader | Source, name: str, nodes: int, write_quorum: int, progress: OnProgress | None
) -> Restored:
    now_ms, expired = wall_ms(), 0
    cluster_id = restored_cluster_id(_base_version(reader.header, now_ms), uuid.uuid4().hex)
    base = base_version(cluster_id)

    def alive_rows() -> Iterator[tuple[str, Row]]:
        nonlocal expired
        counted = 0
        for key, row in reader.rows(base, progress):
            if 0 < row.expires_ms <= now_ms:
                expired += reader.keys - counted  # 0 for a further chunk
            else:
                yield key, row
            counted = reader.keys

    seed(store, cluster_id, Configuration(write_quorum), alive_rows(), {}, name=name, nodes=nodes, names=reader.names)
    if not isinstance(reader, Reader):
        reader.verify_stored(store.stream().slices)
    return Restored(reader.header, reader.keys - expired, expired, cluster_id, base, reader.elements)
