"""Key conflicts: whether a command may run now, or must wait for other writes of its keys."""

from collections.abc import Sequence

from retinue.core.leader import Leadership
from retinue.node.ttl import is_pinned
from retinue.node.writes.batch import Batch, State
from retinue.node.writes.queue import WriteQueue


class KeyConflicts:
    """Compares the keys of a command with those of waiting commands, of this pass's batches, and of pending entries."""

    def __init__(self, queue: WriteQueue) -> None:
        self._queue = queue
        self.owners: dict[str, Batch] = {}
        """For each key, the last batch of the current pass that writes it, or else the first that reads it."""

    def add_reads(self, state: State) -> None:
        """Record in a batch what its commands have read from committed state (*commit order*, *pinned TTLs*)."""
        state.batch.reads |= state.reads
        for key in state.reads:
            self.owners.setdefault(key, state.batch)

    def transfers_leadership(self, leadership: Leadership) -> bool:
        """Whether a leadership transfer is in progress, so that no command may run (*same cycle* in `executor.py`).

        The core would hold the command's entry back, so later commands would not see that its keys have a pending
        write.
        """
        return bool(leadership.transfer.transferee)

    def must_wait(self, keys: Sequence[str], reads: bool, state: State, leadership: Leadership) -> bool:
        """Whether a command on these keys must wait for other writes, instead of joining the batch of `state` now.

        `executor.py` has the rules: *no dirty reads* and *held keys*.
        """
        batch, held, log = state.batch, self._queue.held, leadership.log
        if reads and (not leadership.recovered or log.flushes):
            return True
        if not (self.owners or held or batch.exclusive or log.above):
            return False
        for key in keys:
            # A blind write delays no waiting command further if this pass has an entry on its key anyway.
            if (key in held and (reads or key not in self.owners)) or key in batch.exclusive:
                return True
            # A blind write may follow another batch of this pass, but not be put before it.
            is_owned = self.owners.get(key, batch) is not batch
            if is_owned and (reads or (batch.clients and batch is not self._queue.open)):
                return True
            if (
                reads
                and log.above
                and key not in batch.contents
                and self.is_changing(key, state.earliest_ms, leadership)
            ):
                return True
        return False

    def is_changing(self, key: str, earliest_ms: int, leadership: Leadership) -> bool:
        """Whether the committed row of a key is about to change.

        That is so if the key has a pending write, or if its TTL has passed and it stays only while it `is_pinned`.
        """
        if leadership.undecided(key):
            return True
        # A command that read a pinned value would pin it again, so the value might never expire.
        row = self._queue.replica.read_committed(key) if leadership.commit_order.reads else None
        return row is not None and 0 < row.expires_ms <= earliest_ms and is_pinned(self._queue.replica, key, row)
