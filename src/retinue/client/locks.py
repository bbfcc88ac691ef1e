"""`Lock` and `AsyncLock`: the API of a lock, and the thread or task that renews it. `lease.py` has the protocol.

Callers that share a lock object take turns at its mutex, so its state is always that of one holder. Callers that share
a client take turns at a queue for each name, so only one of them occupies a watcher and competes at each release.
"""

from __future__ import annotations

import asyncio
import inspect
import math
import os
import threading
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from types import MappingProxyType, TracebackType
from typing import Any, Generic, NoReturn, Protocol, Self, TypeVar
from weakref import WeakValueDictionary

from retinue.client import arguments
from retinue.client.arguments import Duration
from retinue.client.deadlines import deadline_after, now_s
from retinue.client.lease import Lease, LockSteps, log
from retinue.client.router import Router
from retinue.errors import BadRequest, LockError, LockLost, LockTimeout

DEFAULT_TTL_S = 10.0

T = TypeVar("T")
Mutex = TypeVar("Mutex", threading.Lock, asyncio.Lock)


class _Run(Protocol):
    def __call__(self, steps: LockSteps[T], released: threading.Event | None = None) -> T: ...


class _AsyncRun(Protocol):
    def __call__(self, steps: LockSteps[T]) -> Awaitable[T]: ...


_queues: WeakValueDictionary[tuple[object, ...], Any] = WeakValueDictionary()
"""A mutex for each process, event loop, client and name, kept while it is in use."""

_tasks: set[asyncio.Task[None]] = set()
"""The background tasks of all locks: an event loop references its tasks only weakly."""

_entered: ContextVar[Mapping[object, Lease]] = ContextVar("entered locks", default=MappingProxyType({}))
"""The lease of each lock whose `with` block the caller is in."""


class _LockState(Generic[Mutex]):
    """What `Lock` and `AsyncLock` have in common."""

    def __init__(
        self,
        router: Router,
        is_closed: Callable[[], bool],
        new_mutex: Callable[[], Mutex],
        name: str,
        *,
        ttl: Duration,
        timeout: Duration | None,
        on_lost: Callable[[Any], object] | None,
    ) -> None:
        if on_lost is not None and not callable(on_lost):
            raise BadRequest(f"on_lost must be a function that takes the lock, not {type(on_lost).__name__}.")
        self.name = arguments.key_text(name, "The name of a lock")
        self._ttl_s = arguments.ttl_seconds(ttl)
        self._timeout_s = arguments.timeout_seconds(timeout)
        self._on_lost = on_lost
        self._router = router
        self._is_closed = is_closed
        self._new_mutex: Callable[[], Mutex] = new_mutex
        self._mutexes: dict[int, Mutex] = {}
        """By process: a forked one must not wait for a mutex that was held during the fork."""
        self._last_lease: Lease | None = None
        self._acquired_by: object = None

    def __reduce__(self) -> NoReturn:
        raise TypeError(f"Lock {self.name!r} cannot be pickled: pass the client and the name, or the fencing token.")

    @property
    def _lease(self) -> Lease | None:
        """The caller's lease. A `with` block keeps its own, even if the lock is released and taken again meanwhile."""
        return _entered.get().get(self, self._last_lease)

    def _hold(self, lease: Lease, caller: object) -> None:
        self._last_lease, self._acquired_by = lease, (os.getpid(), caller)
        if self in _entered.get():
            self._enter()

    def _enter(self) -> Self:
        assert self._last_lease is not None
        _entered.set({**_entered.get(), self: self._last_lease})
        return self

    @contextmanager
    def _leaving(self, error: BaseException | None) -> Iterator[None]:
        """End a `with` block. An error of the release does not replace the block's own, such as a cancellation."""
        try:
            with suppress(*() if error is None else (LockError,)):
                yield
        finally:
            _entered.set({lock: lease for lock, lease in _entered.get().items() if lock is not self})

    @property
    def fencing_token(self) -> int:
        """A number above that of every earlier holder. Send it with each write to the resource that the lock guards."""
        if self._lease is None:
            raise LockError(f"Lock {self.name!r} has no fencing token yet: acquire it first.")
        return self._lease.fencing_token

    @property
    def lost(self) -> bool:
        """Whether the lock was lost since it was last acquired. It sends no request, and is right after a pause too."""
        return self._lease is not None and bool(self._lease.loss())

    def check(self) -> None:
        """Raise `LockLost` if the lock is lost, and `LockError` if it is not acquired."""
        self._raise_if_lost(self._acquired_lease())

    def _acquired_lease(self) -> Lease:
        if self._lease is None or self._lease.is_released:
            if self in _entered.get():
                self._raise_if_lost(_entered.get()[self])
            raise LockError(f"Lock {self.name!r} is not held: acquire it first.")
        return self._lease

    def _take_lease(self) -> Lease:
        """The lease to release. Of concurrent callers, only one gets it."""
        lease = self._acquired_lease()
        if not lease.try_end():
            raise LockError(f"Lock {self.name!r} is being released already.")
        return lease

    def _raise_if_lost(self, lease: Lease) -> None:
        if reason := lease.loss():
            raise LockLost(
                f"Lock {self.name!r} was lost, because {reason}. Another holder may have worked at the same time.",
                key=self.name,
            )

    @property
    def _mutex(self) -> Mutex:
        return self._mutexes.setdefault(os.getpid(), self._new_mutex())

    def _queue(self, deadline_s: float, loop: object = None) -> Mutex:
        """The mutex to hold while competing for the lock. A caller that does not wait has its own."""
        if deadline_s <= now_s():
            return self._new_mutex()
        queue: Mutex = _queues.setdefault((os.getpid(), loop, self._router, self.name), self._new_mutex())
        return queue

    def _deadline_s(self, blocking: bool, timeout: Duration | None, caller: object) -> float:
        """Validate a call of `acquire`, and return its deadline."""
        if not arguments.flag(blocking, "blocking"):
            if timeout is not None:
                raise BadRequest("A timeout has no meaning with blocking=False: omit one of them.")
            return now_s()
        deadline_s = deadline_after(self._timeout_s if timeout is None else arguments.timeout_seconds(timeout))
        if deadline_s == math.inf and self._acquired_by == (os.getpid(), caller):
            raise LockError(f"Lock {self.name!r} is not reentrant: release it before you acquire it again.")
        return deadline_s

    def _new_lease(self) -> Lease:
        return Lease(self._router, self.name, self._ttl_s, self._is_closed)

    def _timed_out(self) -> LockTimeout:
        return LockTimeout(
            f"Lock {self.name!r} was still taken after {self._timeout_s:g} s: retry, or raise the timeout.",
            key=self.name,
        )

    def _report_loss(self, lease: Lease) -> object:
        log.warning("Lock %r was lost, because %s.", self.name, lease.loss())
        return None if self._on_lost is None else self._on_lost(self)

    def _vacate(self, lease: Lease) -> None:
        """Let the next caller of this object in."""
        if not lease.is_inherited:
            self._acquired_by = None
            self._mutex.release()


class Lock(_LockState[threading.Lock]):
    """A distributed lock, as `Client.lock` returns it. Threads may share it; it is not reentrant."""

    def __init__(self, router: Router, run: _Run, is_closed: Callable[[], bool], name: str, **options: Any) -> None:
        super().__init__(router, is_closed, threading.Lock, name, **options)
        if inspect.iscoroutinefunction(self._on_lost):
            raise BadRequest("on_lost cannot be a coroutine function here: pass a plain one, or use AsyncClient.")
        self._run = run
        self._released = threading.Event()

    def acquire(self, blocking: bool = True, timeout: Duration | None = None) -> bool:
        """Take the lock, and return whether that succeeded.

        It waits for other holders up to `timeout` (by default that of `Client.lock`), or not at all unless `blocking`.
        If the cluster is unavailable, it raises the error of a write after the client's `timeout_s`.
        """
        deadline_s = self._deadline_s(blocking, timeout, threading.current_thread())
        if not _take(self._mutex, deadline_s):
            return False
        lease, is_held = self._new_lease(), False
        try:
            if self._compete(lease, deadline_s):
                self._released = threading.Event()
                self._hold(lease, threading.current_thread())
                name = f"retinue lock {self.name}"
                threading.Thread(target=self._keep, args=(lease, self._released), name=name, daemon=True).start()
                is_held = True
        finally:
            if not is_held:
                lease.try_end()
                self._vacate(lease)
                self._run(lease.abandon())
        return is_held

    def _compete(self, lease: Lease, deadline_s: float) -> bool:
        queue = self._queue(deadline_s)
        if not _take(queue, deadline_s):
            return False
        try:
            return self._run(lease.acquire(deadline_s))
        finally:
            queue.release()

    def _keep(self, lease: Lease, released: threading.Event) -> None:
        if self._run(lease.keep(), released):
            try:
                self._report_loss(lease)
            except Exception:
                log.exception("on_lost of lock %r failed", self.name)

    def release(self) -> None:
        """Give the lock up. Raises `LockLost` if it was lost. If no node can be reached, the lock expires instead."""
        lease = self._take_lease()
        try:
            if not lease.is_inherited:
                self._released.set()
            self._run(lease.release())
        finally:
            self._vacate(lease)
        self._raise_if_lost(lease)

    def __enter__(self) -> Self:
        if not self.acquire():
            raise self._timed_out()
        return self._enter()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        with self._leaving(error):
            self.release()


class AsyncLock(_LockState[asyncio.Lock]):
    """A distributed lock, as `AsyncClient.lock` returns it. The tasks of one event loop may share it."""

    def __init__(
        self, router: Router, run: _AsyncRun, is_closed: Callable[[], bool], name: str, **options: Any
    ) -> None:
        super().__init__(router, is_closed, asyncio.Lock, name, **options)
        self._run = run
        self._renewing: asyncio.Task[None] | None = None

    async def acquire(self, blocking: bool = True, timeout: Duration | None = None) -> bool:  # noqa: ASYNC109 - as in Lock
        """Take the lock, and return whether that succeeded. See `Lock.acquire`. Cancelling it leaves the lock free."""
        deadline_s = self._deadline_s(blocking, timeout, asyncio.current_task())
        if not await _take_async(self._mutex, deadline_s):
            return False
        lease, is_held = self._new_lease(), False
        try:
            if await self._compete(lease, deadline_s):
                self._hold(lease, asyncio.current_task())
                self._renewing = _in_background(self._keep(lease))
                is_held = True
        finally:
            if not is_held:
                self._vacate(lease)
                if lease.may_have_written:
                    await self._complete(lease.abandon())
        return is_held

    async def _compete(self, lease: Lease, deadline_s: float) -> bool:
        queue = self._queue(deadline_s, asyncio.get_running_loop())
        if not await _take_async(queue, deadline_s):
            return False
        try:
            return await self._run(lease.acquire(deadline_s))
        finally:
            queue.release()

    async def _keep(self, lease: Lease) -> None:
        if await self._run(lease.keep()):
            self._renewing = None  # A release must not cancel the callback.
            try:
                if inspect.isawaitable(called := self._report_loss(lease)):
                    await called
            except Exception:
                log.exception("on_lost of lock %r failed", self.name)

    async def _complete(self, steps: LockSteps[None]) -> None:
        """Run steps to their end, even if the caller is cancelled."""
        await asyncio.shield(_in_background(self._run(steps)))

    async def release(self) -> None:
        """Give the lock up. See `Lock.release`. It completes in the background if it is cancelled."""
        lease = self._take_lease()
        try:
            if self._renewing is not None and not lease.is_inherited:
                self._renewing.cancel()
            await self._complete(lease.release())
        finally:
            self._vacate(lease)
        self._raise_if_lost(lease)

    async def __aenter__(self) -> Self:
        if not await self.acquire():
            raise self._timed_out()
        return self._enter()

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        with self._leaving(error):
            await self.release()


def _take(mutex: threading.Lock, deadline_s: float) -> bool:
    left_s = max(0.0, deadline_s - now_s())
    return mutex.acquire(timeout=left_s if left_s < threading.TIMEOUT_MAX else -1)


async def _take_async(mutex: asyncio.Lock, deadline_s: float) -> bool:
    with suppress(TimeoutError):
        async with asyncio.timeout(None if deadline_s == math.inf else deadline_s - now_s()):
            return await mutex.acquire()
    return False


def _in_background(work: Awaitable[None]) -> asyncio.Task[None]:
    task = asyncio.ensure_future(work)
    _tasks.add(task)
    task.add_done_callback(_tasks.discard)
    return task
