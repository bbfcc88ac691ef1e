"""Recording clients of real nodes, and a background load of them."""

import asyncio
import threading
import time
from collections.abc import Sequence
from types import TracebackType
from typing import Self

from retinue.client.asynchronous import AsyncClient
from retinue.client.exchange import NotSent, Response, ResponseLost, quoted
from retinue.client.pool import Pools
from retinue.client.writing import WriteOptions
from retinue.cluster.local.cluster import Cluster
from retinue.errors import NOT_WRITTEN, UNKNOWN, ConditionFailed, KeyNotFound, RetinueError
from retinue.lab.histories.history import ABSENT, Level, Operation, OperationOutcome
from retinue.lab.histories.recording import Observation, OperationMix, RecordingClient, run_workload
from tests.waiting import wait_until

REFUSED_STATUSES = (403, 503, 504)
"""The statuses with which a node may refuse a read."""


def fate_of(error: RetinueError) -> OperationOutcome:
    """The outcome of a failed operation. Every error must state one."""
    assert error.outcome in (NOT_WRITTEN, UNKNOWN), repr(error)
    assert error.outcome == UNKNOWN or not error.fields.get("version"), f"a refusal with a version: {error.fields}"
    return OperationOutcome.UNKNOWN if error.outcome == UNKNOWN else OperationOutcome.FAILED


class HttpEndpoint:
    """Real nodes behind a recording client. An `AsyncClient` finds the leader; session reads go to any node.

    The client knows the nodes `named`, and retries for `retry_s` seconds.
    """

    idempotent = True

    def __init__(self, cluster: Cluster, named: Sequence[str], retry_s: float) -> None:
        addresses = ",".join(cluster.url(name) for name in named)
        self._client = AsyncClient(addresses, retry=retry_s > 0, timeout_s=retry_s or 4.0)
        self._pools = Pools()
        self._cluster = cluster

    def now_ms(self) -> float:
        return time.monotonic() * 1000

    def leading(self) -> str:
        """Not needed: the client finds the leader."""
        return ""

    async def request(self, node: str, method: str, path: str, body: object = None) -> Response:
        return await self._pools.at(self._cluster.url(node)).request(method, path, body)

    async def close(self) -> None:
        await self._client.close()
        self._pools.close()

    async def write(
        self, key: str, value: str | None, *, expected: int | None, timeout_ms: float, request_id: str
    ) -> Observation:
        # The id is automatic. Without `is_own` it would count as a repeat, and every refusal be recorded as unknown.
        options, router = WriteOptions(timeout_ms=timeout_ms, request_id=request_id, is_own=True), self._client._router
        if value is None:
            write = router.delete(key, **options)
        else:
            write = router.put(key, value, if_version=expected or None, if_absent=expected == ABSENT, **options)
        try:
            receipt = await self._client._write("", write)
        except (ConditionFailed, KeyNotFound) as refusal:
            current = refusal.fields.get("current")
            return Observation(OperationOutcome.CONDITION_FAILED, current if isinstance(current, int) else 0)
        except RetinueError as error:
            return Observation(fate_of(error))
        return Observation(OperationOutcome.OK, receipt.version, session=receipt.session)

    async def read(self, node: str, key: str, *, level: Level, session: str) -> Observation:
        if level is Level.SESSION:
            return await self._read_at(node, key, session)
        try:
            found = await self._client.get(key, read=level.value)
        except RetinueError as error:
            return Observation(fate_of(error))
        return (
            Observation(OperationOutcome.OK)
            if found is None
            else Observation(OperationOutcome.OK, found.version, found.value)
        )

    async def _read_at(self, node: str, key: str, session: str) -> Observation:
        """Read from this node with this session token."""
        try:
            response = await self.request(node, "GET", f"/kv/{quoted(key)}?timeout_ms=4000&min_version={session}")
        except NotSent, ResponseLost:
            return Observation(OperationOutcome.FAILED)
        assert response.status in (200, 404, *REFUSED_STATUSES), response.body
        fate = OperationOutcome.FAILED if response.status in REFUSED_STATUSES else OperationOutcome.OK
        return Observation(
            fate,
            response.json_object.get("version", 0),
            response.json_object.get("value"),
            response.headers.get("retinue-session", ""),
        )


class NodesClient(RecordingClient):
    """A recording client of real nodes."""

    def __init__(
        self, name: str, cluster: Cluster, history: list[Operation], named: Sequence[str], retry_s: float = 0
    ) -> None:
        self._http = HttpEndpoint(cluster, named, retry_s)
        super().__init__(name, self._http, history)

    async def request(self, node: str, method: str, path: str, body: object = None) -> Response:
        """Any other request; not recorded."""
        return await self._http.request(node, method, path, body)

    async def close(self) -> None:
        """Close the connections."""
        await self._http.close()


class Load:
    """Clients that read and write a few keys in a background thread, until the `with` block ends.

    They find the leader themselves, and record into `history`. Client and key names start with `name`.

    Every second one retries for a long time, the others for `retry_s`. With the default, a stall of the machine makes
    their operations fail. With 0 they wait for seconds but never retry, so each failure that they record is a node's.
    """

    def __init__(
        self, cluster: Cluster, history: list[Operation], name: str, clients: int = 8, retry_s: float = 0.5
    ) -> None:
        self.cluster = cluster
        self.history = history
        self.name = name
        self.ended = False
        self._clients = clients
        self._retry_s = retry_s
        self._error: BaseException | None = None
        self._thread = threading.Thread(target=self._run, name="load")

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.ended = True
        self._thread.join()
        if self._error is not None and error is None:
            raise self._error

    def acknowledged(self) -> int:
        """Writes that were acknowledged so far."""
        return sum(op.is_write and op.ok for op in list(self.history))

    def wait_for_writes(self, count: int) -> None:
        """Wait until `count` more writes have been acknowledged."""
        wanted = self.acknowledged() + count
        wait_until(lambda: self._error is not None or self.acknowledged() >= wanted, f"{count} more writes")

    def _run(self) -> None:
        try:
            asyncio.run(self.drive())
        except BaseException as error:  # re-raised in __exit__
            self._error = error

    async def drive(self) -> None:
        """Read and write until the end."""
        await asyncio.gather(*(self._drive(number) for number in range(self._clients)))

    async def _drive(self, number: int) -> None:
        names = self.cluster.names
        retry_s = self._retry_s if number % 2 else 10
        client = NodesClient(f"{self.name}c{number}", self.cluster, self.history, names, retry_s)
        levels = (Level.STRONG, Level.COMMITTED, Level.COMMITTED)
        mix = OperationMix(levels, put_share=0.45, conditional_share=0.15, pause_ms=5)
        try:
            await run_workload(
                client, [f"{self.name}key{number}" for number in range(6)], names, mix, lambda: self.ended
            )
        finally:
            await client.close()
