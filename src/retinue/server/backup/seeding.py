"""Creating the database of a new cluster's first node from existing keys, for a restore or a recovery.

The database is built in a subdirectory, and moved into place once it is complete. So a node never starts from a part of
the keys, even if the command is killed.
"""

import shutil
from collections.abc import Iterable, Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import msgspec

from retinue.core.entries import COLLECTIONS_FLAG, GROUPS_FLAG, Configuration, Row, Slice, cut_slices
from retinue.core.events import SaveSlice, SaveState
from retinue.core.keyspace.collection import HASH, STREAM, decode_patch
from retinue.core.keyspace.names import Names
from retinue.core.keyspace.stream_layout import LAST_ID, Head
from retinue.core.origin import base_version
from retinue.core.quorum import next_epoch, number_of
from retinue.errors import DataDirError, DiskFull
from retinue.node.storage.directory import DATABASE_NAME
from retinue.node.storage.store import Store
from retinue.node.storage.wal import has_active_wal
from retinue.node.storage.watermark import WATERMARK_NAME
from retinue.plumbing.files import delete_file, move
from retinue.plumbing.platforms import sync_path

STAGING_NAME = "restoring"
SLICE_BYTES = 128 << 10
MAX_BASE_VERSION = (1 << 53) - (1 << 48)
"""The highest first version of a new cluster. It leaves room for writes, whose versions must stay below 2^53."""


@contextmanager
def staged_store(data_dir: Path, meta: Mapping[str, str]) -> Iterator[Store]:
    """A new store, which becomes the database of the locked `data_dir` unless the block raises."""
    staging = data_dir / STAGING_NAME
    shutil.rmtree(staging, ignore_errors=True)
    try:
        with closing(Store(staging)) as store:
            yield store
            for key, value in meta.items():
                store.set_meta(key, value)
        _move_database(staging, data_dir)
    finally:
        shutil.rmtree(staging, ignore_errors=True)


def seed(
    store: Store,
    cluster_id: str,
    configuration: Configuration,
    rows: Iterable[tuple[str, Row]],
    requests: Mapping[str, tuple[int, int]],
    *,
    name: str = "leader",
    nodes: int = 1,
    names: Names | None = None,
) -> None:
    """Save the keys as a checkpoint, and the state of a node that has bootstrapped the cluster and led it.

    With a collection among them, the configuration gets the collections flag; with a stream that has counters, the
    groups flag; and with a name that has the mark of `names`, the databases flag.
    """
    blank, base = store.load().hard, base_version(cluster_id)
    for part in cut_slices(rows, requests, SLICE_BYTES):
        store.commit([SaveSlice(base, part, is_last=False)])
        if any(row.encoding >= HASH for row in part.rows.values()):
            configuration = configuration.changed(metadata=configuration.metadata | COLLECTIONS_FLAG)
        if not configuration.allows_groups and any(map(_has_counters, part.rows.values())):
            configuration = configuration.changed(metadata=configuration.metadata | GROUPS_FLAG)
        if names is not None and any(each.startswith(names.mark) for each in part.rows):
            configuration = configuration.changed(metadata=configuration.metadata | names.flag)
    hard = msgspec.structs.replace(
        blank,
        name=name,
        nodes=nodes,
        cluster_id=cluster_id,
        promised=next_epoch(0, number_of(name), nodes),
        trusted=base,
        floor=base,
        configuration=configuration,
        voter=True,
        bootstrapped=True,
    )
    store.commit([SaveSlice(base, Slice(), is_last=True), SaveState(hard)])


def _has_counters(chunk: Row) -> bool:
    head = decode_patch(chunk.value)[1].get(LAST_ID) if chunk.encoding == STREAM else None
    return isinstance(head, bytes) and Head.decode(head).has_counters


def _move_database(staging: Path, data_dir: Path) -> None:
    database = staging / DATABASE_NAME
    if has_active_wal(database):
        raise DiskFull("The write-ahead log could not be merged into the database.")
    if has_active_wal(data_dir / DATABASE_NAME):  # SQLite would apply it to the new database.
        raise DataDirError(f"Another program has {data_dir / DATABASE_NAME} open: end it, and try again.")
    try:
        database.chmod(0o600)
        sync_path(database)
        delete_file(data_dir / WATERMARK_NAME)  # It describes the database that is replaced.
        move(database, data_dir / DATABASE_NAME)
        with suppress(FileNotFoundError):
            move(staging / WATERMARK_NAME, data_dir / WATERMARK_NAME)
    except OSError as error:
        raise DataDirError(f"{data_dir} cannot be written ({error.strerror}): check its disk.") from None
