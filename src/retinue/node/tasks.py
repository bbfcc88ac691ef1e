"""Sliced work: the one mechanism for work that grows with the data, such as `KEYS`, sorting or loading a snapshot.

A task is a generator that yields after each *slice* of work, of at most a few milliseconds. All tasks of a node share
`SLICE_S` of each iteration of the event loop, in turn, so requests and heartbeats are served between them. A task that
has to wait yields a future, and runs its next slice when that is done.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Generator, Iterator
from functools import partial
from typing import Any

from retinue.plumbing import clock

SLICE_S = 0.002


class _Ticket:
    """A place in a `TaskQueue`. Unlike a future, it resumes its task without waiting for the next loop iteration."""

    resume: Callable[[object], None] | None = None

    def add_done_callback(self, resume: Callable[[object], None]) -> None:
        self.resume = resume


Pause = asyncio.Future[None] | _Ticket | None
"""What a task yields."""


class TaskQueue(deque[_Ticket]):
    """Runs tasks, or parts of tasks, one at a time. It is empty while none runs."""

    def in_order[T](self, task: Generator[Pause, None, T]) -> Generator[Pause, None, T]:
        """Wrap a task so that it waits for all in this queue that have started before it."""
        self.append(ticket := _Ticket())
        try:
            while self[0] is not ticket:
                yield ticket
            return (yield from task)
        finally:
            self.remove(ticket)
            if self and (resume := self[0].resume) is not None:
                self[0].resume = None
                resume(ticket)


class SlicedTasks:
    """Runs the sliced tasks of one node, in turn."""

    def __init__(self) -> None:
        self.long_reads = TaskQueue()
        """Runs long reads one at a time: together they could fill the memory, and each snapshot slows every write."""
        self._queue: deque[tuple[Iterator[Pause], asyncio.Future[Any]]] = deque()
        self._handle: asyncio.Handle | None = None

    def run[T](self, task: Generator[Pause, None, T]) -> asyncio.Future[T]:
        """Start a task. The future gets what it returns or raises; cancelling the future ends the task."""
        future: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        self._queue.append((task, future))
        self._schedule()
        return future

    def stop(self) -> None:
        """Cancel all tasks."""
        while self._queue:
            self._queue.pop()[1].cancel()

    def _schedule(self) -> None:
        if self._queue and self._handle is None:
            self._handle = asyncio.get_running_loop().call_soon(self._run_slices)

    def _run_slices(self) -> None:
        self._handle = None
        queue, ends_s = self._queue, clock.node_s() + SLICE_S
        while queue and clock.node_s() < ends_s:
            task, future = queue.popleft()
            if future.cancelled():
                continue
            try:
                awaited = next(task)
            except StopIteration as done:
                future.set_result(done.value)
            except Exception as error:
                future.set_exception(error)
            else:
                if awaited is None:
                    queue.append((task, future))
                else:
                    awaited.add_done_callback(partial(self._resume, task, future))
        self._schedule()

    def _resume(self, task: Iterator[Pause], future: asyncio.Future[Any], _awaited: object) -> None:
        self._queue.append((task, future))
        self._schedule()
