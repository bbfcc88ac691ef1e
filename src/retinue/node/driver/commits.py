"""Group commit: one transaction at a time, whose effects are performed only once it is durable.

Fast commits run in the event loop, because dispatching one to a thread takes longer than its fsync. If recent commits
were slow, they run in a thread and the loop continues; so does a large one, such as a snapshot. A transaction that hits
a full disk is retried until there is space: the core has already handled its events, so nothing can be dropped or
reordered. One that meets damage is *stalled* until a fresh store has its saves (`rewriting.py`).

While the store has space to reclaim, it reclaims a bounded chunk between two transactions, with a pause after each
chunk.
"""

import asyncio
import logging
import math
import time
from collections import deque
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from functools import partial

from retinue.core.events import DropLog, Install, Save, SaveEntries, SaveSlice
from retinue.errors import DiskFull, NotServing, RetinueError, StorageError, StoreDamaged
from retinue.node.driver.commit_thread import CommitThread, Work
from retinue.node.driver.sync_times import LAST_COMMITS, TimedCommit, median_wait_ms
from retinue.node.links.watcher_program import WorkMeter
from retinue.node.storage.memory import AnyStore
from retinue.node.storage.space import RECLAIM_BYTES
from retinue.plumbing import clock

log = logging.getLogger(__name__)

SLOW_MS = 3.0
"""Commits run in a thread while their moving average is above this."""

WEIGHT = 0.1
"""The weight of the latest commit in the moving average of the commits' durations.

With it, a single commit of 30 ms moves the next ones from the event loop to the commit thread.
"""

REST_AFTER_S, REST_S = 0.003, 0.001
"""How a busy event loop leaves the GIL to a commit that runs in the commit thread.

After each `REST_AFTER_S` of its own CPU time, the loop sleeps for up to `REST_S`.
"""

BLOCKING_S = 0.01
"""How long `run_between` blocks the event loop while its work runs in the commit thread.

Such work holds up commits, and it ends sooner if it has the GIL to itself.
"""

SLOWEST_BYTES_PER_S = 1 << 20
"""The write rate below which a disk counts as hung.

A commit of at least this many bytes runs in the commit thread, so that ticks go on meanwhile.
"""

DISK_RETRY_S = 0.2
RECLAIM_PAUSE_S = 0.025
STOP_TIMEOUT_S = 5.0


class GroupCommit:
    """Commits saves to the store. `on_failure` is called on a fatal storage error, and on damage."""

    def __init__(
        self, store: AnyStore, on_failure: Callable[[RetinueError], None], on_resume: Callable[[], None] = lambda: None
    ) -> None:
        self.disk_full = False
        """Whether the transaction in flight waits for disk space."""
        self.busy = False
        """Whether a transaction is in flight; no other may begin."""
        self.pauses = 0
        """The number of callers that have paused commits. While it is not 0, no transaction may begin."""
        self.is_stalled = False
        """Whether the transaction in flight has found the store damaged, and waits for a fresh store."""
        # a commit that waits for space or a fresh store
        self._waiting: tuple[Sequence[Save], Callable[[], None]] | None = None
        self._in_thread: asyncio.Future[None] | None = None  # `_in_flight`, while the thread has that transaction
        self._on_resume = on_resume
        self._store = store
        self._on_failure = on_failure
        self._in_flight: asyncio.Future[None] | None = None
        self._thread = CommitThread()
        self._average_ms = self._begun_s = 0.0
        self._last_commits: deque[TimedCommit] = deque(maxlen=LAST_COMMITS)
        self._work: Work[object] | None = None  # what the thread does for the store
        self._work_bytes, self._meter = 0.0, WorkMeter()
        self._stopped = False
        self._is_reclaiming = False

    @property
    def is_slow(self) -> bool:
        """Whether recent commits took longer than `SLOW_MS`."""
        return self._average_ms > SLOW_MS

    @property
    def sync_ms(self) -> float | None:
        """How long the last commits have waited for the disk; `None` if too few are recent."""
        return median_wait_ms(self._last_commits.copy(), time.perf_counter())  # The thread may append meanwhile.

    def is_stuck(self, limit_ms: float) -> bool:
        """Whether the transaction in flight waits for space or a fresh store, or has taken longer than this."""
        is_late = self._in_thread is not None and (clock.node_s() - self._begun_s) * 1000 > limit_ms
        return self.disk_full or self.is_stalled or is_late

    def is_at_work(self, longer_than_s: float) -> bool:
        """Whether the commit thread has held up the core for more than `longer_than_s`, and is not hung.

        The thread is not hung if it has used CPU time between two calls of this method. A wait for the disk uses none,
        so it may last as long as its bytes take at `SLOWEST_BYTES_PER_S`.
        """
        if self._work is None or self._work.is_done:
            return False
        uses_cpu = self._meter.shows_work(self._thread.cpu_s)
        taken_s = clock.node_s() - self._begun_s
        is_in_time = taken_s < self._work_bytes / SLOWEST_BYTES_PER_S
        return taken_s > longer_than_s and (is_in_time or uses_cpu)

    def _submit(self, work: Work[object], then: Callable[[], None], size_bytes: float) -> None:
        self._thread.submit(work, then)
        self._work, self._begun_s, self._work_bytes, self._meter = work, clock.node_s(), size_bytes, WorkMeter()
        self._loop.call_later(REST_AFTER_S, self._share_gil, work, time.thread_time())

    def start(self) -> None:
        """Bind to the running event loop. Call this before `commit`."""
        self._loop = asyncio.get_running_loop()

    async def stop(self) -> None:
        """Finish the transaction in flight, if the disk allows."""
        self._stopped = True
        if self._in_flight is not None and not self.is_stalled:
            await asyncio.wait([self._in_flight], timeout=STOP_TIMEOUT_S)
        self._thread.stop()

    async def finished(self) -> None:
        """Wait for the transaction in flight. Raises `NotServing` while the disk is full."""
        if self.disk_full:
            raise NotServing("The disk is full, so the last writes are not durable yet: free some space.")
        if self._in_flight is not None:
            await asyncio.shield(self._in_flight)

    @asynccontextmanager
    async def paused(self) -> AsyncIterator[None]:
        """Enter when no transaction is in the thread, and begin no new one until the block ends."""
        self.pauses += 1
        try:
            while self._in_thread is not None:
                await asyncio.wait([self._in_thread])
            yield
        finally:
            self.pauses -= 1
            self._on_resume()

    async def run_between[T](self, work: Callable[[], T]) -> T:
        """Run `work` in the commit thread, between two transactions.

        If the caller is cancelled, it still waits for `work` to end, because that uses the store.
        """
        async with self.paused():
            working, ended = Work(work), asyncio.Event()
            self._submit(working, ended.set, 0)
            if not working.wait(BLOCKING_S):
                try:
                    await ended.wait()
                except asyncio.CancelledError:
                    await ended.wait()
                    raise
            return working.result()

    def complete_stalled(self) -> None:
        """Resume commits after a fresh store has made all saves durable, also those that met damage or a full disk."""
        if self._waiting is not None:
            (_, then), self._waiting = self._waiting, None
            self.is_stalled = self.disk_full = False
            self._finish()
            then()

    def commit(self, saves: Sequence[Save], then: Callable[[], None]) -> None:
        """Make `saves` durable in one transaction, then call `then`: synchronously, or when the thread is done."""
        size_bytes = 0.0
        for save in saves:
            if type(save) is SaveEntries:
                for entry in save.entries:
                    size_bytes += len(entry.value)
            elif type(save) is SaveSlice:
                size_bytes += save.slice.size_bytes
            elif type(save) is DropLog and save.shrink:
                size_bytes += RECLAIM_BYTES
            elif type(save) is Install:
                size_bytes = math.inf
        if size_bytes >= SLOWEST_BYTES_PER_S or self.is_slow:
            self._commit_in_thread(saves, then, size_bytes)
        elif (error := self._save(saves, size_bytes)) is None and not self.disk_full:
            then()
        else:
            self._on_done(error, saves, then)

    def reclaim(self, then: Callable[[], None]) -> None:
        """Let the store reclaim space until it is done, unless it does already. `then` is called after each chunk."""
        if self._store.can_reclaim and not self._is_reclaiming:
            self._is_reclaiming = True
            self._loop.call_later(RECLAIM_PAUSE_S, self._reclaim_once, then)

    def _reclaim_once(self, then: Callable[[], None]) -> None:
        def reclaimed() -> None:
            self._is_reclaiming = False
            self.reclaim(then)
            then()

        if self._stopped or self.busy or self.pauses:
            self._is_reclaiming = False
        else:
            self._commit_in_thread((), reclaimed, RECLAIM_BYTES)

    def _commit_in_thread(self, saves: Sequence[Save], then: Callable[[], None], size_bytes: float) -> None:
        self._in_flight = self._in_thread = self._loop.create_future()
        self.busy = True
        work = Work(partial(self._save, saves, size_bytes, in_thread=True))
        self._submit(work, lambda: self._on_done(work.result(), saves, then), size_bytes)

    def _share_gil(self, work: Work[object], cpu_at_rest_s: float) -> None:
        """Keep an event loop that never sleeps, as in a long task or a dump, from starving the commit thread.

        Such a loop releases the GIL for microseconds, too short for a thread on another core to wake. And each release
        restarts the interval after which that thread would demand the GIL.
        """
        if time.thread_time() - cpu_at_rest_s >= REST_AFTER_S:
            work.wait(REST_S)
            cpu_at_rest_s = time.thread_time()
        if not work.is_done:
            self._loop.call_later(REST_AFTER_S, self._share_gil, work, cpu_at_rest_s)

    def _save(self, saves: Sequence[Save], size_bytes: float, *, in_thread: bool = False) -> Exception | None:
        """Commit, and return the error if that fails.

        The thread also waits for the GIL, so the time in which the process computes is not blamed on the disk.
        """
        began_cpu_s = time.process_time() if in_thread else 0.0
        began_s = time.perf_counter()
        try:
            self._store.commit(saves)
        except Exception as error:
            return error
        if saves:
            taken_ms = (time.perf_counter() - began_s) * 1000
            cpu_ms = (time.process_time() - began_cpu_s) * 1000 if in_thread else 0.0
            self._average_ms += (taken_ms - self._average_ms) * WEIGHT
            self._last_commits.append((began_s, taken_ms - cpu_ms, size_bytes))
        return None

    def _on_done(self, error: Exception | None, saves: Sequence[Save], then: Callable[[], None]) -> None:
        self._in_thread = None
        self._finish()
        if isinstance(error, DiskFull | StoreDamaged):
            self._in_flight, self.busy, self._waiting = self._loop.create_future(), True, (saves, then)
            self.is_stalled = isinstance(error, StoreDamaged)
        if isinstance(error, DiskFull):
            self._wait_for_space(error)
        elif error is None:
            self.disk_full = False
            then()
        else:
            self._on_failure(
                error if isinstance(error, RetinueError) else StorageError(f"The store failed: {error!r}.")
            )

    def _wait_for_space(self, error: DiskFull) -> None:
        if not self.disk_full:
            log.error("%s", error.detail)
        self.disk_full = True
        self._loop.call_later(DISK_RETRY_S, self._retry)

    def _retry(self) -> None:
        if self._waiting is None or self.is_stalled:
            return
        if self.pauses:
            self._loop.call_later(DISK_RETRY_S, self._retry)
            return
        (saves, then), self._waiting = self._waiting, None
        self._finish()
        if not self._stopped:
            self.commit(saves, then)

    def _finish(self) -> None:
        ended, self._in_flight, self.busy = self._in_flight, None, False
        if ended is not None:
            ended.set_result(None)
