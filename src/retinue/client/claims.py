"""How the callers of one process take turns at a lock.

Callers that share a lock object queue until its holder has released it, so its state is always that of one holder.
Callers that share a client queue for each name, so only one of them occupies a watcher and competes at each release.

A queue is no mutex, which an exception at the wrong line would leave locked. Its waiters poll, and pass over any claim
that is over; leaving a queue only wakes the next one sooner.
"""

import asyncio
import weakref
from collections.abc import Callable

from retinue.client.blocks import Block
from retinue.client.interruptions import suppress_own
from retinue.client.lease import CHECK_S, LockFlow, LockLease, Pause
from retinue.client.wakeup import Wakeup
from retinue.plumbing.clock import now_s

_competitors: dict[object, ClaimQueue] = {}
"""The queues of the claims that compete for one lock, by process, event loop, client and lock name."""


class Claim:
    """One caller's wait for a lock, and then its hold. It does not keep the lock object alive."""

    def __init__(self, lock: object, lease: LockLease, caller: object, block: Block | None) -> None:
        self.lock, self.lease, self.block = weakref.ref(lock), lease, block
        self.owner: weakref.ref[object] | None = weakref.ref(caller)
        """The thread or task that would wait for itself if it claimed the lock again."""
        self.wakeup = Wakeup()
        self.cleanup: asyncio.Task[None] | None = None
        """The task that deletes the key of an `AsyncLock`."""
        self._queue: ClaimQueue | None = None
        self._name_key: object = None

    def is_owned_by(self, caller: object) -> bool:
        """Whether this thread or task has to end the claim."""
        return (owner := self.owner) is not None and owner() is caller and self.is_active()

    def is_wanted(self) -> bool:
        """Whether the caller still wants the lock: it has not dropped the lock object, or left its `with` block."""
        return self.lock() is not None and (self.block is None or self.block.is_open)

    def is_active(self) -> bool:
        """Whether the claim waits for the lock or holds it."""
        return not self.lease.is_released and self.is_wanted()

    def is_competing(self) -> bool:
        """Whether this claim is still waiting for the lock, and has not got it yet."""
        return not self.lease.fencing_token and self.is_active()

    def acquire(self, queue: ClaimQueue, name_key: object, deadline_s: float) -> LockFlow[bool]:
        """Acquire the lock, and return whether that succeeded by the deadline.

        The claim first waits in `queue`, behind the other users of the same lock object. It then waits behind the other
        lock objects with the same `name_key`, and last for the holders in other clients.
        """
        self._queue, self._name_key = queue, name_key
        if not (yield from queue.wait(self, deadline_s)):
            return False
        if now_s() < deadline_s:
            competitors = _competitors.setdefault(name_key, ClaimQueue(Claim.is_competing))
            # A signal handler must not queue behind the code that it has interrupted.
            is_nested = self.owner is not None and competitors.has_claim_of(self.owner())
            if not is_nested and not (yield from competitors.wait(self, deadline_s)):
                return False
        is_held = yield from self.lease.acquire(deadline_s)
        self._stop_competing()
        return is_held

    def _stop_competing(self) -> None:
        # A race may drop a queue that is in use. The only cost is a second watch of the lock's key.
        if (competitors := _competitors.get(self._name_key)) is not None:
            competitors.leave(self)
            if competitors.first() is None:
                _competitors.pop(self._name_key, None)

    def leave(self) -> None:
        """Leave the queues. This wakes the renewal of the lease, and the next caller in each queue."""
        self.wakeup.set()
        self._stop_competing()
        if self._queue is not None:
            self._queue.leave(self)


class ClaimQueue:
    """A queue of the claims on a lock, in the order of their arrival, from any threads and event loops.

    A claim for which the function `present` returns false is skipped.
    """

    def __init__(self, present: Callable[[Claim], bool]) -> None:
        self._is_present = present
        self._claims: list[Claim] = []

    def has_claim_of(self, caller: object) -> bool:
        """Whether this thread or task owns a claim in the queue."""
        return any(claim.is_owned_by(caller) and self._is_present(claim) for claim in self._claims.copy())

    def first(self) -> Claim | None:
        """The claim whose turn it is."""
        for claim in self._claims.copy():
            if self._is_present(claim):
                return claim
            self._remove(claim)
        return None

    def wait(self, claim: Claim, deadline_s: float) -> LockFlow[bool]:
        """Join the queue. False if it is not the claim's turn by the deadline."""
        self._claims.append(claim)
        while self.first() is not claim:
            if (left_s := deadline_s - now_s()) <= 0:
                return False
            yield Pause(min(left_s, CHECK_S))
        return True

    def leave(self, claim: Claim) -> None:
        """Remove a claim from the queue, and wake the claim that is now first."""
        self._remove(claim)
        if (first := self.first()) is not None:
            first.wakeup.set()

    def _remove(self, claim: Claim) -> None:
        with suppress_own(ValueError):
            self._claims.remove(claim)
