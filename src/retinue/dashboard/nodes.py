"""The nodes that the dashboard shows: where they are, whether their processes run, and what they say when asked."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from retinue.client.exchange import NotSent, ResponseLost
from retinue.client.pool import Pools
from retinue.cluster.local import Cluster
from retinue.errors import RetinueError
from retinue.live.events import State

LOOK_S, IDLE_LOOK_S = 0.5, 3.0
"""How often each node is asked while the page is open, and while it is not."""

ANSWER_S = 1.0


@dataclass
class Node:
    """One node.

    `status` and `config` are what it answered last; empty if it did not. `refusal`: why, in its own words. `pid` and
    `paused` are known on this machine only.
    """

    name: str
    url: str
    status: Mapping[str, Any] = field(default_factory=dict)
    config: Mapping[str, Any] = field(default_factory=dict)
    refusal: str = ""
    pid: int | None = None
    paused: bool = False

    @property
    def leads(self) -> bool:
        """Whether it says that it leads."""
        return self.status.get("role") == "leader"


class Nodes:
    """All nodes of a cluster, by name. `watch` asks them again and again, `look` at once.

    `cluster`: their processes, if they run on this machine.
    """

    def __init__(self, servers: Pools, urls: Mapping[str, str], cluster: Cluster | None = None) -> None:
        self.are_local = cluster is not None
        self._servers = servers
        self._cluster = cluster
        self._by_name = {name: Node(name, url) for name, url in urls.items()}
        self._wake = {name: asyncio.Event() for name in urls}

    def __iter__(self) -> Iterator[Node]:
        return iter(self._by_name.values())

    @property
    def leader(self) -> Node | None:
        """The node that leads. An old leader that was cut off may still say so: the highest epoch counts."""
        leading = [node for node in self if node.leads]
        return max(leading, key=lambda node: int(node.status["epoch"]), default=None)

    @property
    def any(self) -> Node | None:
        """A node that answers."""
        return next((node for node in self if node.status), None)

    @property
    def why_nobody_leads(self) -> str | None:
        """What the nodes say of it; `None` if they say nothing."""
        reasons = (node.refusal or node.status.get("no_leader") for node in self)
        return next((str(reason) for reason in reasons if reason), None)

    def state(self, node: Node) -> State:
        """The state of a node, as the page names it, and as far as it can be told without the leader."""
        if self._cluster is not None and node.pid is None:
            return "down"
        if node.paused:
            return "paused"
        if not node.status and not node.refusal:
            return "down" if self._cluster is None else "starting"
        if node.status.get("quarantined"):
            return "quarantined"
        others = len(self._by_name) - 1
        return "cut" if others and len(node.config.get("cut", ())) == others else "up"

    async def watch(self, watched: Callable[[], bool]) -> None:
        """Ask all nodes until this is cancelled; a silent node holds up no other."""
        async with asyncio.TaskGroup() as group:
            for node in self:
                group.create_task(self._watch(node, watched))

    async def look(self) -> None:
        """Ask all nodes now."""
        await asyncio.gather(*(self._ask(node) for node in self))

    def hurry(self) -> None:
        """Something has happened: let `watch` ask at once."""
        for event in self._wake.values():
            event.set()

    async def _watch(self, node: Node, watched: Callable[[], bool]) -> None:
        wake = self._wake[node.name]
        while True:
            wake.clear()
            await self._ask(node)
            with suppress(TimeoutError):
                async with asyncio.timeout(LOOK_S if watched() else IDLE_LOOK_S):
                    await wake.wait()

    async def _ask(self, node: Node) -> None:
        if self._cluster is not None:
            node.pid, node.paused = self._cluster.pid(node.name), self._cluster.paused(node.name)
            if node.pid is None or node.paused:
                node.status, node.config, node.refusal = {}, {}, ""
                return
        pool = self._servers.at(node.url)
        try:
            status = (await pool.ask("GET", "/status", timeout_s=ANSWER_S)).checked().told
            config = (await pool.ask("GET", "/config", timeout_s=ANSWER_S)).checked().told
        except (NotSent, ResponseLost):
            node.status, node.config, node.refusal = {}, {}, ""
        except RetinueError as error:
            node.status, node.config, node.refusal = {}, {}, error.detail
        else:
            node.status, node.config, node.refusal = status, config, ""
