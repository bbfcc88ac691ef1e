"""HTTP target: any running key-value server other than retinue, such as your own. Supports writes and reads."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress

from retinue.checking.diagnosis import counted
from retinue.checking.replicas import Cell
from retinue.client.exchange import NotSent, Response, ResponseLost
from retinue.client.pool import Pool
from retinue.core.events import Outcome
from retinue.errors import ClusterError, RetinueError, Unauthorized, Unreachable
from retinue.lab.targets.contract import QuorumControl, Seen, Target, Written
from retinue.lab.targets.dialects import (
    DIALECTS,
    HOW_TO_NAME,
    MS,
    Dialect,
    cells_from,
    described_dialect,
    named_dialect,
    seen_from,
    written_from,
)
from retinue.redaction import redact

PROBE_TIMEOUT_S = 5.0
TIMEOUT_S = 30.0
RESTART_TIMEOUT_S = 60.0

_ROLE_PATHS = ("/health", "/ping", "/status")
_FOLLOWING = ("follower", "replica", "secondary")
_DESCRIPTION = "/openapi.json"


async def fetch(pool: Pool, path: str, method: str = "GET") -> Response:
    """Send one request. Raises `Unreachable` if no server listens, and `ClusterError` for a non-HTTP response."""
    try:
        return await pool.request(method, path, timeout_s=PROBE_TIMEOUT_S)
    except NotSent as error:
        raise Unreachable(f"No server responds at {pool.url} ({error}): start it, or give another address.") from None
    except ResponseLost as error:
        raise ClusterError(f"The server at {pool.url} did not respond to {method} {path} ({error}).") from None


async def recognise(pool: Pool, wanted: str | None = None) -> Dialect:
    """Detect a server's dialect: `wanted`, or else the first that fits its OpenAPI description.

    Raises `SettingsError` for an unknown dialect, `ClusterError` if none fits, `Unauthorized`, and what `fetch` raises.
    """
    named = None if wanted is None else named_dialect(wanted)
    description = await fetch(pool, _DESCRIPTION)
    if description.status in (401, 403):
        raise Unauthorized(f"The server at {pool.url} needs a token: put it into RETINUE_TOKEN.")
    paths = description.json_object.get("paths")
    found = described_dialect(paths if isinstance(paths, dict) else {}, DIALECTS.values() if named is None else [named])
    if found is None and named is None:
        raise ClusterError(
            f"The server at {pool.url} does not describe its requests in {_DESCRIPTION}: name them with {HOW_TO_NAME}."
        )
    return found or named  # type: ignore[return-value]


async def _wait_for(pool: Pool) -> None:
    """Wait until a server responds."""
    while True:
        with suppress(RetinueError):
            await fetch(pool, "/health")
            return
        await asyncio.sleep(0.1)


async def is_follower(pool: Pool) -> bool:
    """Whether a server reports that it is a follower."""
    for path in _ROLE_PATHS:
        body = (await fetch(pool, path)).json_object
        role = body.get("role", body.get("node_role"))
        if isinstance(role, str):
            return role.lower() in _FOLLOWING
    return False


def _error_message(error: Exception, node: str) -> str:
    """The error message for a failed request to a node."""
    return f"{node} did not respond: {error}." if isinstance(error, NotSent | ResponseLost) else str(error)


class HttpTarget(Target):
    """A server with a known dialect, and its followers if they are known; `pools` has the leader first.

    `write_quorum`: the server's write quorum, as given by the user. `restart`: the user's command that restarts the
    server with the write quorum `{quorum}`.
    """

    def __init__(
        self, pools: Mapping[str, Pool], dialect: Dialect, write_quorum: int | None = None, restart: str = ""
    ) -> None:
        self.nodes = tuple(pools)
        self.deletes = dialect.delete is not None
        self.quorums: Sequence[int] = () if write_quorum is None else (write_quorum,)
        self.settings: QuorumControl | None = None
        if restart:
            self.quorums, self.settings = range(1, 100), self
        known = f"with {self.followers}" if len(pools) > 1 else "followers not known"
        quorum = "" if write_quorum is None else f", write quorum {write_quorum} as configured there"
        url = next(iter(pools.values())).url
        self.description = f"server at {url} that speaks the dialect {dialect}, {known}{quorum}"
        self._pools = dict(pools)
        self._dialect = dialect
        self._restart = restart
        self._leading = self.nodes[0]

    @property
    def followers(self) -> str:
        """The number of followers, as text."""
        return counted(len(self.nodes) - 1, "follower")

    async def set_quorum(self, quorum: int) -> None:
        """Restart the server with this write quorum, and wait until all its nodes respond. Raises `ClusterError`."""
        command = self._restart.replace("{quorum}", str(quorum))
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

    def now_ms(self) -> float:
        """This machine's monotonic clock."""
        return time.perf_counter() * MS

    async def leader(self) -> str | None:
        """The node at the leader's address, if it responds."""
        try:
            await fetch(self._pools[self._leading], "/health")
        except RetinueError:
            return None
        return self._leading

    # --- keys ---

    async def write(
        self,
        key: str,
        value: str | None,
        quorum: int | None = None,
        timeout_ms: float | None = None,
        request_id: str = "",
    ) -> Written:
        """Put a value or delete a key, with the write quorum that the server has."""
        return await self._write(key, value, timeout_s=TIMEOUT_S if timeout_ms is None else timeout_ms / MS + 1)

    async def _write(
        self,
        key: str,
        value: str | None,
        *,
        timeout_s: float,
        query: str = "",
        headers: Mapping[str, str] | None = None,
        acks: int | None = None,
    ) -> Written:
        """Send a write to the leader; retry once if the response names another leader."""
        begun_ms = self.now_ms()
        route = self._dialect.write if value is not None else self._dialect.delete
        assert route is not None, "experiments delete only where `deletes` is true"
        try:
            path, body = joined(route.address(key), query), route.body(key, value)
            response = await self._pools[self._leading].request(route.method, path, body, headers, timeout_s)
            if self._moved(response):
                response = await self._pools[self._leading].request(route.method, path, body, headers, timeout_s)
        except (NotSent, ResponseLost, RetinueError, UnicodeError) as error:
            outcome = Outcome.UNKNOWN if isinstance(error, ResponseLost) else Outcome.NOT_WRITTEN
            detail = _error_message(error, self._leading)
            return Written(outcome=outcome, begun_ms=begun_ms, ended_ms=self.now_ms(), detail=detail)
        return written_from(response, begun_ms, deleting=value is None, wanted_acks=acks)

    def _moved(self, response: Response) -> bool:
        """Whether a response names another leader. If so, later writes go there."""
        return False

    async def read(self, node: str, key: str, *, session: str = "", level: str = "") -> Seen:
        """Read at one node; sessions and levels are ignored."""
        return await self._read(node, key, "", TIMEOUT_S)

    async def _read(self, node: str, key: str, query: str, timeout_s: float) -> Seen:
        begun_ms = self.now_ms()
        route = self._dialect.read
        try:
            path = joined(route.address(key), query)
            response = await self._pools[node].request(route.method, path, route.body(key), timeout_s=timeout_s)
        except (NotSent, ResponseLost, RetinueError) as error:
            return Seen(begun_ms=begun_ms, ended_ms=self.now_ms(), responded=False, detail=_error_message(error, node))
        return seen_from(response, begun_ms, key)

    async def dump(self, node: str) -> dict[str, Cell]:
        """All keys of one node. Raises `ClusterError` if the dump fails."""
        route = self._dialect.dump
        try:
            return cells_from(await self._request(node, route.method, route.path))
        except ValueError as error:
            raise ClusterError(redact(f"{node} returned no dump at {route.path}: {error}")) from None

    async def _request(self, node: str, method: str, path: str, body: object = None) -> Response:
        """Send any other request to a node. Raises `ClusterError` if it does not respond."""
        pool = self._pools[node]
        try:
            return await pool.request(method, path, body, timeout_s=TIMEOUT_S)
        except (NotSent, ResponseLost) as error:
            raise ClusterError(redact(f"{node} at {pool.url} did not respond to {method} {path}: {error}.")) from None


def joined(path: str, query: str) -> str:
    """Append query parameters to a path that may already have some."""
    return f"{path}{'&' if '?' in path else '?'}{query}" if query else path
