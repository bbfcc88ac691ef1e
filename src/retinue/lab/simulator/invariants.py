"""The invariants of one node's memory that cost too much for an assertion in the core.

Each function checks one part of a replica, and yields the invariants that are broken there. The functions read the
log's lazy index of keys only while versions commit out of order: reading fills the index, which could hide a bug that
needs it to be incomplete.
"""

from collections.abc import Iterator

from retinue.core.entries import FLUSH_KINDS, Kind
from retinue.core.leader import Leadership
from retinue.core.log import Log
from retinue.core.quorum import owner_of
from retinue.core.replica import Replica
from retinue.core.sizes import LARGE_BYTES


def broken_invariants(replica: Replica) -> Iterator[str]:
    """Yield the invariants that a replica has broken. Call this between two events."""
    yield from _of_log(replica.log)
    if (leadership := replica.leadership) is not None:
        if leadership.epoch != replica.promised or owner_of(leadership.epoch, replica.nodes) != replica.index:
            yield "a leader owns the epoch that it has promised"
        yield from _of_versions(leadership)
        yield from _of_commits(leadership)
        yield from _of_followers(leadership)
    is_following = replica.role == "follower" and replica.follower.start is not None and not replica.quarantined
    if is_following and replica.follower.contiguous != replica.log.unbroken_end(replica.promised):
        yield "a follower's contiguous point ends what it trusts or has accepted in the promised epoch"


def _of_log(log: Log) -> Iterator[str]:
    if not log.floor <= log.trusted < min(log.above, default=log.trusted + 1):
        yield "the trusted prefix ends at or above the floor, and below all other entries"
    if log.last != max(log.above, default=log.trusted):
        yield "the log knows its last version"
    if log.flushes != {version for version, entry in log.above.items() if entry.kind in FLUSH_KINDS}:
        yield "the log knows its untrusted flushes"
    if log.configurations_above.keys() != {
        version for version, entry in log.above.items() if entry.kind == Kind.CONFIG
    }:
        yield "the log knows its untrusted configurations"


def _of_versions(leadership: Leadership) -> Iterator[str]:
    log, pending = leadership.log, leadership.pending
    if log.unbroken_end(leadership.epoch) != log.last:
        yield "a leader's log has no hole, and its untrusted entries are of its epoch"
    undecided = [each.version for each in pending.all() if not each.committed]
    if sorted([*undecided, *leadership.committed]) != sorted(log.above):
        yield "a version above the trusted prefix is either pending or committed"
    if pending.awaited != {each.version for each in pending.all() if each.committed and each.waiters}:
        yield "a committed version is kept only while a client waits for it"
    sizes = [len(entry.key) + len(entry.value) for entry in log.above.values()]
    if (pending.tail_bytes, pending.large_bytes) != (sum(sizes), sum(size for size in sizes if size >= LARGE_BYTES)):
        yield "a leader knows the size of its untrusted entries"


def _of_commits(leadership: Leadership) -> Iterator[str]:
    log, reconfiguration, order = leadership.log, leadership.reconfiguration, leadership.commit_order
    if leadership.recovered != (log.trusted >= leadership.start - 1):
        yield "the recovery barrier passes when all recovered versions are committed"
    if not leadership.recovered and any(version >= leadership.start for version in leadership.committed):
        yield "nothing new commits before the recovery barrier"
    if any(version in log.flushes or log.has_patch(version) for version in leadership.committed):
        yield "a flush or a patch is trusted as soon as it commits"
    deferred = {awaited: versions.copy() for awaited, versions in order.deferred.items()}
    is_ready = any(leadership.may_commit(each) for each in leadership.pending.all() if not each.committed)
    if is_ready or order.deferred != deferred:
        yield "no version that meets the commit rule stays pending"
    in_flight = [] if reconfiguration.change is None else [reconfiguration.change.configuration]
    configurations = [reconfiguration.trusted, *log.configurations_above.values(), *in_flight]
    if leadership.quorum != max(each.write_quorum for each in configurations):
        yield "the write quorum is the largest of all configurations that may be in force"


def _of_followers(leadership: Leadership) -> Iterator[str]:
    for progress in leadership.progress.values():
        if not all(progress.contiguous < version <= leadership.log.last for version in progress.acked):
            yield "a follower has acknowledged single versions only above its contiguous point"
        if not leadership.recovered and any(version < leadership.start for version in progress.acked):
            yield "acknowledgements of recovered versions count only in order"
        if (progress.voter and not progress.promised) or (progress.streaming and not progress.snapshot):
            yield "only a follower that has promised votes, and only a snapshot streams"
    for pending in leadership.pending.all():
        names = [name for name, _ in pending.acked]
        holders = {name for name, progress in leadership.progress.items() if progress.holds(pending.version)}
        if not pending.committed and (len(set(names)) < len(names) or not holders.issuperset(names)):
            yield "only a follower that holds a version counts towards it, and only once"
