"""Node polling: the URL, process state, status and settings of each node that the dashboard shows."""

import asyncio
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from retinue.client.exchange import NotSent, ResponseLost
from retinue.client.pool import Pools
from retinue.client.trust import Trust
from retinue.cluster.local.cluster import Cluster
from retinue.cluster.local.network import NetworkRecord
from retinue.dashboard.newest import newest_of
from retinue.errors import ClusterError, RetinueError, SettingsError
from retinue.server.feed.events import State

POLL_S, IDLE_POLL_S = 0.5, 3.0
"""Poll interval while the page is open, and while it is not."""

POLL_TIMEOUT_S = 1.0


@dataclass(eq=False)
class PolledNode:
    """The last polled state of one node."""

    name: str
    url: str
    status: Mapping[str, Any] = field(default_factory=dict)
    """The last response to `GET /status`; empty if the poll failed."""
    config: Mapping[str, Any] = field(default_factory=dict)
    """The last response to `GET /config`; empty if the poll failed."""
    refusal: str = ""
    """The node's error message, if it refused the poll."""
    pid: int | None = None
    """The process id. Like `paused`, it is known only for local nodes."""
    paused: bool = False
    wake: asyncio.Event = field(default_factory=asyncio.Event)
    """Set to poll the node without waiting for the interval."""

    @property
    def leads(self) -> bool:
        """Whether the node reports that it is the leader."""
        return self.status.get("role") == "leader"


class PolledNodes:
    """All nodes of a cluster. `watch` polls them periodically, `poll` once."""

    def __init__(self, pools: Pools, urls: Mapping[str, str], cluster: Cluster | None = None) -> None:
        self.are_local = cluster is not None
        self._pools = pools
        self._cluster = cluster
        """The nodes' processes, if they run on this machine."""
        self._nodes = [PolledNode(name, url) for name, url in urls.items()]
        self._follow_members()

    def __iter__(self) -> Iterator[PolledNode]:
        return iter(self._nodes)

    @property
    def leader(self) -> PolledNode | None:
        """The leader. A partitioned old leader may still claim the role, so the highest epoch wins."""
        leading = [node for node in self if node.leads]
        return max(leading, key=lambda node: int(node.status["epoch"]), default=None)

    @property
    def newest(self) -> PolledNode | None:
        """The node with the newest data among those that respond."""
        status = newest_of([node.status for node in self if node.status])
        return next((node for node in self if node.status is status), None)

    @property
    def why_nobody_leads(self) -> str | None:
        """The reason that a node reports for having no leader; `None` if none does."""
        reasons = (node.refusal or node.status.get("no_leader") for node in self)
        return next((str(reason) for reason in reasons if reason), None)

    def state(self, node: PolledNode) -> State:
        """The state of a node, as far as it is known without the leader."""
        if self._cluster is not None and node.pid is None:
            return "down"
        if node.paused:
            return "paused"
        if not node.status and not node.refusal:
            return "down" if self._cluster is None else "starting"
        if node.status.get("quarantined"):
            return "quarantined"
        others = len(self._nodes) - 1
        if not others or len(node.config.get("cut", ())) < others:
            return "up"
        # A node also has no link left if all other nodes are isolated, but then healing it would not help.
        network = NetworkRecord() if self._cluster is None else self._cluster.network
        return "up" if network.partitions and not network.is_isolated(node.name) else "cut"

    async def watch(self, watched: Callable[[], bool]) -> None:
        """Poll all nodes until cancelled; an unresponsive node does not delay the others."""
        async with asyncio.TaskGroup() as group:
            tasks: dict[PolledNode, asyncio.Task[None]] = {}
            while True:
                self._follow_members()
                for node in tasks.keys() - set(self):
                    tasks.pop(node).cancel()
                for node in set(self) - tasks.keys():
                    tasks[node] = group.create_task(self._watch(node, watched))
                await asyncio.sleep(POLL_S if watched() else IDLE_POLL_S)

    def _follow_members(self) -> None:
        """Update the polled nodes from the present members of a local cluster.

        A former member is dropped, because it must get no request that carries the token.
        """
        if (cluster := self._cluster) is not None:
            with suppress(ClusterError, SettingsError):
                cluster.reload()
                if token := cluster.health.token:  # `retinue rotate` changes it, and the CA.
                    self._pools.change_token(token, Trust(cluster.ca_file))
            trust = self._pools.trust
            trust.directories = {**cluster.health.directories, **trust.directories}
            nodes = (PolledNode(name, cluster.url(name)) for name in cluster.names)
            known = {(node.name, node.url): node for node in self}
            self._nodes = [known.get((node.name, node.url), node) for node in nodes]

    async def poll(self) -> None:
        """Poll all nodes now."""
        await asyncio.gather(*(self._poll_node(node) for node in self))

    def poll_soon(self) -> None:
        """Make `watch` poll without waiting for its interval."""
        for node in self:
            node.wake.set()

    async def _watch(self, node: PolledNode, watched: Callable[[], bool]) -> None:
        wake = node.wake
        while True:
            wake.clear()
            await self._poll_node(node)
            with suppress(TimeoutError):
                async with asyncio.timeout(POLL_S if watched() else IDLE_POLL_S):
                    await wake.wait()

    async def _poll_node(self, node: PolledNode) -> None:
        if self._cluster is not None:
            if node.name not in self._cluster.names:
                return
            node.pid, node.paused = self._cluster.pid(node.name), self._cluster.paused(node.name)
            if node.pid is None or node.paused:
                node.status, node.config, node.refusal = {}, {}, ""
                return
        pool = self._pools.at(node.url)
        try:
            status = (await pool.request("GET", "/status", timeout_s=POLL_TIMEOUT_S)).checked().json_object
            config = (await pool.request("GET", "/config", timeout_s=POLL_TIMEOUT_S)).checked().json_object
        except NotSent, ResponseLost:
            node.status, node.config, node.refusal = {}, {}, ""
        except RetinueError as error:
            node.status, node.config, node.refusal = {}, {}, error.detail
        else:
            node.status, node.config, node.refusal = status, config, ""
            if self._cluster is None and status.get("cluster_id"):
                node.name = str(status["node"])
