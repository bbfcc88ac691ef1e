"""Commit order: the exceptions to out-of-order commit.

A version commits as soon as it has its quorum, and readers see it from then on. If it overtakes an earlier write of one
key, that write counts as having happened just before it. That explanation fails when the earlier entry involves a
second key: with `MSET x 1 y 1` pending and a later `SET x 2` committed, a reader would see the new `x` and the old `y`,
although the `MSET` comes first in the log.

So a version does not commit before an earlier one that

* is a batch and writes one of its keys, or
* has read one of its keys.

A flush involves all keys, and so does an entry that has listed or counted them: it waits for every earlier version,
and every later one waits for it. So a flush is trusted as soon as it commits. So is a patch of a collection, which also
waits for every earlier version: committed state never has a patch that is not applied.

A deferred version is still replicated immediately. Links deliver in order, so this matters only with simulated delays
or after a message is lost.

No commit iterates over all pending versions, which would make a burst quadratic. The batches and readers are indexed by
key, and a deferred version is examined again only when the last version that holds it back commits or becomes trusted.
"""

from bisect import bisect_left
from collections.abc import Collection, Mapping

from retinue.core.entries import Kind
from retinue.core.log import Log


class _VersionsByKey:
    """An index of versions by the keys that their entries write or read."""

    def __init__(self) -> None:
        self._versions: dict[str, list[int]] = {}
        self._keys: dict[int, Collection[str]] = {}

    def add(self, version: int, keys: Collection[str]) -> None:
        """Add a version that is above all others."""
        self._keys[version] = keys
        for key in keys:
            self._versions.setdefault(key, []).append(version)

    def discard(self, version: int) -> None:
        """Remove a version, if it is there."""
        for key in self._keys.pop(version, ()):
            versions = self._versions[key]
            del versions[bisect_left(versions, version)]
            if not versions:
                del self._versions[key]

    def last_below(self, version: int, keys: Collection[str]) -> int:
        """The last version below `version` under one of `keys`; 0 if there is none."""
        last = 0
        for key in keys:
            versions = self._versions.get(key, [])
            if count := bisect_left(versions, version):
                last = max(last, versions[count - 1])
        return last


class CommitOrder:
    """Dependencies among the entries above the trusted prefix, for one leadership."""

    def __init__(self, log: Log, committed: Collection[int]) -> None:
        self._log = log
        self._committed = committed
        self.reads: dict[int, Mapping[str, int]] = {}
        """`Write.reads` by version, until that version is trusted."""
        self._like_flushes: list[int] = []
        """The versions that are ordered like a flush, because their write has `Write.involves_all_keys`.

        A version that has become trusted is removed only when another is added.
        """
        self.deferred: dict[int, set[int]] = {}
        """The versions that have their quorum, by the earlier version that they wait for."""
        self.released: set[int] = set()
        """Versions that were deferred, and have to be examined again."""
        self._batches, self._readers = _VersionsByKey(), _VersionsByKey()
        self._indexed = 0
        """The version up to which the uncommitted entries have been added to `_batches` and `_readers`.

        As long as versions commit in order, none is added.
        """

    def defers(self, version: int) -> bool:
        """Whether a version that has its quorum must wait. If so, it is added to `deferred`."""
        if version == self._log.trusted + 1:
            return False
        self._index_below(version)
        flush, keys = self.last_flush(version), self._log.keys_at(version)
        if flush == version or self.has_patch(version):
            awaited = version - 1  # Once the previous version is trusted, all earlier versions have committed.
        else:
            awaited = max(flush, self.last_batch(version, keys), self.last_reader(version, keys))
        if awaited:
            self.deferred.setdefault(awaited, set()).add(version)
        return awaited > 0

    def _index_below(self, version: int) -> None:
        log = self._log
        for earlier in range(max(self._indexed, log.trusted) + 1, version):
            self._indexed = earlier
            if earlier not in self._committed:
                if log.above[earlier].kind == Kind.BATCH:
                    self._batches.add(earlier, log.keys_at(earlier))
                if earlier in self.reads:
                    self._readers.add(earlier, self.reads[earlier])

    def release(self, version: int) -> None:
        """Move the deferred versions that wait for `version` to `released`: it has just committed or become trusted."""
        if version <= self._indexed:
            self._batches.discard(version)
            self._readers.discard(version)
            self.released.update(self.deferred.pop(version, ()))

    def take_released(self) -> list[int]:
        """Empty `released`, and return its versions in order, so that the leader tries again to commit them.

        `defers` defers those again that must still wait.
        """
        released, self.released = sorted(self.released), set()
        return released

    def last_flush(self, version: int) -> int:
        """The last untrusted entry up to `version` that is a flush, or is ordered like one; 0 if there is none."""
        flushes = (*self._log.flushes, *self._like_flushes)
        return max((flush for flush in flushes if self._log.trusted < flush <= version), default=0)

    def order_like_flush(self, version: int) -> None:
        """Order this version like a flush, because its write involves all keys.

        It then commits after all earlier versions, and before all later ones.
        """
        self._like_flushes = [each for each in (*self._like_flushes, version) if each > self._log.trusted]

    def has_patch(self, version: int) -> bool:
        """Whether `version` changes a collection."""
        return self._log.has_patch(version)

    def last_batch(self, version: int, keys: Collection[str]) -> int:
        """The last uncommitted batch below `version` that writes one of `keys`; 0 if there is none."""
        return self._batches.last_below(version, keys)

    def last_reader(self, version: int, keys: Collection[str]) -> int:
        """The last uncommitted entry below `version` that has read one of `keys`; 0 if there is none."""
        return self._readers.last_below(version, keys)

    def pins(self, key: str, row_version: int) -> bool:
        """Whether an entry that is not trusted yet has read the value with a TTL that `key` got in `row_version`.

        If so, that value must not expire yet.
        """
        return any(reads.get(key) == row_version for reads in self.reads.values())
