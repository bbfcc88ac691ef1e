"""A new cluster of one node, made from all that one node of an old cluster holds.

It is made as by a restore, so no version of the old cluster is assigned again. It keeps the tokens. Its id supersedes
the old one (`core/origin.py`), by which old members and clients recognise it.
"""

import uuid
from contextlib import closing
from itertools import count

import msgspec

from retinue.core.entries import Configuration, Image
from retinue.core.keyspace.names import DATABASES_FLAG, likely_mark
from retinue.core.log import Log
from retinue.core.origin import BASE_STEP, base_version, successor_id
from retinue.core.request_ids import SavedRequests
from retinue.errors import ClusterError
from retinue.node.admin import tickets
from retinue.node.driver.addresses import members_of
from retinue.node.storage.damaged import DamagedStore
from retinue.node.storage.rewriting import ReplacementStore
from retinue.node.storage.store import Store
from retinue.plumbing.clock import wall_ms
from retinue.plumbing.settings import Settings
from retinue.server.backup.incomplete_streams import made_consistent
from retinue.server.backup.seeding import MAX_BASE_VERSION, seed
from retinue.server.backup.untrusted import taken_over

CLOCK_BEHIND_MARGIN = 10**12
"""What a successor adds to the last known version if the clock is too far behind to give a higher one.

It is more versions than the old cluster can have assigned beyond that one.
"""


class Successor:
    """The cluster that replaces `old_cluster_id`, with the data in `image`. Raises `ClusterError`.

    `last_known` is a version that the old cluster is known to have reached, even if `image` lacks it.
    """

    def __init__(self, image: Image, old_cluster_id: str, last_known: int = 0) -> None:
        self._log, self._mark = _whole_log(image)
        self._base = _base_version(max(self._log.last, last_known, base_version(old_cluster_id)))
        self.cluster_id = successor_id(old_cluster_id, self._base, uuid.uuid4().hex)
        self.keys = len(self._log.rows)

    def save(self, store: Store, members: Configuration, *, name: str = "leader", nodes: int = 1) -> None:
        """Fill a new store. `members` has the roster, if the only member `name` is to have one."""
        log, base = self._log, self._base
        shared = {} if log.configuration is None else log.configuration.metadata
        metadata = {key: text for key, text in shared.items() if not key.startswith(tickets.PREFIX)}
        if self._mark is not None:
            metadata.setdefault(DATABASES_FLAG, self._mark)
        items = ((key, log.rows[key]) for key in log.rows)  # A stream may lack the patches of a hole.
        rows = ((key, msgspec.structs.replace(made_consistent(row), version=base, epoch=0)) for key, row in items)
        recent = {request_id: (base, fingerprint) for request_id, (_, fingerprint) in log.requests.items()}
        log.kept.move_to(base)
        requests = SavedRequests(recent, log.kept, base)
        seed(store, self.cluster_id, members.changed(metadata=metadata), rows, requests, name=name, nodes=nodes)


def continue_after_loss(settings: Settings, damaged: DamagedStore) -> None:
    """Replace the store of an only member, whose owner has accepted its loss, by that of a successor.

    The node keeps its name, so its settings stay valid. Raises `StorageError` and `ClusterError`.
    """
    with damaged.remains() as image:
        successor = Successor(image, damaged.cluster_id, damaged.last_in_files or 0)
    hard, old = image.hard, image.hard.configuration or Configuration(0)
    members = Configuration(0, roster=old.roster, next_number=old.next_number)
    addresses = damaged.get_meta("members") or msgspec.json.encode(members_of(settings)).decode()
    with closing(ReplacementStore(damaged.directory)) as fresh:
        successor.save(fresh.store, members, name=hard.name, nodes=hard.nodes)
        damaged.replace_by(fresh, fresh.store.tables.hard, {"members": addresses}, blames_disk=False)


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
    """The first version of a successor, which must exceed every version of the old cluster.

    It is the time in microseconds since 1970. If this machine's clock is behind `last`, the last known version, it is
    `last` plus `CLOCK_BEHIND_MARGIN`.
    """
    base = wall_ms() * BASE_STEP
    if base <= last:
        base = (last + CLOCK_BEHIND_MARGIN) // BASE_STEP * BASE_STEP
    if base > MAX_BASE_VERSION:
        raise ClusterError(f"The new cluster would begin at version {base}, which is too high: check the clock.")
    return base
