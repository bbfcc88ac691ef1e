"""Node polling: the URL, process state, status and settings of each node that the dashboard shows."""

import asyncio
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

import msgspec

from retinue.client.exchange import NotSent, ResponseLost, explained
from retinue.client.pool import Pools
from retinue.client.trust import Trust
from retinue.cluster.local.cluster import Cluster
from retinue.cluster.local.network import NetworkRecord
from retinue.dashboard.newest import leader_of, newest_of
from retinue.errors import ClusterError, RetinueError, SettingsError
from retinue.server.feed.events import MemberAddress, State

POLL_S, IDLE_POLL_S = 0.5, 3.0
"""Poll interval while the page is open, and while it is not."""

POLL_TIMEOUT_S = 3.0
"""A node counts as silent after this time. A healthy one may need more than a second on a busy machine."""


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
    failure: str = ""
    """Why the node last failed to respond."""
    pid: int | None = None
    """The process id. Like `paused`, it is known only for local nodes."""
    paused: bool = False
    responded_pid: int | None = None
    """The process that has last responded. While `pid` is another, the node is starting."""
    wake: asyncio.Event = field(default_factory=asyncio.Event)
    """Set to poll the node without waiting for the interval."""


class PolledNodes:
    """All nodes of a cluster. `watch` polls them periodically, `poll` once.

    Every view of the page takes the leader and the nodes' states from here.
    """

    def __init__(self, pools: Pools, urls: Mapping[str, str], cluster: Cluster | None = None) -> None:
        self.are_local = cluster is not None
        self._pools = pools
        self._cluster = cluster
        """The nodes' processes, if they run on this machine."""
        self._nodes = [PolledNode(name, url) for name, url in urls.items()]
        self._reported_members: list[MemberAddress] = []
        self._follow_members()

    def __iter__(self) -> Iterator[PolledNode]:
        return iter(self._nodes)

    @property
    def members(self) -> list[MemberAddress]:
        """The members of the cluster. Those of a remote cluster may be more than the polled nodes."""
        return self._reported_members or [MemberAddress(node.name, node.url) for node in self]

    @property
    def leader_name(self) -> str | None:
        """The name of the leader, which need not be among the polled nodes."""
        name = leader_of([node.status for node in self if node.status])
        is_stopped = any(node.name == name and self._stopped_state(node) for node in self)
        return None if is_stopped else name  # The followers need a moment to notice that.

    @property
    def leader(self) -> PolledNode | None:
        """The leader, if it is among the polled nodes."""
        name = self.leader_name
        return next((node for node in self if node.name == name), None)

    @property
    def nobody_leads(self) -> bool:
        """Whether it is known that there is no leader. It is not if all nodes are silent for no known reason."""
        is_known = any(node.status for node in self) or all(self._stopped_state(node) for node in self)
        return is_known and self.leader_name is None

    @property
    def newest(self) -> PolledNode | None:
        """The node with the newest data among those that respond."""
        status = newest_of([node.status for node in self if node.status])
        return next((node for node in self if node.status is status), None)

    @property
    def why_nobody_leads(self) -> str | None:
        """The reason that a node reports for having no leader, or why no remote node responds; else `None`."""
        reasons = [node.refusal or node.status.get("no_leader") for node in self]
        if not self.are_local and not any(node.status for node in self):
            reasons += [f"No node responds. {node.failure}" for node in self]
        return next((str(reason) for reason in reasons if reason), None)

    def state(self, node: PolledNode) -> State:
        """The state of a node, from its process, its own status, and whether the leader reaches it."""
        if stopped := self._stopped_state(node):
            return stopped
        if node.status.get("quarantined"):
            return "quarantined"
        if self._is_cut_off(node):
            return "cut"
        responds = bool(node.status or node.refusal)
        if not responds and node.pid != node.responded_pid:
            return "starting"
        leader = self.leader
        followers = [] if leader is None or self._is_cut_off(leader) else leader.status.get("followers", [])
        is_reached = next((each["state"] != "unreachable" for each in followers if each["name"] == node.name), responds)
        return "up" if is_reached else "unreachable"

    def _stopped_state(self, node: PolledNode) -> State | None:
        """The state of a node whose process is known not to run."""
        if self.are_local and node.pid is None:
            return "down"
        return "paused" if node.paused else None

    def _is_cut_off(self, node: PolledNode) -> bool:
        others = len(node.status.get("members", ())) - 1
        if others < 1 or len(node.config["cut"]) < others:
            return False
        # A node also has no link left if all other nodes are isolated, but then healing it would not help.
        network = NetworkRecord() if self._cluster is None else self._cluster.network
        return not network.partitions or network.is_isolated(node.name)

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
        except (NotSent, ResponseLost) as failure:
            node.status, node.config, node.refusal = {}, {}, ""
            node.failure = explained(failure, node.url, "GET").detail
        except RetinueError as error:
            node.status, node.config, node.refusal = {}, {}, error.detail
        else:
            node.status, node.config, node.refusal, node.responded_pid = status, config, "", node.pid
            if self._cluster is None and status.get("cluster_id"):
                node.name = str(status["node"])
                if node is self.newest:
                    self._reported_members = msgspec.convert(status["members"], list[MemberAddress])
