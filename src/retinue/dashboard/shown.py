"""A cluster that the dashboard shows, the user's or the practice cluster: its parts and their background tasks."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping
from typing import Any

from retinue.client.pool import Pools
from retinue.client.trust import Trust
from retinue.cluster.local.cluster import Cluster
from retinue.dashboard import actions
from retinue.dashboard.events import Events
from retinue.dashboard.load import LoadGenerator
from retinue.dashboard.nodes import PolledNodes
from retinue.dashboard.replicas import Replicas
from retinue.dashboard.ticks import Ticks
from retinue.dashboard.writes import Writes
from retinue.errors import Forbidden, NotFound
from retinue.server.feed.events import Ability

log = logging.getLogger(__name__)

RESTART_DELAY_S = 2

ENDED = "This practice cluster has ended: POST /practice starts a new one."


class ShownCluster:
    """A cluster that the dashboard shows. From `start` until `stop`, it polls the nodes and relays their events.

    `cluster` has the nodes' processes, if they run on this machine. `page` is the URL below which the dashboard serves
    the routes for this cluster.
    """

    def __init__(
        self,
        urls: Mapping[str, str],
        cluster: Cluster | None,
        *,
        page: str,
        token: str = "",
        allow_faults: bool = False,
        is_practice: bool = False,
    ) -> None:
        self.is_practice = is_practice
        self._controlled = cluster if allow_faults else None
        self._pools = Pools(token, trust=Trust(cluster.ca_file if cluster else None))
        self.nodes = PolledNodes(self._pools, urls, cluster)
        self.writes = Writes(self._pools, self.nodes)
        self.load = LoadGenerator(self.writes)
        self.replicas = Replicas(self._pools, self.nodes)
        can: list[Ability] = ["practice"]
        if is_practice:
            can.append("load")
        if allow_faults:
            can += ["processes", "promote"]
        ticks = Ticks(self.nodes, self.writes, self.load)
        self.events = Events(self._pools, self.nodes, self.writes, ticks, page=page, can=can)
        self._loops: list[asyncio.Task[None]] = []
        self._acting = asyncio.Lock()

    async def start(self) -> None:
        """Poll the nodes once, and start the background tasks."""

        def watched() -> bool:
            return self.events.watched

        await self.nodes.poll()
        loops = [lambda: self.nodes.watch(watched), lambda: self.load.run(watched), self.events.run]
        self._loops = [asyncio.create_task(supervise(loop)) for loop in loops]

    async def stop(self) -> None:
        """End the event streams and the load generator, and wait for an action on a node that is in flight.

        Such an action must not hit the next run of the practice cluster.
        """
        loops, self._loops = self._loops, []
        self.events.close()
        for loop in loops:
            loop.cancel()
        async with self._acting:
            await asyncio.gather(*loops, return_exceptions=True)
        self._pools.close()

    async def perform(self, name: str, action: str, body: Mapping[str, Any]) -> dict[str, Any]:
        """Perform an action on a node, and return the body of the response. Raises `Forbidden`; see `actions`."""
        if self._controlled is None:
            raise Forbidden("This dashboard cannot control the nodes: start it with --data-dir and --allow-faults.")
        async with self._acting:
            if not self._loops:
                raise NotFound(ENDED)
            self.events.action_started(name)
            fields = await actions.perform(self._controlled, name, action, body)
            pid = self._controlled.pid(name)
        await self.nodes.poll()
        if leader := self.nodes.leader:
            await self.writes.check(leader)  # The ticks after a promotion then count the writes that it has lost.
        _, note = actions.ACTIONS[action]
        self.events.action_done(name, note)
        return {"node": name, "pid": pid} | fields


async def supervise(loop: Callable[[], Awaitable[None]]) -> None:
    """Run a background loop, and restart it after an error: the page must outlive any failure of the nodes."""
    while True:
        try:
            return await loop()
        except Exception:
            log.exception("A background task of the dashboard failed; restarting it.")
            await asyncio.sleep(RESTART_DELAY_S)
