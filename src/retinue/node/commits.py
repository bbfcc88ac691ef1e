"""Group commit: one transaction at a time, and what follows from it only when it is durable.

Where commits are quick they are made in the event loop, because handing one to a thread takes longer than its sync.
Where the last ones were slow, they are made in a thread, while the loop goes on; so is a copied state, which is large.
A transaction that finds the disk full is tried again until there is space: the core has taken its step already, so
nothing can be dropped or go first.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor

from retinue.core.events import Install, Save
from retinue.errors import DiskFull, NotServing, RetinueError, StorageError
from retinue.storage.memory import AnyStore

log = logging.getLogger("retinue.node.driver")

SLOW_MS = 3.0
"""A thread makes the commits while they take longer than this, by their moving average."""

WEIGHT = 0.1
"""The weight of one commit in that average: a single commit of 30 ms moves the next ones to the thread."""

DISK_RETRY_S = 0.2
STOP_PATIENCE_S = 5.0


class GroupCommit:
    """Brings saves into the store. `on_failure` is called once, when the store cannot go on.

    `disk_full`: the transaction under way waits for space.
    """

    def __init__(self, store: AnyStore, on_failure: Callable[[RetinueError], None]) -> None:
        self.disk_full = False
        self._store = store
        self._on_failure = on_failure
        self._under_way: asyncio.Future[None] | None = None
        self._executor = ThreadPoolExecutor(1, "commit")
        self._average_ms = 0.0
        self._stopped = False

    @property
    def busy(self) -> bool:
        """Whether a transaction is under way; another must not begin."""
        return self._under_way is not None

    @property
    def is_slow(self) -> bool:
        """Whether the last commits took longer than `SLOW_MS`."""
        return self._average_ms > SLOW_MS

    def start(self) -> None:
        """Called in the event loop, before any `commit`."""
        self._loop = asyncio.get_running_loop()

    async def stop(self) -> None:
        """Finish the transaction under way, as far as the disk lets it."""
        self._stopped = True
        if self._under_way is not None:
            await asyncio.wait([self._under_way], timeout=STOP_PATIENCE_S)
        self._executor.shutdown()

    async def finished(self) -> None:
        """Wait for the transaction under way. Raises `NotServing` while the disk is full."""
        if self.disk_full:
            raise NotServing("The disk is full, so the last writes are not durable yet: free some space.")
        if self._under_way is not None:
            await asyncio.shield(self._under_way)

    def commit(self, saves: Sequence[Save], then: Callable[[], None]) -> None:
        """Make these durable in one transaction, then call `then`: at once, or when the thread is done."""
        if not self.is_slow and Install not in map(type, saves):
            self._ended(self._save(saves), saves, then)
            return
        self._under_way = self._loop.create_future()
        work = self._loop.run_in_executor(self._executor, self._save, saves)
        work.add_done_callback(lambda done: self._ended(done.result(), saves, then))

    def _save(self, saves: Sequence[Save]) -> Exception | None:
        """Returns why the store cannot have them, if it cannot."""
        began_s = time.perf_counter()
        try:
            self._store.commit(saves)
        except Exception as error:
            return error
        self._average_ms += ((time.perf_counter() - began_s) * 1000 - self._average_ms) * WEIGHT
        return None

    def _ended(self, error: Exception | None, saves: Sequence[Save], then: Callable[[], None]) -> None:
        if isinstance(error, DiskFull):
            self._wait_for_space(error, saves, then)
            return
        self._settle()
        if error is None:
            self.disk_full = False
            then()
        else:
            self._on_failure(
                error if isinstance(error, RetinueError) else StorageError(f"The store failed: {error!r}.")
            )

    def _wait_for_space(self, error: DiskFull, saves: Sequence[Save], then: Callable[[], None]) -> None:
        if not self.disk_full:
            log.error("%s", error.detail)
        self.disk_full = True
        self._settle()
        self._under_way = self._loop.create_future()
        self._loop.call_later(DISK_RETRY_S, self._try_again, saves, then)

    def _try_again(self, saves: Sequence[Save], then: Callable[[], None]) -> None:
        if self._stopped:
            self._settle()
        else:
            self._ended(self._save(saves), saves, then)

    def _settle(self) -> None:
        ended, self._under_way = self._under_way, None
        if ended is not None:
            ended.set_result(None)
