"""How a cluster's only member continues from a store that was rolled back: copied while in use, put back, or deleted.

The watermark guards a vote, and an only member outvotes nobody. So the node keeps what it has, and skips all versions
that the missing commits may have had. Functions raise `DamagedRow` and `sqlite3.Error`.
"""

import time
import uuid

from msgspec.structs import replace

from retinue.core.entries import Configuration, HardState, Image, Kind, Slice
from retinue.core.events import Install, SaveSlice, SaveState
from retinue.core.log import Log, decode_configuration
from retinue.core.origin import BASE_STEP, restored_cluster_id
from retinue.core.quorum import next_epoch
from retinue.node.storage import format3
from retinue.node.storage.directory import Rollback, SqliteConnection
from retinue.node.storage.manifest import HIGHEST
from retinue.node.storage.reading import StoredRows, StoreHead
from retinue.node.storage.rows import SELECT_ENTRIES, entries_of
from retinue.node.storage.tables import Tables
from retinue.node.storage.watermark import Watermark, member_count

_SLICE_BYTES = 128 << 10


def can_continue_alone(db: SqliteConnection, head: StoreHead, mark: Watermark | None) -> bool:
    """Whether a node that has lost commits may continue without them, as the only member of its cluster.

    It may if none of its files knows of another member, and its log is a prefix of the cluster's history.
    """
    hard = head.hard
    if member_count(hard) != 1 or (mark is not None and mark.members != 1) or not hard.voter or hard.quarantined:
        return False
    rows = list(db.execute(SELECT_ENTRIES, (hard.trusted + 1, HIGHEST))) if head.format > format3.FORMAT else []
    return all(
        entry.version == version and (entry.kind != Kind.CONFIG or len(decode_configuration(entry).roster) <= 1)
        for version, entry in enumerate(entries_of(rows), hard.trusted + 1)
    )


def skip_missing_versions(tables: Tables, mark: Watermark | None) -> Rollback:
    """Replace the log by a checkpoint at an unused version, within the open transaction."""
    rows = StoredRows(tables.db, tables.hard)
    log = Log(Image(tables.hard, {}, rows.entries(), rows.slices(), rows.covered))
    while log.trusted + 1 in log.above:  # An only member has committed whatever it has saved.
        log.trust_next()
    last, promised = (0, 0) if mark is None else (mark.last, mark.promised)
    base = _unused_version(max(last, log.last))
    hard = replace(
        tables.hard,
        promised=max(promised, tables.hard.promised),
        trusted=base,
        floor=base,
        chain=log.chain,
        configuration=log.configuration,
        configuration_version=log.configuration_version,
    )
    tables.next_slice = rows.next_slice
    tables.apply([Install(base, ())])
    for part in log.state().cut(_SLICE_BYTES):
        tables.apply([SaveSlice(base, part, is_last=False)])
    tables.apply([SaveSlice(base, Slice(), is_last=True), SaveState(hard if hard.cluster_id else _bootstrapped(hard))])
    return Rollback(log.trusted + 1, last if last > log.trusted else None)


def _unused_version(last: int) -> int:
    """A version above `last` that the node cannot have used.

    As in a restore, it is derived from the clock, because the node may have gone on writing after its watermark was
    copied.
    """
    return max(time.time_ns() // 1_000_000, last // BASE_STEP + 1) * BASE_STEP


def _bootstrapped(blank: HardState) -> HardState:
    """The hard state for an only member whose database was deleted.

    It is that of a new cluster, as if restored from an empty backup.
    """
    return replace(
        blank,
        name="leader",
        nodes=1,
        cluster_id=restored_cluster_id(blank.trusted, uuid.uuid4().hex),
        promised=next_epoch(0, 0, 1),
        configuration=Configuration(0),
        voter=True,
        bootstrapped=True,
    )
