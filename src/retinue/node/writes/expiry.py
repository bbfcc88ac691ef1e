"""Active TTL expiry: the leader deletes expired values. Reads treat them as absent before that (`node/ttl.py`).

The leader's table keeps an index of its TTLs up to date (`core/keyspace/ttl_index.py`); a task fills it after a
take-over. Each tick takes the keys that are due out of it, and deletes them with ordinary commands of the executor,
many keys in each.

A backlog is paced by commits: each result makes room for the next command. The number of keys in flight, the *window*,
grows with the TTLs that clients write during one such round trip, so they cannot write faster than expiry deletes.
"""

from collections.abc import Callable, Generator, Sequence

from retinue.core.entries import ROW_BYTES
from retinue.core.events import Outcome, Result
from retinue.core.keyspace.names import is_internal
from retinue.core.keyspace.table import Table
from retinue.core.keyspace.ttl_index import TtlIndex
from retinue.node.limits import JSON_BYTES_PER_BYTE, StepLimits
from retinue.node.writes.batch import State
from retinue.node.writes.commands import Lane, Writes
from retinue.node.writes.queue import WriteQueue

COMMAND_KEYS = 1000
"""Keys in one delete command, and in one slice of the task that fills the index."""

MIN_WINDOW, MAX_WINDOW = 2 * COMMAND_KEYS, 128 * COMMAND_KEYS
RETRY_MS = 1000
"""The pause after a delete that was refused or timed out."""


class Expiry:
    """Deletes expired values while this node is the leader."""

    def __init__(self, queue: WriteQueue, limits: StepLimits) -> None:
        self.deleted = 0
        """Number of expired keys deleted so far."""
        self._queue, self._host, self._replica, self._limits = queue, queue.host, queue.replica, limits
        self._table: Table | None = None
        """The table whose index of TTLs is in use; `None` unless this node serves as the leader."""
        self._window = MIN_WINDOW
        self._in_flight = 0
        self._has_backlog = False
        self._retry_ms = 0.0
        self._stopped = False

    def stop(self) -> None:
        """Start no more deletes."""
        self._stopped = True

    def tick(self) -> None:
        """Rebuild the index if a flush has replaced the table, and delete the keys that are due."""
        if self._table is not None and self._table is not self._replica.log.rows:
            self.reset()
        if self._table is not None and self._table.ttl_count:
            self._delete_due()

    # --- the index ---

    @property
    def _index(self) -> TtlIndex | None:
        return None if self._table is None else self._table.ttl_index

    def reset(self) -> None:
        """Drop the index of the last leadership or table. A node that serves builds a new one."""
        if self._table is not None and self._table.ttl_index is not None:
            self._host.run_task(self._table.ttl_index.release())
            self._table.ttl_index = None
        table = self._table = self._replica.log.rows if self._replica.serving else None
        if table is not None:
            table.ttl_index = TtlIndex()
            if table.may_expire:
                self._host.run_task(_fill(table, table.ttl_index))

    # --- deleting ---

    def _delete_due(self) -> None:
        index, host = self._index, self._host
        if index is None or self._stopped or host.now_ms < self._retry_ms:
            return
        if self._in_flight and self._window < 2 * MIN_WINDOW:
            return  # With no entry in flight, the executor need not check each key for pending writes: half the cost.
        earliest_ms = host.earliest_ms()
        self._has_backlog = True
        while self._has_backlog and self._in_flight < self._window:
            keys = index.take(earliest_ms, COMMAND_KEYS)
            self._has_backlog = len(keys) == COMMAND_KEYS
            self._in_flight += len(keys)
            key_bytes = JSON_BYTES_PER_BYTE * max(map(len, keys), default=0) + ROW_BYTES
            per_entry = max(self._limits.entry_bytes // key_bytes, 1)
            for start in range(0, len(keys), per_entry):
                command = _DeleteExpired(keys[start : start + per_entry], index, self._on_result)
                self._queue.submit(Lane(), command, is_limited=False)

    def _on_result(self, command: _DeleteExpired, result: Result) -> None:
        """Put the keys that still need a delete back into the index, and continue with a backlog."""
        self._in_flight -= len(command.keys)
        is_committed = result.outcome is Outcome.COMMITTED
        if is_committed:
            self.deleted += command.deleted
        index, table = command.index, self._replica.log.rows
        if index is not self._index:
            return
        self._window = min(MIN_WINDOW + 2 * (index.added - command.added_before), MAX_WINDOW)
        if not is_committed:
            self._retry_ms = self._host.now_ms + RETRY_MS
        # The table indexes a newer value by itself. But the same one is kept if the time has gone back.
        _add(table, index, command.unexpired if is_committed else command.keys, command.ran_ms if is_committed else 0)
        if self._has_backlog:
            self._delete_due()


def _add(table: Table, index: TtlIndex, keys: Sequence[str], after_ms: int = 0) -> None:
    """Index the given keys whose values expire after `after_ms`."""
    for key in keys:
        row = table.find(key)
        if row is not None and row.expires_ms > after_ms and not is_internal(key):
            index.add(key, row.expires_ms)


def _fill(table: Table, index: TtlIndex) -> Generator[None]:
    """A task that adds the values which were in the table before `index` was created to that index of TTLs.

    It ends early if the table drops the index.
    """
    for keys in table.key_pages():
        for start in range(0, len(keys), COMMAND_KEYS):
            if table.ttl_index is not index:
                return
            _add(table, index, keys[start : start + COMMAND_KEYS])
            yield


class _DeleteExpired:
    """The command that deletes those of its keys whose values have expired; a newer value stays."""

    reads = True
    needs_confirmation = False

    def __init__(self, keys: list[str], index: TtlIndex, on_result: Callable[[_DeleteExpired, Result], None]) -> None:
        self.keys = keys
        self.index = index
        self.added_before = index.added
        self.deleted = self.ran_ms = 0
        self.unexpired: list[str] = []
        self._on_result = on_result

    def run(self, state: State) -> Writes:
        earliest_ms = self.ran_ms = state.earliest_ms
        deletes: list[tuple[str, None]] = []
        self.unexpired = []
        for key in self.keys:
            row = state.stored(key)
            if row is not None and row.expires_ms > earliest_ms:
                self.unexpired.append(key)
            elif row is not None and row.expires_ms:
                deletes.append((key, None))
        self.deleted = len(deletes)
        return deletes

    def finish(self, result: Result) -> None:
        self._on_result(self, result)
