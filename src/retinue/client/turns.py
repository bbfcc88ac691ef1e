"""The updates of one key by one client take turns. If they raced, all but one would fail in each round.

Turns only save work, because each write has its condition. So no mutex guards them, and a queue that has stood still
for the client's timeout is abandoned. That covers an update within an update, a signal handler, and a failed cluster.
"""

import os
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

from retinue.client.interruptions import suppress_own
from retinue.client.wakeup import Wakeup
from retinue.errors import RetinueError
from retinue.plumbing.clock import now_s


@dataclass(eq=False)
class _Queue:
    """The updates of one key, in the order of their arrival."""

    wakeups: deque[Wakeup] = field(default_factory=deque)
    progress_s: float = field(default_factory=now_s)
    is_abandoned: bool = False

    @property
    def first(self) -> Wakeup | None:
        with suppress_own(IndexError):  # The deque may be empty: another thread may remove the last update at any time.
            return self.wakeups[0]
        return None


class Turn:
    """The place of one update in its queue."""

    def __init__(self, queue: _Queue, timeout_s: float) -> None:
        self._queue, self._timeout_s, self._joined_s = queue, timeout_s, now_s()
        self.wakeup = Wakeup()

    def wait_s(self) -> float:
        """How long the update should wait for `wakeup` before it checks its turn here again; 0 if it may begin."""
        queue = self._queue
        if queue.first is self.wakeup:
            return 0.0
        left_s = max(queue.progress_s, self._joined_s) + self._timeout_s - now_s()
        if left_s <= 0:
            queue.is_abandoned = True
        return max(left_s, 0.0)


class UpdateTurns:
    """The queues of one client. A forked process has its own, and so has a pickled copy."""

    def __init__(self) -> None:
        self._queues: dict[tuple[int, str], _Queue] = {}

    def __reduce__(self) -> tuple[object, ...]:
        return UpdateTurns, ()

    @contextmanager
    def take(self, key: str, timeout_s: float) -> Iterator[Turn]:
        """Join the queue of a key, and wake the next update on leaving."""
        place = os.getpid(), key
        queue = self._queues.get(place)
        if queue is None or queue.is_abandoned:
            queue = self._queues[place] = _Queue()
        turn, is_progress = Turn(queue, timeout_s), True
        try:
            queue.wakeups.append(turn.wakeup)
            yield turn
        except RetinueError as error:
            is_progress = error.status < 500
            raise
        finally:
            if is_progress and not queue.is_abandoned and queue.first is turn.wakeup:
                queue.progress_s = now_s()
            with suppress_own(ValueError):  # An exception may have come before the turn was appended.
                queue.wakeups.remove(turn.wakeup)
            if (following := queue.first) is not None:
                following.set()
            elif self._queues.get(place) is queue:
                self._queues.pop(place, None)
