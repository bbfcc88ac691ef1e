"""The timer of a node's ticks: every `TICK_S` while anything happens, and as seldom as possible while it is idle.

An idle leader ticks once for each heartbeat. An idle follower ticks when that heartbeat has woken it anyway, so its
timer fires only if one is missing. The checks of the links run in the same wake-ups.
"""

import asyncio
from collections.abc import Callable

from retinue.core.idle import idle_ms
from retinue.core.replica import Replica
from retinue.node.links.peers import Peers
from retinue.plumbing import clock

TICK_S = 0.05

QUIET_TICKS = 10
"""A node is idle after this many ticks in a row with nothing saved and nothing in flight."""


class Ticker:
    """Calls `on_tick` at each tick of a node. `is_busy` tells whether the driver has work unknown to the core."""

    def __init__(
        self, replica: Replica, peers: Peers, on_tick: Callable[[], None], is_busy: Callable[[], bool]
    ) -> None:
        self.is_idle = False
        """Whether the node is idle.

        The driver must then call `wake` for anything but heartbeats and their responses.
        """
        self.quiet_ticks = 0
        """The number of ticks in a row without work. The driver resets it with each save."""
        self.due_s = 0.0
        """When the next tick is due."""
        self._replica = replica
        self._peers = peers
        self._on_tick = on_tick
        self._is_busy = is_busy
        self._ticked_s = 0.0
        self._handle: asyncio.TimerHandle | None = None

    def start(self) -> None:
        """Tick for the first time."""
        self._loop = asyncio.get_running_loop()
        self.tick()

    def stop(self) -> None:
        """Tick no more."""
        self.is_idle = False
        if self._handle is not None:
            self._handle.cancel()

    def tick(self) -> None:
        """Tick now, and set the timer for the next one."""
        now_s = self._ticked_s = clock.node_s()
        idle_s = 0.0 if self._is_busy() else idle_ms(self._replica, now_s * 1000) / 1000
        self.quiet_ticks = self.quiet_ticks + 1 if idle_s > TICK_S else 0
        self.is_idle = self.quiet_ticks > QUIET_TICKS
        self._set_timer(idle_s if self.is_idle else TICK_S)
        self._replica.election.next_idle_ms = idle_s * 1000 if self.is_idle else 0.0
        self._on_tick()
        self._peers.set_idle(idle_s if self.is_idle else 0.0)

    def wake(self) -> None:
        """Resume a tick every `TICK_S` after the node was idle. The ticks keep the phase of the last one."""
        self.is_idle, self.quiet_ticks = False, 0
        self._set_timer(TICK_S - (clock.node_s() - self._ticked_s) % TICK_S)

    def _set_timer(self, delay_s: float) -> None:
        if self._handle is not None:
            self._handle.cancel()
        self.due_s = clock.node_s() + delay_s
        self._handle = self._loop.call_later(delay_s, self.tick)
