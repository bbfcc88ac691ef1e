"""Commit order: the exceptions to out-of-order commit.

A version commits as soon as it has its quorum, and readers see it from then on. If it overtakes an earlier write of one
key, that write counts as having happened just before it. That explanation fails when the earlier entry involves a
second key: with `MSET x 1 y 1` pending and a later `SET x 2` committed, a reader would see the new `x` and the old `y`,
although the `MSET` comes first in the log.

So a version does not commit before an earlier one that

* is a batch and writes one of its keys, or
* has read one of its keys.

A flush involves all keys: it waits for every earlier version, and every later one waits for it. So a flush is trusted
as soon as it commits. So is a patch of a collection, which also waits for every earlier version: committed state never
has a patch that is not applied.

It is still replicated immediately. Links deliver in order, so this matters only with simulated delays or after a
message is lost.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

from retinue.core.entries import Kind
from retinue.core.log import Log


class CommitOrder:
    """Dependencies among the entries above the trusted prefix, for one leadership."""

    def __init__(self, log: Log, committed: Collection[int]) -> None:
        self._log = log
        self._committed = committed
        self.reads: dict[int, Mapping[str, int]] = {}
        """`Write.reads` by version, until that version is trusted."""
        self._deletes: list[int] = []
        """Versions with `Write.is_flush`: all that are untrusted, and some others."""
        self.deferred: set[int] = set()
        """Versions that have their quorum and wait for an earlier one."""

    def defers(self, version: int) -> bool:
        """Whether a version that has its quorum must wait. If so, it is added to `deferred`."""
        if version == self._log.trusted + 1:
            return False
        keys = self._log.keys_at(version)
        is_in_order = self.follows_flush(version) or self.has_patch(version)
        if not (is_in_order or self.follows_batch(version, keys) or self.follows_reader(version, keys)):
            return False
        self.deferred.add(version)
        return True

    def take_deferred(self) -> list[int]:
        """Return the deferred versions in order, and forget them: `defers` adds those again that must still wait."""
        deferred, self.deferred = sorted(self.deferred), set()
        return deferred

    def follows_flush(self, version: int) -> bool:
        """Whether `version` or an untrusted one below it is a flush."""
        return any(self._log.trusted < flush <= version for flush in (*self._log.flushes, *self._deletes))

    def note_deletes(self, version: int) -> None:
        """Let a batch with the deletes of a flush count as a flush."""
        self._deletes = [each for each in (*self._deletes, version) if each > self._log.trusted]

    def has_patch(self, version: int) -> bool:
        """Whether `version` changes a collection."""
        return self._log.has_patch(version)

    def follows_batch(self, version: int, keys: Collection[str]) -> bool:
        """Whether an uncommitted batch below `version` writes one of `keys`."""
        log = self._log
        return any(
            earlier < version and earlier not in self._committed and log.above[earlier].kind == Kind.BATCH
            for key in keys
            for earlier in log.versions_of[key]
        )

    def follows_reader(self, version: int, keys: Collection[str]) -> bool:
        """Whether an uncommitted entry below `version` has read one of `keys`."""
        return any(
            earlier < version and earlier not in self._committed and not reads.keys().isdisjoint(keys)
            for earlier, reads in self.reads.items()
        )

    def pins(self, key: str, row_version: int) -> bool:
        """Whether an entry that is not trusted yet relies on this expiring value of `key`."""
        return any(reads.get(key) == row_version for reads in self.reads.values())
