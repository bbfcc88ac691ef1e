"""Ticks of the dashboard: the leader's cluster state, ten times a second, plus what only the dashboard knows.

The leader sees acknowledgements. The dashboard sees processes, its own load, and writes that were lost with a leader.
"""

import time
from collections import Counter
from typing import TYPE_CHECKING

import msgspec
from msgspec import UNSET

from retinue.server.feed.canvas import PAINTED
from retinue.server.feed.events import CELLS, Latencies, NodeState, Rules, Tally, TickEvent

if TYPE_CHECKING:
    from collections.abc import Container

    from retinue.dashboard.load import LoadGenerator
    from retinue.dashboard.nodes import PolledNode, PolledNodes
    from retinue.dashboard.writes import Writes

NO_KEYS = "0" * (CELLS // 4)


def now_ms() -> float:
    """The current timestamp for events, in ms since 1970."""
    return round(time.time() * 1000, 2)


class Ticks:
    """Completes the ticks of successive leaders, and generates ticks while there is none."""

    def __init__(self, nodes: PolledNodes, writes: Writes, load: LoadGenerator) -> None:
        self._nodes = nodes
        self._writes = writes
        self._load = load
        self._last: TickEvent | None = None
        self._counted = Counter[str]()
        self._before = Counter[str]()

    def completed(self, tick: TickEvent) -> TickEvent:
        """Add the dashboard's own data to a tick from the leader."""
        self._count(tick)
        self._last = tick
        polled = {node.name: node for node in self._nodes}
        nodes = [self._node(polled[seen.name], seen) if seen.name in polled else seen for seen in tick.nodes]
        return self._merged(tick, nodes)

    def _count(self, tick: TickEvent) -> None:
        """Add the write outcomes since the previous tick to the dashboard's totals.

        A tick has the leader's own totals, which start at 0 when that leader gets its first viewer.
        """
        now = Counter(msgspec.to_builtins(tick.tally))
        continues = self._last is not None and self._last.epoch == tick.epoch and now >= self._before
        self._counted += now - self._before if continues else now
        self._before = now

    def without_leader(self) -> TickEvent | None:
        """Repeat the last tick with the current time and node states. `None` until a node has responded."""
        last = self._last or self._first()
        if last is None:
            return None
        repeated = msgspec.structs.replace(last, t=now_ms(), took=Latencies(0, []))
        polled = {node.name: self._node(node, None) for node in self._nodes}
        return self._merged(repeated, [polled.get(node.name, node) for node in last.nodes] or list(polled.values()))

    def _first(self) -> TickEvent | None:
        """The tick to show before any leader has sent one: the config, and no keys."""
        config = next((node.config for node in self._nodes if node.config), None)
        if config is None:
            return None
        return TickEvent(
            t=now_ms(),
            leader=next(iter(self._nodes)).name,
            epoch=0,
            config=msgspec.convert(config, Rules),
            nodes=[],
            tally=Tally(),
            took=Latencies(0, []),
            since=now_ms(),
            keys="0" * CELLS,
            holds={node.name: NO_KEYS for node in self._nodes},
            pending=NO_KEYS,
        )

    def _merged(self, tick: TickEvent, nodes: list[NodeState]) -> TickEvent:
        writes = self._writes
        own = Counter(refused=writes.refused, unknown=writes.unknown, lost=writes.lost)
        return msgspec.structs.replace(
            tick,
            nodes=nodes,
            tally=Tally(**(self._counted + own)),
            lost=_bits(writes.lost_keys) if writes.lost_keys else UNSET,
            load=self._load.rate,
        )

    def _node(self, node: PolledNode, seen: NodeState | None) -> NodeState:
        """A node's state as the dashboard sees it; if that is "up", as the leader sees it (`seen`)."""
        state = self._nodes.state(node)
        if state == "up" and seen is not None:
            # If it responds to the dashboard but not to the leader, its link is not up yet.
            state = seen.state if seen.state in ("up", "cut", "quarantined") else "starting"
        return NodeState(node.name, state, state == "up" and seen is not None and seen.counts, node.pid)


def _bits(keys: Container[str]) -> str:
    """One bit per canvas key, as hexadecimal digits."""
    number = int("".join("1" if key in keys else "0" for key in PAINTED), 2)
    return f"{number:0{CELLS // 4}x}"
