"""Deadlines of locks and watches, and `until`, which ends a flow at a deadline."""

import math
from contextlib import closing

from msgspec import structs

from retinue.client.exchange import NotSent, ResponseLost
from retinue.client.retries import Flow
from retinue.plumbing.clock import now_s

MIN_REQUEST_S = 0.005
"""The time that must be left before a deadline for `until` to send another request."""


class DeadlinePassed(Exception):
    """An operation was cut short. If it was a write, its outcome is unknown."""


def deadline_after(timeout_s: float | None) -> float:
    """The deadline of a timeout that starts now; infinite without one."""
    return math.inf if timeout_s is None else now_s() + timeout_s


def until[T](deadline_s: float, flow: Flow[T]) -> Flow[T]:
    """Run a flow with its backoffs and request timeouts shortened to the deadline. Raises `DeadlinePassed`."""
    with closing(flow):
        try:
            request = next(flow)
            while (left_s := deadline_s - now_s()) > MIN_REQUEST_S:
                pause_s = min(request.pause_s, left_s / 2)
                timeout_s = min(request.timeout_s, left_s - pause_s)
                try:
                    response = yield structs.replace(request, pause_s=pause_s, timeout_s=timeout_s)
                except (NotSent, ResponseLost) as failure:
                    if deadline_s - now_s() <= MIN_REQUEST_S:
                        break  # The node was not given its full timeout, so the router must not avoid it.
                    request = flow.throw(failure)
                else:
                    request = flow.send(response)
        except StopIteration as end:
            result: T = end.value
            return result
    raise DeadlinePassed
