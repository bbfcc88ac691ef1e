"""`Lock` and `AsyncLock`: the API of a lock, and the thread or task that renews it.

`lease.py` has the protocol, `claims.py` the order among the callers of one process, and `blocks.py` their `with`
blocks. The renewal keeps the lock object alive, so a lock stays held although the program has no variable for it.
"""

import _thread
import asyncio
import inspect
import math
import os
import threading
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from functools import partial
from types import MappingProxyType, TracebackType
from typing import Any, NoReturn, Protocol, Self

from retinue.client import arguments
from retinue.client.arguments import Duration
from retinue.client.blocks import Block, tracked_exit
from retinue.client.claims import Claim, ClaimQueue
from retinue.client.deadlines import deadline_after
from retinue.client.interruptions import suppress_own
from retinue.client.lease import LockFlow, LockLease, log
from retinue.client.router import Router
from retinue.client.wakeup import Wakeup
from retinue.errors import BadRequest, LockError, LockLost, LockTimeout
from retinue.plumbing.clock import now_s

DEFAULT_TTL_S = 10.0


class _Run(Protocol):
    def __call__[T](self, flow: LockFlow[T], wakeup: Wakeup) -> T: ...


class _AsyncRun(Protocol):
    def __call__[T](self, flow: LockFlow[T], wakeup: Wakeup) -> Awaitable[T]: ...


_tasks: dict[asyncio.Task[None], Router | None] = {}
"""The background tasks of locks, kept here because an event loop references them only weakly.

A task that releases a lock maps to the router of its client.
"""

_entered: ContextVar[Mapping[Block, Claim]] = ContextVar("entered locks", default=MappingProxyType({}))
"""The `with` blocks that the caller has entered or was started in, each with its claim. Some may have ended."""


class _LockState:
    """The state and the logic that `Lock` and `AsyncLock` share."""

    def __init__(
        self,
        router: Router,
        is_closed: Callable[[], bool],
        name: str,
        *,
        ttl: Duration,
        timeout: Duration | None,
        on_lost: Callable[[Any], object] | None,
    ) -> None:
        if on_lost is not None and not callable(on_lost):
            raise BadRequest(f"on_lost must be a function that takes the lock, not {type(on_lost).__name__}.")
        self.name = arguments.key_text(name, "The name of a lock")
        """The key of the lock."""
        self._ttl_s = arguments.ttl_seconds(ttl)
        self._timeout_s = arguments.timeout_seconds(timeout)
        self._on_lost = on_lost
        self._router = router
        self._is_closed = is_closed
        self._queues: dict[int, ClaimQueue] = {}
        """The queue of this object's claims, by process id: a forked process must not wait for those of its parent."""
        self._last_claim: Claim | None = None

    def __reduce__(self) -> NoReturn:
        raise TypeError(f"Lock {self.name!r} cannot be pickled: pass the client and the name, or the fencing token.")

    def _caller(self) -> object:
        """The running thread or task."""
        return threading.current_thread()

    def _block(self) -> Block | None:
        """The `with` block of this lock that the running thread or task is in, if any.

        A task that was started inside a block counts as inside it even after the block has ended, because that task
        must not see a later holder's lease.
        """
        blocks, caller = _entered.get(), self._caller()
        own = (block for block in blocks if block.manager() is self)
        return next((block for block in own if block.is_open or block.caller() is not caller), None)

    @property
    def _claim(self) -> Claim | None:
        """The acquisition of this lock that the running thread or task refers to; outside a block, the latest.

        A `with` block keeps its own claim, even if the lock is released and taken again meanwhile.
        """
        block = self._block()
        return self._last_claim if block is None else _entered.get()[block]

    @property
    def fencing_token(self) -> int:
        """A number above that of every earlier holder. Send it with each write to the resource that the lock guards."""
        if (claim := self._claim) is None:
            raise LockError(f"Lock {self.name!r} has no fencing token yet: acquire it first.")
        return claim.lease.fencing_token

    @property
    def lost(self) -> bool:
        """Whether the lock was lost since it was last acquired. It sends no request, and is right after a pause too."""
        return (claim := self._claim) is not None and bool(claim.lease.loss())

    def check(self) -> None:
        """Raise `LockLost` if the lock is lost, and `LockError` if it is not acquired."""
        self._raise_if_lost(self._acquired_claim().lease)

    def _acquired_claim(self) -> Claim:
        claim = self._claim
        if claim is None or claim.lease.is_released:
            if claim is not None and self._block() is not None:
                self._raise_if_lost(claim.lease)
            raise LockError(f"Lock {self.name!r} is not held: acquire it first.")
        return claim

    def _end(self, claim: Claim, call: object) -> None:
        """Begin to release the lock, by ending the lease of `claim`.

        If several calls release it concurrently, all but one raise `LockError`.
        """
        if not claim.lease.try_end(call):
            raise LockError(f"Lock {self.name!r} is being released already.")
        claim.wakeup.set()

    def _raise_if_lost(self, lease: LockLease) -> None:
        if reason := lease.loss():
            raise LockLost(
                f"Lock {self.name!r} was lost, because {reason}. Another holder may have worked at the same time.",
                key=self.name,
            )

    @property
    def _queue(self) -> ClaimQueue:
        return self._queues.setdefault(os.getpid(), ClaimQueue(Claim.is_active))

    def _deadline_s(self, blocking: bool, timeout: Duration | None) -> float:
        """Validate a call of `acquire`, and return its deadline."""
        if not arguments.flag(blocking, "blocking"):
            if timeout is not None:
                raise BadRequest("A timeout has no meaning with blocking=False: omit one of them.")
            return now_s()
        deadline_s = deadline_after(self._timeout_s if timeout is None else arguments.timeout_seconds(timeout))
        if deadline_s == math.inf and self._would_wait_for_itself(self._caller()):
            raise LockError(
                f"Lock {self.name!r} is not reentrant: release it before you acquire it again, or give a timeout if "
                "another thread or task releases it."
            )
        return deadline_s

    def _would_wait_for_itself(self, caller: object) -> bool:
        """Whether the caller has claimed this object, or holds the name in a `with` block of the same client."""
        for block, claim in _entered.get().items():
            lock: Any = block.manager()
            is_same = lock is not None and (lock._router, lock.name) == (self._router, self.name)
            if is_same and block.encloses(caller) and claim.is_active() and not claim.lease.loss():
                return True
        return self._queue.has_claim_of(caller)

    def _new_claim(self, block: Block | None) -> Claim:
        """Create the claim for a new acquisition of this lock, which belongs to the `with` block `block`.

        If the caller releases the lock inside a block and acquires it again, the new claim belongs to that block too.
        """
        caller = self._caller()
        if block is None and (current := self._block()) is not None and current.encloses(caller):
            block = current
        return Claim(self, LockLease(self._router, self.name, self._ttl_s, self._is_closed), caller, block)

    def _acquiring(self, claim: Claim, deadline_s: float, loop: object = None) -> LockFlow[bool]:
        if not (yield from claim.acquire(self._queue, (os.getpid(), loop, self._router, self.name), deadline_s)):
            return False
        caller, self._last_claim = self._caller(), claim
        entered = {
            other: its_claim
            for other, its_claim in _entered.get().items()
            if other.manager() not in (self, None) and (other.is_open or other.caller() is not caller)
        }
        _entered.set(entered if claim.block is None else entered | {claim.block: claim})
        return True

    @contextmanager
    def _leaving(self, error: BaseException | None) -> Iterator[None]:
        """A context for the release at the end of a `with` block. It closes the block afterwards.

        If the block has raised `error`, such as a cancellation, a `LockError` of the release does not replace it.
        """
        # Another thread or task may have entered the block.
        block = self._block() or (None if self._last_claim is None else self._last_claim.block)
        try:
            with suppress_own(*() if error is None else (LockError,)):
                yield
        finally:
            if block is not None:
                block.close()
                # A thread or task that starts from now on was not started in the block.
                _entered.set({other: claim for other, claim in _entered.get().items() if other is not block})

    def _timed_out(self) -> LockTimeout:
        return LockTimeout(
            f"Lock {self.name!r} was still taken after {self._timeout_s:g} s: retry, or raise the timeout.",
            key=self.name,
        )


class Lock(_LockState):
    """A distributed lock, as `Client.lock` returns it. Threads may share it; it is not reentrant.

    Entering `with lock:` waits for the lock, and raises `LockTimeout` after the `timeout` of `Client.lock`. Leaving the
    block releases the lock. That raises `LockLost` if the lock was lost, unless the block raised its own error.
    """

    def __init__(self, router: Router, run: _Run, is_closed: Callable[[], bool], name: str, **options: Any) -> None:
        super().__init__(router, is_closed, name, **options)
        if inspect.iscoroutinefunction(self._on_lost):
            raise BadRequest("on_lost cannot be a coroutine function here: pass a plain one, or use AsyncClient.")
        self._run = run

    def acquire(self, blocking: bool = True, timeout: Duration | None = None) -> bool:
        """Take the lock, and return whether that succeeded.

        It waits for other holders up to `timeout` (by default that of `Client.lock`), or not at all unless `blocking`.
        If the cluster is unavailable, it raises the error of a write after the client's `timeout_s`.
        """
        return self._acquire(self._deadline_s(blocking, timeout), self._new_claim(None))

    def _acquire(self, deadline_s: float, claim: Claim) -> bool:
        try:
            return self._compete(claim, deadline_s)
        except BaseException:
            self._abandon(claim)  # The exception may have skipped or interrupted the `_abandon` in `_compete`.
            raise

    def _compete(self, claim: Claim, deadline_s: float) -> bool:
        is_held = False
        try:
            if self._run(self._acquiring(claim, deadline_s), claim.wakeup):
                caller = self._caller()
                if caller is not threading.main_thread() and not (claim.block and claim.block.encloses(caller)):
                    claim.owner = None  # A pool may give this thread to another job, which has to wait.
                _start_thread(partial(_keep, self._run, claim, self), self.name)
                is_held = True
        finally:
            if not is_held:
                self._abandon(claim)
        return is_held

    def _abandon(self, claim: Claim) -> None:
        claim.lease.try_end()
        claim.leave()
        self._run(claim.lease.abandon(), claim.wakeup)

    def release(self) -> None:
        """Give the lock up. Raises `LockLost` if it was lost. If no node can be reached, the lock expires instead."""
        claim, call = self._acquired_claim(), object()
        try:
            self._end(claim, call)
            self._run(claim.lease.release(), claim.wakeup)
            claim.leave()
        except BaseException:
            if claim.lease.try_end(call):
                self._abandon(claim)
            raise
        self._raise_if_lost(claim.lease)

    def __enter__(self) -> Self:
        claim = self._new_claim(Block(self, self._caller()))
        if not self._acquire(self._deadline_s(True, None), claim):
            raise self._timed_out()
        return self

    @tracked_exit
    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        with self._leaving(error):
            self.release()


class AsyncLock(_LockState):
    """A distributed lock, as `AsyncClient.lock` returns it. Tasks of any event loops may share it.

    It works like `Lock`, with `async with` and `await`. If `asyncio.run` ends while the lock is held, a thread takes
    over the renewals. In a task that starts inside an `async with` block, `lost` and `fencing_token` never refer to a
    later acquisition.
    """

    def __init__(
        self, router: Router, run: _AsyncRun, is_closed: Callable[[], bool], name: str, **options: Any
    ) -> None:
        super().__init__(router, is_closed, name, **options)
        self._run = run

    def _caller(self) -> object:
        with suppress_own(RuntimeError):  # No loop is running.
            return asyncio.current_task() or super()._caller()
        return super()._caller()

    async def acquire(self, blocking: bool = True, timeout: Duration | None = None) -> bool:  # noqa: ASYNC109 - as in Lock
        """Take the lock, and return whether that succeeded. See `Lock.acquire`. Cancelling it leaves the lock free."""
        return await self._acquire(self._deadline_s(blocking, timeout), self._new_claim(None))

    async def _acquire(self, deadline_s: float, claim: Claim) -> bool:
        try:
            return await self._compete(claim, deadline_s)
        except BaseException:
            self._abandon(claim)  # The exception may have skipped or interrupted the `_abandon` in `_compete`.
            raise

    async def _compete(self, claim: Claim, deadline_s: float) -> bool:
        is_held = False
        try:
            if await self._run(self._acquiring(claim, deadline_s, asyncio.get_running_loop()), claim.wakeup):
                keep = partial(_keep_async, self._run, claim, self)
                _in_background(keep()).add_done_callback(partial(_keep_elsewhere, keep, claim, self.name))
                is_held = True
        finally:
            if not is_held:
                self._abandon(claim)
                if claim.cleanup is not None:
                    await asyncio.shield(claim.cleanup)
        return is_held

    def _abandon(self, claim: Claim) -> None:
        claim.lease.try_end()
        if claim.cleanup is None:
            claim.leave()
            if claim.lease.may_have_written:
                self._start_cleanup(claim, claim.lease.abandon())

    def _start_cleanup(self, claim: Claim, flow: LockFlow[None]) -> asyncio.Task[None]:
        cleaning = self._clean_up(claim, flow)
        cleaning.send(None)  # A task that is cancelled before it first runs would never enter the `try`.
        claim.cleanup = _in_background(cleaning, self._router)
        return claim.cleanup

    async def _clean_up(self, claim: Claim, flow: LockFlow[None]) -> None:
        try:
            await asyncio.sleep(0)
            await self._run(flow, claim.wakeup)
        except GeneratorExit:
            raise
        except BaseException:
            await self._run(claim.lease.abandon(), claim.wakeup)  # `asyncio.run` cancels all tasks, then awaits them.
            raise
        finally:
            claim.leave()

    async def release(self) -> None:
        """Give the lock up. See `Lock.release`. It completes in the background if it is cancelled."""
        claim, call = self._acquired_claim(), object()
        try:
            self._end(claim, call)
            await asyncio.shield(self._start_cleanup(claim, claim.lease.release()))
        except BaseException:
            if claim.lease.try_end(call):
                self._abandon(claim)
            raise
        self._raise_if_lost(claim.lease)

    async def __aenter__(self) -> Self:
        claim = self._new_claim(Block(self, self._caller()))
        if not await self._acquire(self._deadline_s(True, None), claim):
            raise self._timed_out()
        return self

    @tracked_exit
    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        with self._leaving(error):
            await self.release()


async def finish_releases(router: Router) -> None:
    """Wait for the releases that the client of this router has in the background of the running loop."""
    loop = asyncio.get_running_loop()
    if releases := [task for task, owner in _tasks.copy().items() if owner is router and task.get_loop() is loop]:
        await asyncio.wait(releases)


def _renewing(claim: Claim, lock: _LockState) -> LockFlow[Callable[[], object] | None]:
    """Renew a lease until its release, or the end of its `with` block. After a loss, returns the call of `on_lost`."""
    if (yield from claim.lease.keep(claim.is_wanted)):
        log.warning("Lock %r was lost, because %s.", lock.name, claim.lease.loss())
        return None if lock._on_lost is None else partial(lock._on_lost, lock)
    if claim.lease.try_end():
        yield from claim.lease.release()
        claim.leave()
    return None


def _keep(run: _Run, claim: Claim, lock: _LockState) -> None:
    if (on_lost := run(_renewing(claim, lock), claim.wakeup)) is not None:
        try:
            on_lost()
        except Exception:
            log.exception("on_lost of lock %r failed", lock.name)


async def _keep_async(run: _AsyncRun, claim: Claim, lock: _LockState) -> None:
    if (on_lost := await run(_renewing(claim, lock), claim.wakeup)) is not None:
        try:
            if inspect.isawaitable(called := on_lost()):
                await called
        except Exception:
            log.exception("on_lost of lock %r failed", lock.name)


def _keep_elsewhere(keep: Callable[[], Any], claim: Claim, name: str, _: object) -> None:
    """Continue to renew a lock in a new thread, if the task that renewed it has ended while the lock is held.

    That happens when the task's event loop ends.
    """
    if not claim.lease.is_released and not claim.lease.loss():
        _start_thread(lambda: asyncio.run(keep()), name)


def _start_thread(work: Callable[[], object], name: str) -> None:
    """Run `work` in a daemon thread, which is started from a helper thread, where no signal handler runs.

    `Thread.start` waits on a condition, which the exception of a signal handler could corrupt.
    """

    def start() -> None:
        try:
            threading.Thread(target=work, name=f"retinue lock {name}", daemon=True).start()
        except RuntimeError:  # The process may have no more threads.
            work()

    _thread.start_new_thread(start, ())


def _in_background(work: Awaitable[None], router: Router | None = None) -> asyncio.Task[None]:
    task = asyncio.ensure_future(work)
    _tasks[task] = router
    task.add_done_callback(_tasks.pop)
    return task
