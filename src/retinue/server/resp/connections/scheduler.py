"""Backpressure across Redis connections: who may parse and start commands now, and who is next.

Two resources are shared, and a connection that lacks one waits for it in a queue, with its input unparsed:

* Time. Connections run in turns, and all turns together get `BUDGET_S` of a loop iteration.
* The write window. It bounds the writes in flight, and so the batches in which they are run, committed and applied.

Waiting is only useful while writes commit. After one has timed out, writes that find the window full are refused.

A lone small request takes no turn and no part of the window: there is at most one for each connection.
"""

import logging
import math
import re
from collections import deque
from typing import TYPE_CHECKING

from retinue.node.work import WINDOW_ITEMS
from retinue.plumbing import clock
from retinue.server.resp.connections.pipelines import take_turn
from retinue.server.resp.connections.slots import DeferredSlot

if TYPE_CHECKING:
    from retinue.server.resp.connections.connection import RespConnection
    from retinue.server.resp.server import RespServer

log = logging.getLogger(__name__)

BUDGET_S = 0.005
TURN_S = 0.002
REFILL_BELOW_S = 0.004
"""The level below which the time budget is refilled. A refill costs a loop iteration."""

SHORT_BYTES = 1024
SHORT_TURNS = 16
"""The turns that connections with at most `SHORT_BYTES` of input get for each turn of the others."""

_SCRIPT = re.compile(rb"(?i)eval")


class _Queue:
    """Waiting connections. Those with little input pass the others, but cannot starve them."""

    def __init__(self) -> None:
        self.count = 0
        self._short: deque[RespConnection] = deque()
        self._long: deque[RespConnection] = deque()
        self._passed = 0

    def add(self, connection: RespConnection) -> None:
        connection.is_waiting = True
        self.count += 1
        (self._short if _is_short(connection) else self._long).append(connection)

    def pop(self) -> RespConnection:
        is_short = bool(self._short) and (self._passed < SHORT_TURNS or not self._long)
        self._passed = self._passed + 1 if is_short else 0
        connection = (self._short if is_short else self._long).popleft()
        connection.is_waiting = False
        self.count -= 1
        return connection


class Scheduler:
    """Gives turns to the connections of one server."""

    def __init__(self, server: RespServer) -> None:
        self.in_flight = 0
        """The work of the writes that connections have started in their turns, and whose replies have not been sent.

        It is measured in items, which `node/work.py` defines.
        """
        self.allowance = 0
        """How much more work, in items, the connection that has the turn may start. It subtracts what it starts."""
        self.in_turn = False
        """Whether a connection is having its turn. Outside turns, only a connection's single small request starts."""
        self.turn_ends_s = math.inf
        """The time at which the current connection's turn ends.

        It is infinite until the turn has made progress: it has started a command, or parsed a part of a large request.
        """
        self.trials_left_s = 0.0
        """The CPU time that the current turn may still spend on running reads only to measure their replies.

        See `reply_estimates.py`.
        """
        self.left_s = BUDGET_S
        """The time that the turns of all connections may still take in this loop iteration, out of `BUDGET_S`."""
        self._server = server
        self._max_pending = server.settings.max_pending_writes
        self._window = min(WINDOW_ITEMS, self._max_pending)
        self._for_time, self._for_window = _Queue(), _Queue()
        self._for_disk: dict[RespConnection, None] = {}
        self._stalled_until_s = 0.0
        self._is_scheduled = False

    # --- turns ---

    @property
    def is_contended(self) -> bool:
        """Whether any connection waits."""
        return bool(self._for_time.count or self._for_window.count)

    def serve(self, connection: RespConnection) -> None:
        """Give a connection that has input a turn: now, or after those that wait."""
        if connection.is_waiting:
            return
        if self.left_s > 0 and (not self._for_time.count or _is_short(connection)):
            self._run_turn(connection, may_write=not self._for_window.count)
        else:
            self.wait_for_time(connection)

    def wait_for_time(self, connection: RespConnection) -> None:
        """Queue a connection for another turn, because there is no time left for it now."""
        self._for_time.add(connection)
        self._schedule()

    def wait_for_window(self, connection: RespConnection) -> None:
        """Queue a connection whose next command is a write, until the limit on writes in flight has room for it."""
        self._for_window.add(connection)
        self._schedule()

    def wait_for_disk(self, connection: RespConnection) -> None:
        """Queue a connection whose read must not see a write that is not durable yet."""
        if not self._for_disk:
            self._server.node.when_synced(self._on_synced)
        self._for_disk[connection] = None

    def _on_synced(self) -> None:
        """Serve the reads that have waited for the disk, in order, before the store's next transaction starts."""
        waiting, self._for_disk = self._for_disk, {}
        self.left_s = BUDGET_S
        for connection in waiting:
            if self.left_s > 0 and not connection.is_waiting:
                self._run_turn(connection, may_write=not self._for_window.count)
            connection.schedule_flush()

    def charge(self, begun_s: float) -> None:
        """Subtract the time since `begun_s` from the time that is left for turns in this loop iteration."""
        self.left_s -= clock.node_s() - begun_s
        if self.left_s < REFILL_BELOW_S and not self._is_scheduled:
            self._schedule()

    def _run_turn(self, connection: RespConnection, *, may_write: bool) -> None:
        begun_s = clock.node_s()
        given = self.allowance = self._max_pending - self.in_flight if may_write and self._has_room else 0
        self.in_turn = True
        self.trials_left_s = BUDGET_S
        try:
            take_turn(connection, begun_s + TURN_S)
            if items := given - self.allowance:
                self._add_to_window(connection, items)
        except Exception:
            log.exception("the input of the Redis client at %s could not be handled: closed", connection.address)
            connection.transport.abort()
        self.in_turn, self.turn_ends_s = False, math.inf
        self.charge(begun_s)

    def _schedule(self) -> None:
        if not self._is_scheduled:
            self._is_scheduled = True
            self._server.loop.call_soon(self._next_iteration)

    def _next_iteration(self) -> None:
        """Refill the budget, and spend it on the two queues alternately."""
        self._is_scheduled, self.left_s = False, BUDGET_S
        while self.left_s > 0 and (self._for_time.count or self._window_is_due):
            if self._window_is_due:
                self._run_turn(self._for_window.pop(), may_write=True)
            if self._for_time.count:
                self._run_turn(self._for_time.pop(), may_write=not self._for_window.count)

    # --- the write window ---

    @property
    def _has_room(self) -> bool:
        return self.in_flight < self._window

    @property
    def _window_is_due(self) -> bool:
        return self._for_window.count > 0 and (self._has_room or self.is_stalled)

    @property
    def is_stalled(self) -> bool:
        """Whether a write has timed out within the last request timeout, and none has succeeded since."""
        return clock.node_s() < self._stalled_until_s

    def note_timeout(self) -> None:
        """Note that a write has timed out: for a while, writes no longer wait for room among the writes in flight."""
        self._stalled_until_s = clock.node_s() + self._server.settings.write_timeout_ms / 1000
        self._schedule()

    def _add_to_window(self, connection: RespConnection, items: int) -> None:
        """Count the writes that a connection has started in its turn, `items` of work, as in flight.

        They count until the last pending one is finished, because a connection's writes finish in order.
        """
        for slot in reversed(connection.slots):
            if slot.reply is None and not isinstance(slot, DeferredSlot):
                self.in_flight += items
                connection.turns_in_flight.append((slot, items))
                return

    def release(self, connection: RespConnection) -> None:
        """Stop counting the finished writes of a connection as in flight; all its writes if it is closed."""
        started = connection.turns_in_flight
        while started and (started[0][0].reply is not None or connection.closed):
            slot, items = started.popleft()
            self.in_flight -= items
            if slot.reply and not slot.reply.startswith(b"-") and not connection.has_failed_write:
                self._stalled_until_s = 0.0
        if self._for_window.count:
            self._schedule()


def _is_short(connection: RespConnection) -> bool:
    """Whether a connection's next turn is likely to be short: it has little input, which begins with no script.

    A script is little input, but may be much work.
    """
    requests = connection.requests
    if requests.in_flight_bytes + len(requests.unparsed) > SHORT_BYTES:
        return False
    return not _SCRIPT.search(requests.backlog[0][0] if requests.backlog else requests.unparsed[:16])
