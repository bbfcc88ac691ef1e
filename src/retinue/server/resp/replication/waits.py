"""Clients that are blocked in `WAIT` or `WAITAOF`."""

import math
from typing import TYPE_CHECKING

from retinue.plumbing import clock
from retinue.server.resp.protocol.replies import UNBLOCKED, error

if TYPE_CHECKING:
    from collections.abc import Callable

    from retinue.server.resp.connections.connection import RespConnection


class FollowerWait:
    """A client blocked in WAIT until `needed` followers have all its writes, or for `timeout_ms` (0: forever).

    `reply` builds the reply from the number of followers that have them.
    """

    def __init__(self, client: RespConnection, needed: int, timeout_ms: int, reply: Callable[[int], bytes]) -> None:
        self._ends_s = clock.node_s() + (timeout_ms / 1000 or math.inf)
        self._slot = client.defer_reply()
        self._version = client.written_version
        self._needed = needed
        self._reply = reply
        self._timer = client.server.loop.call_later(timeout_ms / 1000, self.end) if timeout_ms else None
        # Any cycle of the driver may bring the acknowledgement that is missing.
        client.node.add_cycle_listener(self.poll)
        client.node.cluster.share_commit()

    def is_due(self, time_s: float) -> bool:
        """Whether the reply is expected by this time: the timeout ends, or enough followers are reachable."""
        return self._ends_s <= time_s or self._slot.connection.node.cluster.reachable_count >= self._needed

    def poll(self) -> None:
        """Reply if enough followers have the writes, or if this node is no longer the leader."""
        count = self._acked_count()
        if count is None or count >= self._needed:
            self.end()

    def end(self) -> None:
        """Unblock the client, and reply with the current count."""
        client = self._slot.connection
        if client.follower_wait is not self:
            return
        client.follower_wait = None
        client.node.remove_cycle_listener(self.poll)
        if self._timer is not None:
            self._timer.cancel()
        count = self._acked_count()
        self._slot.fill(error(UNBLOCKED) if count is None else self._reply(count))

    def _acked_count(self) -> int | None:
        """How many followers show all writes of the client as committed; `None` on any node but the leader."""
        cluster = self._slot.connection.node.cluster
        return cluster.followers_with(self._version) if cluster.leads else None
