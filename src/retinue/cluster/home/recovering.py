"""Turning the data of a stopped survivor into that of a new cluster of one node.

The new cluster is made as by a restore, from all that this node holds. It keeps the peer secret, and so the CA, and the
tokens. Its id supersedes the old one (`core/origin.py`), by which old members and clients recognise it.
"""

import time
import uuid
from contextlib import closing
from itertools import count

import msgspec

from retinue.cluster.home import founding, process
from retinue.cluster.home.files import Home
from retinue.core.entries import Configuration, Image
from retinue.core.keyspace.names import DATABASES_FLAG, likely_mark
from retinue.core.log import Log
from retinue.core.origin import BASE_STEP, successor_id
from retinue.core.request_ids import SavedRequests
from retinue.errors import ClusterError, DiskFull
from retinue.node.admin import tickets
from retinue.node.storage.directory import DataDirectory
from retinue.node.storage.store import Store
from retinue.server.backup.incomplete_streams import made_consistent
from retinue.server.backup.seeding import MAX_BASE_VERSION, seed, staged_store
from retinue.server.backup.untrusted import taken_over

CLOCK_BEHIND_MARGIN = 10**12
"""What a recovery adds to this node's last version if the clock is too far behind to give a higher one.

It is more versions than the lost members can have assigned beyond this node's last one.
"""


class Recovered(msgspec.Struct, frozen=True):
    """The result of a recovery."""

    keys: int
    cluster_id: str


def recover(home: Home, old_cluster_id: str) -> Recovered:
    """Replace the node's database atomically, if it is still that of `old_cluster_id`. Raises `RetinueError`."""
    with process.kept_stopped(home):
        with closing(Store(home.data_dir)) as store:
            image = store.stream()
            log, mark = _whole_log(image)
        if image.hard.cluster_id != old_cluster_id:
            raise ClusterError(f"The data in {home.path} has changed meanwhile: run this command again.")
        assert log.configuration is not None, "a node of a cluster has one"
        base = _base_version(log.last)
        cluster_id = successor_id(old_cluster_id, base, uuid.uuid4().hex)
        metadata = {key: text for key, text in log.configuration.metadata.items() if not key.startswith(tickets.PREFIX)}
        if mark is not None:
            metadata.setdefault(DATABASES_FLAG, mark)
        items = ((key, log.rows[key]) for key in log.rows)  # A stream may lack the patches of a hole.
        rows = ((key, msgspec.structs.replace(made_consistent(row), version=base, epoch=0)) for key, row in items)
        recent = {request_id: (base, fingerprint) for request_id, (_, fingerprint) in log.requests.items()}
        log.kept.move_to(base)
        requests = SavedRequests(recent, log.kept, base)
        directory = DataDirectory(home.data_dir)
        try:
            with staged_store(home.data_dir, founding.first_meta(home, home.identity())) as store:
                seed(store, cluster_id, Configuration(0, metadata=metadata), rows, requests)
        except DiskFull:
            raise DiskFull(
                f"There is not enough space in {home.data_dir} for a second copy of the data, so nothing was changed: "
                "free some, and run this command again."
            ) from None
        finally:
            directory.release()
    return Recovered(len(log.rows), cluster_id)


def _whole_log(image: Image) -> tuple[Log, str | None]:
    """The log of `image` as a take-over would commit it, and a guess at the cluster's mark (`core/keyspace/names.py`).

    The entries above the trusted prefix are applied too: they may have been acknowledged. The mark is inferred from the
    names after the first missing version, because that version may have had the databases flag, which defines the mark.
    It is `None` if none of those names seems to have a mark.
    """
    log = Log(image)
    hole = next(version for version in count(log.trusted + 1) if version not in log.above)
    mark = likely_mark(name for entry in log.above.values() if entry.version > hole for name in entry.contents())
    for entry in taken_over(image.hard, image.epochs, log.above.values(), log.requests):
        log.accept(entry)
        log.trust_next()
    return log, mark


def _base_version(last: int) -> int:
    """The first version of a recovered cluster, which must exceed every version of the old cluster.

    It is the time in microseconds since 1970. If this machine's clock is behind `last`, the node's last version, it is
    `last` plus `CLOCK_BEHIND_MARGIN`.
    """
    base = time.time_ns() // 1_000_000 * BASE_STEP
    if base <= last:
        base = (last + CLOCK_BEHIND_MARGIN) // BASE_STEP * BASE_STEP
    if base > MAX_BASE_VERSION:
        raise ClusterError(f"The new cluster would begin at version {base}, which is too high: check the clock.")
    return base
