"""One moment of the cluster, ten times a second: what the leader tells of it, and what only the dashboard knows.

The leader sees who acknowledges. The dashboard sees processes, its own load, and writes that were lost with a leader.
"""

from __future__ import annotations

import time
from collections import Counter
from typing import TYPE_CHECKING

import msgspec
from msgspec import UNSET

from retinue.live.canvas import PAINTED
from retinue.live.events import CELLS, Latencies, NodeState, Rules, Tally, TickEvent

if TYPE_CHECKING:
    from collections.abc import Container

    from retinue.dashboard.load import Load
    from retinue.dashboard.nodes import Node, Nodes
    from retinue.dashboard.writes import Writes

NOTHING = "0" * (CELLS // 4)


def now_ms() -> float:
    """The moment as events tell it, in ms since 1970."""
    return round(time.time() * 1000, 2)


class Ticks:
    """Completes the ticks of the leaders, one after another, and goes on without one."""

    def __init__(self, nodes: Nodes, writes: Writes, load: Load) -> None:
        self._nodes = nodes
        self._writes = writes
        self._load = load
        self._last: TickEvent | None = None
        self._counted = Counter[str]()
        self._before = Counter[str]()

    def completed(self, tick: TickEvent) -> TickEvent:
        """A tick of the leader, with what it cannot know."""
        self._count(tick)
        self._last = tick
        seen = {node.name: node for node in tick.nodes}
        return self._whole(tick, [self._node(node, seen.get(node.name)) for node in self._nodes])

    def _count(self, tick: TickEvent) -> None:
        """Add what clients were told since the last tick. A leader begins to count, from 0, with the first viewer."""
        now = Counter(msgspec.to_builtins(tick.tally))
        goes_on = self._last is not None and self._last.epoch == tick.epoch and now >= self._before
        self._counted += now - self._before if goes_on else now
        self._before = now

    def alone(self) -> TickEvent | None:
        """The last tick again, as of now and without a leader. `None` while no node has said anything."""
        last = self._last or self._first()
        if last is None:
            return None
        unheard = msgspec.structs.replace(last, t=now_ms(), took=Latencies(0, []))
        return self._whole(unheard, [self._node(node, None) for node in self._nodes])

    def _first(self) -> TickEvent | None:
        """What is shown before any leader has told anything: the rules, and no keys."""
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
            holds={node.name: NOTHING for node in self._nodes},
            pending=NOTHING,
        )

    def _whole(self, tick: TickEvent, nodes: list[NodeState]) -> TickEvent:
        writes = self._writes
        own = Counter(refused=writes.refused, unknown=writes.unknown, lost=writes.lost)
        return msgspec.structs.replace(
            tick,
            nodes=nodes,
            tally=Tally(**(self._counted + own)),
            lost=_bits(writes.holes) if writes.holes else UNSET,
            load=self._load.rate,
        )

    def _node(self, node: Node, seen: NodeState | None) -> NodeState:
        """A node as this server sees it, and where that says nothing special, as the leader does (`seen`)."""
        state = self._nodes.state(node)
        if state == "up" and seen is not None:
            # Where it answers here and not to the leader, its link is not there yet.
            state = seen.state if seen.state in ("up", "cut", "quarantined") else "starting"
        return NodeState(node.name, state, state == "up" and seen is not None and seen.counts, node.pid)


def _bits(keys: Container[str]) -> str:
    """One bit a key of the picture, as hexadecimal digits."""
    number = int("".join("1" if key in keys else "0" for key in PAINTED), 2)
    return f"{number:0{CELLS // 4}x}"
