"""The target for any running key-value server other than retinue, such as a student's. It has no versions."""

import asyncio
from collections.abc import Collection, Mapping
from contextlib import suppress
from typing import Any

from retinue.client.exchange import Response
from retinue.client.pool import Pool
from retinue.core.events import Outcome
from retinue.errors import ClusterError, RetinueError
from retinue.lab.histories.replicas import Cell
from retinue.lab.targets.contract import Seen, Written
from retinue.lab.targets.dialects import MS, Dialect, error_message, excerpt
from retinue.lab.targets.foreign.discovery import PROBE_PREFIX, Api, DiscoveryOptions, NotDiscovered, discover
from retinue.lab.targets.foreign.schemas import ReadRoute
from retinue.lab.targets.http import TIMEOUT_S, HttpTarget, fetch
from retinue.plumbing.polling import Polls

RESTART_TIMEOUT_S = 60.0


async def api_of(pools: Mapping[str, Pool], named: Dialect | None) -> Api:
    """Discover the API. A server in a named dialect can be measured even if it returns no value."""
    leader, *followers = pools.values()
    try:
        return await discover(leader, followers, DiscoveryOptions(named))
    except NotDiscovered as error:
        if named is None:
            raise
        fails = all(each.response is None or each.response.status >= 500 for each in error.attempts)
        return Api(named, unreadable="" if fails else error.detail)


class ForeignServer(HttpTarget):
    """A leader with a discovered API, and its followers if they are known. `write_quorum`: as the user gave it."""

    def __init__(self, pools: Mapping[str, Pool], api: Api, write_quorum: int | None = None) -> None:
        super().__init__(pools, api.dialect)
        self.api = api
        self.quorums = () if write_quorum is None else (write_quorum,)
        self.known_keys: set[str] = set()
        """The keys that `dump` reads one by one if the server has no route for a dump. Every write adds its key."""
        self.read_timeout_s = TIMEOUT_S
        known = f"with {self.followers}" if len(pools) > 1 else "followers not known"
        quorum = "" if write_quorum is None else f", write quorum {write_quorum} as configured there"
        url = next(iter(pools.values())).url
        self.description = f"server at {url} that speaks the dialect {api.dialect}, {known}{quorum}"
        self.unreadable = api.unreadable
        if api.reader is not None and api.follower_reader is None and len(pools) > 1:
            self.unreadable = self._cannot_read(self.nodes[1])
        self._has_acknowledged = False

    async def leader(self) -> str | None:
        """The node at the leader's address, if it responds."""
        try:
            await fetch(self._pools[self._leading], "/health")
        except RetinueError:
            return None
        return self._leading

    # --- writes ---

    async def write(
        self,
        key: str,
        value: str | None,
        quorum: int | None = None,
        timeout_ms: float | None = None,
        request_id: str = "",
    ) -> Written:
        """Put a value or delete a key, with the write quorum that the server has."""
        self.known_keys.add(key)
        return await self._write(key, value, timeout_s=TIMEOUT_S if timeout_ms is None else timeout_ms / MS + 1)

    async def write_at(self, node: str, key: str, value: str, timeout_s: float) -> Written:
        """Send a client's write to any node."""
        return await self._write(key, value, timeout_s=timeout_s, node=node)

    def _written(self, response: Response, begun_ms: float, key: str, value: str | None, acks: int | None) -> Written:
        if value is None and response.status == 404:
            return Written(outcome=Outcome.COMMITTED, begun_ms=begun_ms, ended_ms=response.ended_s * MS, absent=True)
        outcome = self.api.receipts.outcome(response, key, value)
        self._has_acknowledged |= outcome is Outcome.COMMITTED
        failure = excerpt(response) if response.status < 300 else error_message(response)
        return Written(
            outcome=outcome,
            begun_ms=begun_ms,
            ended_ms=response.ended_s * MS,
            detail="" if outcome is Outcome.COMMITTED else failure,
            status=response.status,
            response=response,
        )

    # --- reads ---

    async def read(self, node: str, key: str, *, session: str = "", level: str = "") -> Seen:
        """Read at one node; sessions and levels are ignored."""
        return await self._read(node, key, "", self.read_timeout_s)

    def reader(self, node: str) -> ReadRoute:
        """The route and the response schema for reads at a node. Raises `ClusterError` if none is known."""
        reader = self.api.reader if node == self._leading else self.api.follower_reader
        if reader is None:
            raise ClusterError(self._cannot_read(node))
        return reader

    def _cannot_read(self, node: str) -> str:
        return (
            f"{node} cannot be read: neither {self._dialect.read} nor a usual route returned a value there. Name its "
            "read in --dialect."
        )

    def _read_request(self, node: str, key: str) -> tuple[str, str, Any]:
        return super()._read_request(node, key) if self.api.reader is None else self.reader(node).request(key)

    def _cell(self, node: str, response: Response, key: str) -> Cell | None:
        if self.api.reader is None and response.status >= 500:
            raise ValueError(error_message(response))
        value = self.reader(node).value_in(response, key)
        return None if value is None else Cell(value, 0)

    async def dump(self, node: str) -> dict[str, Cell]:
        """All keys of one node; without a dump, the `known_keys`. Raises `ClusterError` if it cannot be read."""
        if self.api.reader is None and not self.unreadable and not self._has_acknowledged:
            return {}
        reader = self.reader(node)
        dumper = self.api.dumper if node == self._leading else self.api.follower_dumper
        if dumper is None:
            return await self._read_all(node, self.known_keys)
        values = await self._dump(node, dumper.route, dumper.values_in)
        values = {key: value for key, value in values.items() if not key.startswith(PROBE_PREFIX)}
        if dumper.has_deleted:
            return await self._read_all(node, values)
        return {key: Cell(value, 0) for key, value in values.items() if value not in reader.absent_values}

    async def _read_all(self, node: str, keys: Collection[str]) -> dict[str, Cell]:
        cells = {}
        for key in sorted(keys):
            seen = await self.read(node, key)
            if not seen.responded:
                raise ClusterError(f"{node} did not return the key {key}: {seen.detail}")
            if seen.cell is not None:
                cells[key] = seen.cell
        return cells


class Restarter:
    """Changes the write quorum with the user's `command`, which restarts the server with the quorum `{quorum}`."""

    def __init__(self, command: str, pools: Mapping[str, Pool]) -> None:
        self._command = command
        self._pools = pools

    async def set_quorum(self, quorum: int) -> None:
        """Restart the server with this write quorum, and wait until all its nodes respond. Raises `ClusterError`."""
        command = self._command.replace("{quorum}", str(quorum))
        named = f"the command for quorum {quorum}"  # It is not quoted, because it may hold secrets.
        devnull = asyncio.subprocess.DEVNULL
        process = await asyncio.create_subprocess_shell(command, stdin=devnull, stdout=devnull, stderr=devnull)
        try:
            async with asyncio.timeout(RESTART_TIMEOUT_S):
                if await process.wait():
                    raise ClusterError(f"--restart: {named} ended with exit code {process.returncode}.")
                for pool in self._pools.values():
                    await _wait_for(pool)
        except TimeoutError:
            raise ClusterError(
                f"--restart: not all nodes responded {RESTART_TIMEOUT_S:g} s after {named} began. It must start the "
                "server in the background and then exit."
            ) from None


async def _wait_for(pool: Pool) -> None:
    """Wait until a server responds."""
    async for _ in Polls(0.1):
        with suppress(RetinueError):
            await fetch(pool, "/health")
            return
