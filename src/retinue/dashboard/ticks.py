"""Ticks of the dashboard: the leader's cluster state, ten times a second, plus what only the dashboard knows.

The leader sees acknowledgements. The dashboard sees processes, its own load, and writes that were lost with a leader.
"""

import time
from collections import Counter
from typing import TYPE_CHECKING

import msgspec
from msgspec import UNSET

from retinue.server.feed.canvas import PAINTED
from retinue.server.feed.events import (
    CELLS,
    Latencies,
    NodeState,
    Rules,
    Tally,
    TickEvent,
    WriteEvent,
    trouble_of_leader,
)

if TYPE_CHECKING:
    from collections.abc import Container

    from retinue.dashboard.load import LoadGenerator
    from retinue.dashboard.nodes import PolledNodes
    from retinue.dashboard.writes import Writes


def now_ms() -> float:
    """The current timestamp for events, in ms since 1970."""
    return round(time.time() * 1000, 2)


class Ticks:
    """Completes the ticks of successive leaders, and generates ticks while none arrive."""

    def __init__(self, nodes: PolledNodes, writes: Writes, load: LoadGenerator) -> None:
        self._nodes = nodes
        self._writes = writes
        self._load = load
        self._last: TickEvent | None = None
        self._config: Rules | None = None
        """The rules that a node has last reported."""
        self._counted = Counter[str]()
        self._before = Counter[str]()
        self._uncounted: set[int] = set()
        """The versions of the traced writes that were acknowledged after the last tick."""

    def completed(self, tick: TickEvent) -> TickEvent:
        """Add the dashboard's own data to a tick from the leader."""
        self._count(tick)
        self._last, self._config = tick, tick.config
        nodes = self._states(tick.nodes)
        # Until the leader has noticed a fault, its latencies belong neither to the old followers nor to the new ones.
        has_noticed = [node.counts for node in nodes] == [node.counts for node in tick.nodes]
        took = tick.took if has_noticed else Latencies(0, [])
        trouble = trouble_of_leader(nodes, tick.config)
        return self._merged(msgspec.structs.replace(tick, nodes=nodes, took=took, trouble=trouble))

    def add_acknowledged(self, write: WriteEvent) -> None:
        """Count a traced write that was acknowledged, in case its leader sends no further tick."""
        if self._last is not None and write.t + (write.took or 0) > self._last.t:
            self._uncounted.add(write.v)

    def _count(self, tick: TickEvent) -> None:
        """Add the write outcomes since the previous tick to the dashboard's totals.

        A tick has the leader's own totals, which start at 0 when that leader gets its first viewer.
        """
        now = Counter(msgspec.to_builtins(tick.tally))
        continues = self._last is not None and self._last.epoch == tick.epoch and now >= self._before
        self._counted += now - self._before if continues else now + Counter(acknowledged=len(self._uncounted))
        self._before, self._uncounted = now, set()

    def generated(self) -> TickEvent | None:
        """A tick with only what the polls tell, and so without keys. `None` until a node has responded."""
        polled, last = self._nodes, self._last
        if (newest := polled.newest) is not None:
            self._config = msgspec.convert(newest.config, Rules)
        if self._config is None:
            return None
        tick = TickEvent(
            t=now_ms(),
            leader=polled.leader_name,
            epoch=0 if last is None else last.epoch,
            config=self._config,
            nodes=self._states([NodeState(member.name, "unknown", False) for member in polled.members]),
            tally=Tally(),
            took=Latencies(0, []),
            trouble="no_leader" if polled.nobody_leads else "no_events",
        )
        return self._merged(tick)

    def _merged(self, tick: TickEvent) -> TickEvent:
        writes = self._writes
        own = Counter(
            acknowledged=len(self._uncounted), refused=writes.refused, unknown=writes.unknown, lost=writes.lost
        )
        return msgspec.structs.replace(
            tick,
            tally=Tally(**(self._counted + own)),
            lost=_bits(writes.lost_keys) if writes.lost_keys else UNSET,
            load=self._load.rate,
        )

    def _states(self, members: list[NodeState]) -> list[NodeState]:
        """These members, with the polled state of those that the dashboard has an address for."""
        states = {member.name: member for member in members}
        for node in self._nodes:
            if node.name in states:
                state = self._nodes.state(node)
                states[node.name] = NodeState(node.name, state, state == "up" and states[node.name].counts, node.pid)
        return list(states.values())


def _bits(keys: Container[str]) -> str:
    """One bit per canvas key, as hexadecimal digits."""
    number = int("".join("1" if key in keys else "0" for key in PAINTED), 2)
    return f"{number:0{CELLS // 4}x}"
