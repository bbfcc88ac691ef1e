"""The base class of HTTP targets. It sends requests by the routes of a dialect; subclasses interpret the responses."""

import time
from abc import abstractmethod
from collections.abc import Callable, Mapping
from typing import Any

from retinue.client.exchange import NotSent, Response, ResponseLost
from retinue.client.pool import Pool
from retinue.core.events import Outcome
from retinue.errors import ClusterError, RetinueError, Unreachable
from retinue.lab.histories.diagnosis import counted
from retinue.lab.histories.replicas import Cell
from retinue.lab.targets.contract import Seen, Target, Written
from retinue.lab.targets.dialects import MS, Dialect, Route
from retinue.plumbing.redaction import redact

PROBE_TIMEOUT_S = 5.0
TIMEOUT_S = 30.0

_ROLE_PATHS = ("/health", "/ping", "/status")
_FOLLOWING = ("follower", "replica", "secondary")


async def fetch(pool: Pool, path: str, method: str = "GET") -> Response:
    """Send one request. Raises `Unreachable` if no server listens, and `ClusterError` for a non-HTTP response."""
    try:
        return await pool.request(method, path, timeout_s=PROBE_TIMEOUT_S)
    except NotSent as error:
        raise Unreachable(f"No server responds at {pool.url} ({error}): {error.remedy}.") from None
    except ResponseLost as error:
        raise ClusterError(f"The server at {pool.url} did not respond to {method} {path} ({error}).") from None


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
    """A server with a known dialect, and its followers if they are known; `pools` has the leader first."""

    def __init__(self, pools: Mapping[str, Pool], dialect: Dialect) -> None:
        self.nodes = tuple(pools)
        self.deletes = dialect.delete is not None
        self._pools = dict(pools)
        self._dialect = dialect
        self._leading = self.nodes[0]

    @property
    def followers(self) -> str:
        """The number of followers, as text."""
        return counted(len(self.nodes) - 1, "follower")

    def now_ms(self) -> float:
        """This machine's monotonic clock."""
        return time.perf_counter() * MS

    async def _write(
        self,
        key: str,
        value: str | None,
        *,
        timeout_s: float,
        query: str = "",
        headers: Mapping[str, str] | None = None,
        acks: int | None = None,
        node: str = "",
    ) -> Written:
        """Send a write to `node`, or else to the leader; retry once if the response names another leader."""
        begun_ms = self.now_ms()
        route = self._dialect.write if value is not None else self._dialect.delete
        assert route is not None, "experiments delete only where `deletes` is true"
        try:
            path, body = joined(route.address(key, value), query), route.body(key, value)
            response = await self._pools[node or self._leading].request(route.method, path, body, headers, timeout_s)
            if self._moved(response):
                response = await self._pools[self._leading].request(route.method, path, body, headers, timeout_s)
        except (NotSent, ResponseLost, RetinueError, UnicodeError) as error:
            outcome = Outcome.UNKNOWN if isinstance(error, ResponseLost) else Outcome.NOT_WRITTEN
            detail = _error_message(error, node or self._leading)
            return Written(outcome=outcome, begun_ms=begun_ms, ended_ms=self.now_ms(), detail=detail)
        return self._written(response, begun_ms, key, value, acks)

    @abstractmethod
    def _written(self, response: Response, begun_ms: float, key: str, value: str | None, acks: int | None) -> Written:
        """Interpret the response to a write that requested `acks` acknowledgements."""

    def _moved(self, response: Response) -> bool:
        """Whether a response names another leader. If so, later writes go there."""
        return False

    async def _read(self, node: str, key: str, query: str, timeout_s: float) -> Seen:
        begun_ms = self.now_ms()
        try:
            method, path, body = self._read_request(node, key)
            response = await self._pools[node].request(method, joined(path, query), body, timeout_s=timeout_s)
        except (NotSent, ResponseLost, RetinueError) as error:
            return Seen(begun_ms=begun_ms, ended_ms=self.now_ms(), responded=False, detail=_error_message(error, node))
        ended_ms = response.ended_s * MS
        try:
            cell = self._cell(node, response, key)
        except (ValueError, RetinueError) as error:
            return Seen(
                begun_ms=begun_ms, ended_ms=ended_ms, responded=False, detail=str(error), status=response.status
            )
        session = response.headers.get("retinue-session", "")
        return Seen(begun_ms=begun_ms, ended_ms=ended_ms, responded=True, cell=cell, session=session)

    def _read_request(self, node: str, key: str) -> tuple[str, str, Any]:
        """Method, path and body of a read."""
        route = self._dialect.read
        return route.method, route.address(key), route.body(key)

    @abstractmethod
    def _cell(self, node: str, response: Response, key: str) -> Cell | None:
        """Interpret the response to a read. Raises `ValueError` with a message for the user if the read failed."""

    async def _dump[T](self, node: str, route: Route, parse: Callable[[Response], T]) -> T:
        """Request and parse the dump of one node. Raises `ClusterError` if it fails."""
        try:
            return parse(await self._request(node, route.method, route.path))
        except ValueError as error:
            raise ClusterError(redact(f"{node} returned no dump at {route.path}: {error}")) from None

    async def _request(self, node: str, method: str, path: str, body: object = None) -> Response:
        """Send a request with this method and path to a node. Raises `ClusterError` if it does not respond."""
        pool = self._pools[node]
        try:
            return await pool.request(method, path, body, timeout_s=TIMEOUT_S)
        except (NotSent, ResponseLost) as error:
            raise ClusterError(redact(f"{node} at {pool.url} did not respond to {method} {path}: {error}.")) from None


def joined(path: str, query: str) -> str:
    """Append query parameters to a path that may already have some."""
    return f"{path}{'&' if '?' in path else '?'}{query}" if query else path
