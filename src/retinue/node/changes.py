"""The committed changes after a version, as watches and listings read them from the stored log."""

from retinue.core.entries import Entry
from retinue.core.origin import base_version
from retinue.errors import Compacted, StorageError, StoreDamaged
from retinue.node.driver.driver import Driver

_REMEDY = "list the keys again, then watch from the version of the list."


class StoredChanges:
    """Reads one node's trusted entries, and refuses a version whose later changes the node cannot give.

    A `Compacted` has the version `floor`, after which the node has all changes. A client that has stopped among the
    changes of that version can find the other puts in a listing, but no deletions. So the field `may_hide_deletions`
    says whether there may be any.
    """

    def __init__(self, driver: Driver) -> None:
        self._driver = driver

    def position_in_history(self, prefix: str, since: int) -> int:
        """The version after which to read the changes of `prefix`, for a client that has seen all up to `since`.

        That is `since`. If the history starts later, it is the start of the history, provided that no key with `prefix`
        has changed in between. Raises `Compacted` if one may have, even while the log still has those entries. The
        changes of the horizon itself are served, because a client that resumes from a version asks for them again.
        """
        replica, past = self._driver.replica, self._driver.history.past
        horizon, floor = replica.compaction.horizon, replica.log.floor
        if since >= (start := max(horizon - 1, floor)):
            return since
        if past.ends < start:
            raise self._compacted(since, max(horizon, floor))
        if since < (changed := past.unchanged_after(prefix)):
            raise self._compacted(since, changed, is_recorded=changed > past.begins)
        return start

    def read(self, after: int, upto: int, max_bytes: int) -> list[Entry]:
        """Read about `max_bytes` of the entries above `after`, and at least one. All up to `upto` must be durable."""
        self.refuse_compacted(after)
        try:
            entries = self._driver.store.read_range(after, upto, max_bytes)
            if not entries:
                self._driver.store.report_missing(after + 1)
        except StoreDamaged as error:
            self._driver.fail(error)
            raise Compacted(
                f"This node cannot read the changes after version {after}, because its log is damaged: {_REMEDY}",
                floor=self._driver.replica.log.trusted,
                may_hide_deletions=True,
            ) from None
        except StorageError as error:
            self._driver.fail(error)
            raise
        return entries

    def refuse_compacted(self, after: int) -> None:
        """Raise `Compacted` if the log lacks entries above `after`."""
        if after < (floor := self._driver.replica.log.floor):
            raise self._compacted(after, floor)

    def refuse_flushed(self, after: int) -> None:
        """Raise `Compacted` if a flush above `after` does not list its keys. No client can have stopped among them."""
        if after < (version := self._driver.replica.log.last_unlisted_flush):
            raise Compacted(
                f"Version {version} deleted all keys, too many to report each: {_REMEDY}",
                floor=version,
                may_hide_deletions=False,
            )

    def _compacted(self, after: int, floor: int, *, is_recorded: bool = False) -> Compacted:
        """The error for changes that are gone. With `is_recorded`, `Past` has ruled out hidden deletions in `floor`."""
        is_restored = floor == base_version(self._driver.replica.cluster_id)  # A restore only puts keys.
        return Compacted(
            f"This node no longer has the changes after version {after}, only those after {floor}: {_REMEDY}",
            floor=floor,
            may_hide_deletions=not (is_recorded or is_restored),
        )
