"""Active TTL expiry: the leader deletes expired values. Reads treat them as absent before that (`ttl.py`)."""

from __future__ import annotations

import heapq
from collections.abc import Iterator
from itertools import islice

from retinue.core.events import Outcome, Result
from retinue.node.batch import State
from retinue.node.commands import Lane, Writes
from retinue.node.executor import Executor
from retinue.node.linger import Timer

INTERVAL_S = 0.1
MAX_DELETES_IN_FLIGHT = 1000
KEYS_PER_CYCLE = 20_000
RETRY_MS = 1000
SPARE_ENTRIES = 10_000


class Expiry:
    """Deletes expired values while this node is the leader."""

    def __init__(self, executor: Executor) -> None:
        self.deleted = 0
        """Number of expired keys deleted so far."""
        self._executor = executor
        self._replica = executor.replica
        self._lane = Lane()
        self._due: dict[str, int] = {}
        """The timestamp of the next check, for each key whose value may expire."""
        self._heap: list[tuple[int, str]] = []
        """`_due` ordered by timestamp. An entry that disagrees with `_due` is stale."""
        self._in_flight = 0
        self._epoch = 0
        self._unseen: Iterator[str] = iter(())
        """Keys that the initial scan of this epoch has not reached yet."""
        self._prune_at = SPARE_ENTRIES
        self._handle: Timer | None = None
        executor.on_ttl = self.watch

    def __len__(self) -> int:
        return len(self._due)

    def start(self) -> None:
        """Start the periodic expiry cycle. Call this after the driver has started."""
        self._handle = self._executor.host.call_later(INTERVAL_S, self.start)
        self._run_cycle()

    def stop(self) -> None:
        """Stop the expiry cycle."""
        if self._handle is not None:
            self._handle.cancel()

    def watch(self, key: str, due_ms: int) -> None:
        """Check this key at `due_ms` at the latest: its value may expire then."""
        known = self._due.get(key)
        if known is None or due_ms < known:
            self._due[key] = due_ms
            heapq.heappush(self._heap, (due_ms, key))
            if len(self._heap) > 2 * len(self._due) + SPARE_ENTRIES:
                self._heap = [(due, each) for each, due in self._due.items()]
                heapq.heapify(self._heap)

    # --- the expiry cycle ---

    def _run_cycle(self) -> None:
        replica = self._replica
        if not replica.serving:
            self._due.clear()
            self._heap.clear()
            self._epoch = 0
            return
        if self._epoch != replica.epoch:
            self._epoch = replica.epoch
            self._unseen = iter(list(replica.log.rows))
            for key in replica.log.versions_of:  # written before this node served, and not trusted yet
                self.watch(key, 0)
        for key in islice(self._unseen, KEYS_PER_CYCLE):
            row = replica.log.rows.find(key)
            if row is not None and row.expires_ms:
                self.watch(key, row.expires_ms)
        self._delete_due()
        if len(self._due) > self._prune_at:
            self._prune()

    def _delete_due(self) -> None:
        now = self._executor.host.wall_ms()
        while self._heap and self._heap[0][0] <= now and self._in_flight < MAX_DELETES_IN_FLIGHT:
            due, key = heapq.heappop(self._heap)
            if self._due.get(key) == due:
                del self._due[key]
                self._check(key, now)

    def _check(self, key: str, now: int) -> None:
        leadership = self._replica.leadership
        assert leadership is not None, "only the leader expires keys"
        row = self._replica.read_committed(key)
        if leadership.undecided(key):
            self.watch(key, now + RETRY_MS)
        elif row is not None and row.expires_ms:
            if row.expires_ms <= now:
                self._delete(key)
            else:
                self.watch(key, row.expires_ms)

    def _prune(self) -> None:
        """Drop keys that have since been deleted or overwritten: their timestamp may be years away."""
        replica, leadership = self._replica, self._replica.leadership
        assert leadership is not None, "only the leader expires keys"

        def may_expire(key: str) -> bool:
            row = replica.read_committed(key)
            return (row is not None and row.expires_ms != 0) or leadership.undecided(key)

        self._due = {key: due for key, due in self._due.items() if may_expire(key)}
        self._heap = [(due, key) for key, due in self._due.items()]
        heapq.heapify(self._heap)
        self._prune_at = 2 * len(self._due) + SPARE_ENTRIES

    # --- deleting ---

    def _delete(self, key: str) -> None:
        self._in_flight += 1
        self._executor.submit(self._lane, _DeleteExpired(self, key))

    def on_deleted(self, key: str, *, has_deleted: bool) -> None:
        """Handle a finished delete. If it removed nothing, the key may still hold an expiring value."""
        self._in_flight -= 1
        if has_deleted:
            self.deleted += 1
        else:
            self.watch(key, self._executor.host.wall_ms() + RETRY_MS)


class _DeleteExpired:
    """The command that deletes a key if its value has expired; a newer value stays."""

    reads = True

    def __init__(self, expiry: Expiry, key: str) -> None:
        self.keys = (key,)
        self._expiry = expiry
        self._deletes = False

    def run(self, state: State) -> Writes:
        row = state.stored(self.keys[0])
        self._deletes = row is not None and 0 < row.expires_ms <= state.now_ms
        return [(self.keys[0], None)] if self._deletes else ()

    def finish(self, result: Result) -> None:
        self._expiry.on_deleted(self.keys[0], has_deleted=self._deletes and result.outcome is Outcome.COMMITTED)
