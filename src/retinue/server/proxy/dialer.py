"""The order and the pace in which links begin.

A TLS handshake takes milliseconds. If a thousand clients dialed a former leader again and again, the proxy would have
no time left to find the next one.
"""

import asyncio
from typing import Protocol

OPENING_LINKS = 32
PROBE_S = 0.02


class Caller(Protocol):
    """A relay that waits for its turn to open a link, as the `LinkPacer` uses it."""

    def dial(self) -> None:
        """Begin to connect to the leader."""


class LinkPacer:
    """The queue of relays that wait to open a link. Up to `OPENING_LINKS` may be opening at a time.

    After a link has failed, only one is tried at a time, until the leader accepts it.
    """

    def __init__(self) -> None:
        self.is_probing = False
        self._urgent: dict[Caller, None] = {}
        self._idle: dict[Caller, None] = {}
        self._opening: set[Caller] = set()
        self._timer: asyncio.Handle | None = None

    def enqueue(self, caller: Caller, *, is_urgent: bool) -> None:
        """Queue a caller, whose `dial` is called when its turn comes. Urgent callers, whose clients wait, go first."""
        (self._urgent if is_urgent else self._idle)[caller] = None
        self._schedule()

    def promote(self, caller: Caller) -> None:
        """Move a relay that waits to open a link into the urgent queue, which goes first. Others are not affected."""
        if caller in self._idle:
            self._urgent[caller] = self._idle.pop(caller)

    def release(self, caller: Caller, *, has_failed: bool | None = None) -> None:
        """Remove a relay from the queues, and from the links that are being opened, so that another may open one.

        `has_failed` is false if its link has opened, true if that has failed, and `None` if it is no longer wanted.
        """
        self._urgent.pop(caller, None)
        self._idle.pop(caller, None)
        if caller in self._opening:
            self._opening.remove(caller)
            self.is_probing = self.is_probing if has_failed is None else has_failed
            self._schedule()

    def _schedule(self) -> None:
        if self._timer is None and (self._urgent or self._idle):
            self._timer = asyncio.get_running_loop().call_later(PROBE_S if self.is_probing else 0, self._dial)

    def _dial(self) -> None:
        self._timer = None
        while (queue := self._urgent or self._idle) and len(self._opening) < (1 if self.is_probing else OPENING_LINKS):
            del queue[caller := next(iter(queue))]
            self._opening.add(caller)
            caller.dial()
