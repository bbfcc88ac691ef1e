"""The requests that wait for an answer of the core, by token."""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Callable
from functools import partial

import msgspec

from retinue.core.events import (
    ConfigureRequested,
    Event,
    Injected,
    Outcome,
    PromoteRequested,
    ReadResult,
    Reason,
    Result,
    SessionRead,
    StrongRead,
)

log = logging.getLogger("retinue.node.driver")

Answer = Result | ReadResult
Answered = Callable[[Answer], object]
"""What is called with the answer to a request."""

UNKNOWN = Result(Outcome.UNKNOWN, Reason.TIMEOUT)


class _Waiting(msgspec.Struct, gc=False):
    """Who gets the answer to a request, its deadline (ms), and the answer if the core is held up until then."""

    answered: Answered
    deadline: float
    late: Answer
    count: int


def new_answer() -> asyncio.Future[Answer]:
    """The future of an answer."""
    return asyncio.get_running_loop().create_future()


def resolve(future: asyncio.Future[Answer], answer: Answer) -> None:
    """Give a future its answer, unless nobody waits for it any more."""
    if not future.done():
        future.set_result(answer)


class Requests:
    """The requests on their way through the core. Their tokens count from 0 by `call_id_step`.

    `on_answer`, if there is one, is called with the token of each request, its answer, and how many writes it has.
    """

    def __init__(self, call_id_step: int = 1) -> None:
        self.on_answer: Callable[[int, Answer, int], None] | None = None
        self._waiting: dict[int, _Waiting] = {}
        self._call_id = 0
        self._call_id_step = call_id_step

    def enter(self, answered: Answered, deadline: float = math.inf, late: Answer = UNKNOWN, count: int = 1) -> int:
        """A token for a request, which may stand for `count` writes that share an entry.

        `answered` is called once: with `late` if the core stands still at `deadline` (ms).
        """
        self._call_id += self._call_id_step
        self._waiting[self._call_id] = _Waiting(answered, deadline, late, count)
        return self._call_id

    def enter_future(self, deadline: float = math.inf, late: Answer = UNKNOWN) -> tuple[int, asyncio.Future[Answer]]:
        """A token, and the future that gets the answer."""
        future = new_answer()
        return self.enter(partial(resolve, future), deadline=deadline, late=late), future

    def answer(self, call_id: int, answer: Answer) -> None:
        """Answer a request, unless it was answered already."""
        waiting = self._waiting.pop(call_id, None)
        if waiting is None:
            return
        if self.on_answer is not None:
            self.on_answer(call_id, answer, waiting.count)
        try:
            waiting.answered(answer)
        except Exception:
            # Other requests of the same group commit must still get their answers.
            log.exception("an answer could not be given")

    def refuse(self, event: Event) -> bool:
        """Answer the request in an event that cannot reach the core: the disk is full. False if it has none."""
        if isinstance(event, StrongRead | SessionRead):
            self.answer(event.call_id, ReadResult(Reason.DISK_LOW))
        elif isinstance(event, PromoteRequested | ConfigureRequested | Injected):
            self.answer(event.call_id, Result(Outcome.NOT_WRITTEN, Reason.DISK_LOW))
        else:
            return False
        return True

    def expire(self, now_ms: float) -> None:
        """Answer the requests whose deadline has passed while the core is held up."""
        for call_id in [call_id for call_id, waiting in self._waiting.items() if waiting.deadline <= now_ms]:
            self.answer(call_id, self._waiting[call_id].late)

    def close(self) -> None:
        """The node stops: answer all requests that still wait. The outcome of a write is unknown."""
        for call_id in list(self._waiting):
            self.answer(call_id, self._waiting[call_id].late)
