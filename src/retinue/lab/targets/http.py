"""A running server that is no retinue cluster, such as your own: it can be written to and read."""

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

PROBE_PATIENCE_S = 5.0
PATIENCE_S = 30.0
RESTART_PATIENCE_S = 60.0

_ROLE_PATHS = ("/health", "/ping", "/status")
_FOLLOWING = ("follower", "replica", "secondary")
_DESCRIPTION = "/openapi.json"


async def ask(pool: Pool, path: str, method: str = "GET") -> Response:
    """The answer to one question. Raises `Unreachable` when no server listens, `ClusterError` for what is not HTTP."""
    try:
        return await pool.ask(method, path, timeout_s=PROBE_PATIENCE_S)
    except NotSent as error:
        raise Unreachable(f"No server answers at {pool.url} ({error}): start it, or give another address.") from None
    except ResponseLost as error:
        raise ClusterError(f"The server at {pool.url} did not answer {method} {path} ({error}).") from None


async def recognise(pool: Pool, wanted: str | None = None) -> Dialect:
    """The dialect of a server: `wanted`, or else the first dialect that fits its OpenAPI description.

    Raises `SettingsError` for an unknown dialect, `ClusterError` when none fits, `Unauthorized`, and what `ask` raises.
    """
    named = None if wanted is None else named_dialect(wanted)
    description = await ask(pool, _DESCRIPTION)
    if description.status in (401, 403):
        raise Unauthorized(f"The server at {pool.url} needs a token: put it into RETINUE_TOKEN.")
    paths = description.told.get("paths")
    found = described_dialect(paths if isinstance(paths, dict) else {}, DIALECTS.values() if named is None else [named])
    if found is None and named is None:
        raise ClusterError(
            f"The server at {pool.url} does not describe its requests in {_DESCRIPTION}: name them with {HOW_TO_NAME}."
        )
    return found or named  # type: ignore[return-value]


async def _wait_for(pool: Pool) -> None:
    """Wait until a server answers."""
    while True:
        with suppress(RetinueError):
            await ask(pool, "/health")
            return
        await asyncio.sleep(0.1)


async def follows(pool: Pool) -> bool:
    """Whether a server says that it is a follower."""
    for path in _ROLE_PATHS:
        told = (await ask(pool, path)).told
        role = told.get("role", told.get("node_role"))
        if isinstance(role, str):
            return role.lower() in _FOLLOWING
    return False


def _why(error: Exception, node: str) -> str:
    """Why a request to a node has no answer, one sentence."""
    return f"{node} did not answer: {error}." if isinstance(error, NotSent | ResponseLost) else str(error)


class HttpTarget(Target):
    """A server that speaks a dialect, and its followers where they are known; `pools` has the leader first.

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
        """How many there are, in words."""
        return counted(len(self.nodes) - 1, "follower")

    async def set_quorum(self, quorum: int) -> None:
        """Restart the server with this write quorum, and wait until all its nodes answer. Raises `ClusterError`."""
        command = self._restart.replace("{quorum}", str(quorum))
        named = f"the command for quorum {quorum}"  # It is not quoted, because it may hold secrets.
        nowhere = asyncio.subprocess.DEVNULL
        process = await asyncio.create_subprocess_shell(command, stdin=nowhere, stdout=nowhere, stderr=nowhere)
        try:
            async with asyncio.timeout(RESTART_PATIENCE_S):
                if await process.wait():
                    raise ClusterError(f"--restart: {named} ended with exit code {process.returncode}.")
                for pool in self._pools.values():
                    await _wait_for(pool)
        except TimeoutError:
            raise ClusterError(
                f"--restart: not all nodes answered {RESTART_PATIENCE_S:g} s after {named} began. It has to start "
                "the server in the background, and then end."
            ) from None

    def now_ms(self) -> float:
        """The clock of all answers: this machine's monotonic clock."""
        return time.perf_counter() * MS

    async def leader(self) -> str | None:
        """The node at the address of the leader, if it answers."""
        try:
            await ask(self._pools[self._leading], "/health")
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
        return await self._write(key, value, patience_s=PATIENCE_S if timeout_ms is None else timeout_ms / MS + 1)

    async def _write(
        self,
        key: str,
        value: str | None,
        *,
        patience_s: float,
        query: str = "",
        headers: Mapping[str, str] | None = None,
        acks: int | None = None,
    ) -> Written:
        """Send a write to the leader, and once more if the answer says that another node leads."""
        begun_ms = self.now_ms()
        form = self._dialect.write if value is not None else self._dialect.delete
        assert form is not None, "experiments delete only where `deletes` is true"
        try:
            path, body = joined(form.address(key), query), form.body(key, value)
            reply = await self._pools[self._leading].ask(form.method, path, body, headers, patience_s)
            if self._moved(reply):
                reply = await self._pools[self._leading].ask(form.method, path, body, headers, patience_s)
        except (NotSent, ResponseLost, RetinueError, UnicodeError) as error:
            outcome = Outcome.UNKNOWN if isinstance(error, ResponseLost) else Outcome.NOT_WRITTEN
            detail = _why(error, self._leading)
            return Written(outcome=outcome, begun_ms=begun_ms, ended_ms=self.now_ms(), detail=detail)
        return written_from(reply, begun_ms, deleting=value is None, wanted_acks=acks)

    def _moved(self, reply: Response) -> bool:
        """Whether an answer names another leader. If so, writes go there from now on."""
        return False

    async def read(self, node: str, key: str, *, session: str = "", level: str = "") -> Seen:
        """Read at one node, which knows neither sessions nor levels."""
        return await self._read(node, key, "", PATIENCE_S)

    async def _read(self, node: str, key: str, query: str, patience_s: float) -> Seen:
        begun_ms = self.now_ms()
        form = self._dialect.read
        try:
            path = joined(form.address(key), query)
            reply = await self._pools[node].ask(form.method, path, form.body(key), timeout_s=patience_s)
        except (NotSent, ResponseLost, RetinueError) as error:
            return Seen(begun_ms=begun_ms, ended_ms=self.now_ms(), answered=False, detail=_why(error, node))
        return seen_from(reply, begun_ms, key)

    async def dump(self, node: str) -> dict[str, Cell]:
        """Everything one node has. Raises `ClusterError` when it does not tell."""
        form = self._dialect.dump
        try:
            return cells_from(await self._ask(node, form.method, form.path))
        except ValueError as error:
            raise ClusterError(redact(f"{node} does not show its keys at {form.path}: {error}")) from None

    async def _ask(self, node: str, method: str, path: str, body: object = None) -> Response:
        """Any other request to a node. Raises `ClusterError` when it does not answer."""
        pool = self._pools[node]
        try:
            return await pool.ask(method, path, body, timeout_s=PATIENCE_S)
        except (NotSent, ResponseLost) as error:
            raise ClusterError(redact(f"{node} at {pool.url} did not answer {method} {path}: {error}.")) from None


def joined(path: str, query: str) -> str:
    """A path that may have a query, with more parameters."""
    return f"{path}{'&' if '?' in path else '?'}{query}" if query else path
