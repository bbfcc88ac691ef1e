"""The observer of the write path: hooks through which the live page follows writes.

A node has an observer only while a page is open, so an unobserved write costs one comparison at each hook.
"""

from typing import Protocol

from retinue.core.events import Effect, ReadResult, Received, Replicate, Result, Write


class WriteObserver(Protocol):
    """The hooks that the driver calls within its cycles. A hook must not raise, and must not change its arguments."""

    def needs_single_write(self) -> bool:
        """Whether the next write must be a log entry of its own, so that it can be traced."""

    def on_write(self, write: Write, since_ms: float, *, traced: bool) -> None:
        """A write that arrived at `since_ms` goes to the core. `traced`: its client requested a trace."""

    def on_refused(self, commands: int) -> None:
        """Commands were refused before they reached the core."""

    def on_replicate(self, replicate: Replicate, effects: list[Effect], sent_ms: float) -> None:
        """New entries leave for the followers. `effects` are all effects of the same event."""

    def on_received(self, received: list[Received]) -> None:
        """Messages from other nodes have arrived, before the core sees them."""

    def on_result(self, call_id: int, result: Result | ReadResult, clients: int) -> None:
        """A request has its result. It may represent several `clients` whose writes share an entry."""
