"""Requests on their way to the leader, and what becomes of the writes among them.

A leader counts what it tells its clients. What no leader can count is counted here: a write that reached nobody is
refused, and one whose answer was lost with the leader is unknown.

What was acknowledged must be there under every later leader. So the newest acknowledged version of each key of the
picture is remembered, and each new leader is asked for it before the next write goes there.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Mapping
from typing import Any

from retinue.client.exchange import NotSent, Response, ResponseLost, explained
from retinue.client.pool import Pools
from retinue.dashboard.access import READING
from retinue.dashboard.nodes import Node, Nodes
from retinue.errors import NoLeader, NotLeader
from retinue.live.canvas import PAINTED

TIMEOUT_S = 15.0
WRITING = frozenset(("PUT", "DELETE"))


class Writes:
    """Sends requests to the leader.

    `refused` and `unknown` count the writes that no leader has counted, `lost` those that were acknowledged and are not
    there any more. `holes` has the keys whose newest acknowledged value is lost.
    """

    def __init__(self, servers: Pools, nodes: Nodes) -> None:
        self.refused = 0
        self.unknown = 0
        self.lost = 0
        self.holes: set[str] = set()
        self._servers = servers
        self._nodes = nodes
        self._saved: dict[str, int] = {}
        self._epoch = 0
        self._checking = asyncio.Lock()
        self._under_way = Counter[str]()

    @property
    def under_way(self) -> int:
        """How many requests the present leader has not answered yet."""
        leader = self._nodes.leader
        return 0 if leader is None else self._under_way[leader.name]

    async def send(
        self,
        method: str,
        path: str,
        body: object = None,
        headers: Mapping[str, str] | None = None,
        timeout_s: float = TIMEOUT_S,
    ) -> Response:
        """The leader's answer to a request, whatever its status. While nobody leads, another node answers reads.

        Raises `NoLeader`, `Unreachable`, `QuorumTimeout`.
        """
        writes = method in WRITING
        node = self._nodes.leader or (self._nodes.any if method in READING else None)
        if node is None:
            self.refused += writes
            raise NoLeader(self._nodes.why_nobody_leads or "Nobody leads at present: try again in a moment.")
        if writes:
            await self.check(node)
        self._under_way[node.name] += 1
        try:
            response = await self._servers.at(node.url).ask(method, path, body, headers, timeout_s)
        except (NotSent, ResponseLost) as failure:
            self._nodes.hurry()
            self.refused += writes and isinstance(failure, NotSent)
            self.unknown += writes and isinstance(failure, ResponseLost)
            raise explained(failure, node.url, method) from None
        finally:
            self._under_way[node.name] -= 1
        if writes:
            self._note(response.told)
        return response

    def saved(self, key: str, version: int) -> None:
        """A client was told that this version of a key is saved."""
        if key in PAINTED and version > self._saved.get(key, 0):
            self._saved[key] = version
            self.holes.discard(key)

    async def check(self, leader: Node) -> None:
        """Ask a new leader for every write that is remembered, and forget those that it does not have."""
        async with self._checking:
            status = leader.status
            if status.get("epoch") == self._epoch or not status.get("serving"):
                return
            asked = dict(self._saved)  # Writes that are under way are answered meanwhile.
            try:
                lost = [key for key, version in asked.items() if not await self._has(leader, key, version)]
            except (NotSent, ResponseLost):
                return  # The next leader is asked.
            self._epoch = status["epoch"]
            self.lost += len(lost)
            for key in lost:
                if self._saved[key] == asked[key]:
                    self.holes.add(key)
                    del self._saved[key]

    async def _has(self, leader: Node, key: str, version: int) -> bool:
        """Whether this version is still the write of this key. History that is compacted was final long ago."""
        answer = await self._servers.at(leader.url).ask("GET", f"/writes/{version}", timeout_s=TIMEOUT_S)
        return answer.status != 404 and (answer.told.get("kind") is None or key in answer.told["keys"])

    def _note(self, told: Mapping[str, Any]) -> None:
        if told.get("type") == NotLeader.problem_type():
            self.refused += 1
            self._nodes.hurry()
        elif told.get("committed") and "key" in told:
            self.saved(told["key"], told["version"])
