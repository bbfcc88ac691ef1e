"""Requests in flight in the core, by call id, and their timeout while the core is stalled."""

import asyncio
import logging
import math
from collections.abc import Callable

import msgspec

from retinue.core.events import (
    ConfigureRequested,
    Event,
    Injected,
    MembersRequested,
    MetadataRequested,
    Outcome,
    PromoteRequested,
    ReadResult,
    Reason,
    Result,
    SessionRead,
    StrongRead,
)

log = logging.getLogger(__name__)

CoreRequest = PromoteRequested | ConfigureRequested | MembersRequested | MetadataRequested | Injected
"""The events to which the core replies with a `Result`, apart from writes, which pass the executor."""

CoreRead = StrongRead | SessionRead
CoreResult = Result | ReadResult
Callback = Callable[[CoreResult], object]
"""Called with the result of a request."""

UNKNOWN = Result(Outcome.UNKNOWN, Reason.TIMEOUT)


class _Waiting(msgspec.Struct):
    """A request in flight. The garbage collector must track it, because its callback may refer to the node."""

    callback: Callback
    deadline: float
    """When the request times out, in milliseconds on the driver's clock."""
    timeout_result: CoreResult
    """The result if the core is stalled until the deadline."""
    count: int
    """How many writes share the request's entry."""


def new_future() -> asyncio.Future[CoreResult]:
    """Create the future of a result."""
    return asyncio.get_running_loop().create_future()


def resolve(future: asyncio.Future[CoreResult], result: CoreResult) -> None:
    """Set the result of a future, unless it is done or cancelled."""
    if not future.done():
        future.set_result(result)


class Requests:
    """The requests in flight in the core. Successive call ids differ by `call_id_stride`."""

    def __init__(self, call_id_stride: int = 1) -> None:
        self.on_result: Callable[[int, CoreResult, int], None] | None = None
        """If set, called with each request's call id, result and number of writes."""
        self._waiting: dict[int, _Waiting] = {}
        self._call_id = 0
        self._call_id_stride = call_id_stride

    def enter(
        self, callback: Callback, deadline: float = math.inf, timeout_result: CoreResult = UNKNOWN, count: int = 1
    ) -> int:
        """Register a request and return its call id. It may represent `count` writes that share an entry.

        `callback` is called once; with `timeout_result` if the core is stalled at `deadline` (ms).
        """
        self._call_id += self._call_id_stride
        self._waiting[self._call_id] = _Waiting(callback, deadline, timeout_result, count)
        return self._call_id

    def complete(self, call_id: int, result: CoreResult) -> None:
        """Deliver the result of a request, unless it already has one."""
        waiting = self._waiting.pop(call_id, None)
        if waiting is None:
            return
        if self.on_result is not None:
            self.on_result(call_id, result, waiting.count)
        try:
            waiting.callback(result)
        except Exception:
            # The other requests of the same group commit must still get their results.
            log.exception("a result callback failed")

    def refuse(self, event: Event) -> bool:
        """Refuse the request in an event that cannot reach the core because the disk is full. False if it has none."""
        call_id = getattr(event, "call_id", None)
        if call_id in self._waiting:
            is_read = isinstance(self._waiting[call_id].timeout_result, ReadResult)
            result = ReadResult(Reason.DISK_LOW) if is_read else Result(Outcome.NOT_WRITTEN, Reason.DISK_LOW)
            self.complete(call_id, result)
        return call_id is not None

    def release_unbounded(self) -> None:
        """End the requests that have no deadline here, because the core enforces their timeout.

        Call this while a full disk stalls the core. The requests have reached the core, so their outcome is unknown.
        """
        for call_id in [call_id for call_id, waiting in self._waiting.items() if waiting.deadline == math.inf]:
            self.complete(call_id, Result(Outcome.UNKNOWN, Reason.DISK_LOW))

    def expire(self, now_ms: float) -> None:
        """Enforce the request timeout while the core is stalled: fail the requests whose deadline has passed."""
        for call_id in [call_id for call_id, waiting in self._waiting.items() if waiting.deadline <= now_ms]:
            self.complete(call_id, self._waiting[call_id].timeout_result)

    def close(self) -> None:
        """Fail all requests in flight at shutdown. The outcome of a write is unknown."""
        for call_id in list(self._waiting):
            self.complete(call_id, self._waiting[call_id].timeout_result)
