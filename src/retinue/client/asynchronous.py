"""`AsyncClient`: the asyncio client. `pool.py` has its transport."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Mapping
from functools import partial
from types import TracebackType
from typing import Any, Self, TypeVar, Unpack

from retinue.client.admission import Admission
from retinue.client.arguments import access_token, whole_number
from retinue.client.exchange import (
    NotSent,
    Request,
    Response,
    ResponseLost,
)
from retinue.client.loops import PerLoop
from retinue.client.pool import AsyncEventStream, Pools
from retinue.client.router import KeyValue, Listing, Router, Steps, WriteOptions, WriteReceipt
from retinue.client.watching import ClientClosed, KeyChange, Watching
from retinue.errors import SettingsError
from retinue.tokens import checked

DEFAULT_MAX_IN_FLIGHT = 100

T = TypeVar("T")


class AsyncClient:
    """A client of a retinue cluster for asyncio. It takes the arguments of `Client`, and does the same.

    At most `max_in_flight` writes and as many reads run at a time, each on a connection; the others wait their turn.
    Several event loops may use one client, at once or one after another. Each has its own connections and limit.
    """

    def __init__(
        self,
        nodes: str | Iterable[str],
        *,
        token: str = "",
        timeout_s: float = 10.0,
        retry: bool = True,
        max_in_flight: int = DEFAULT_MAX_IN_FLIGHT,
    ) -> None:
        token, limit = checked(access_token(token)), whole_number(max_in_flight, "max_in_flight")
        if limit < 1:
            raise SettingsError(f"max_in_flight must be 1 or more, not {limit}.")
        self._rules = Router(nodes, shows_token=bool(token), timeout_s=timeout_s, retry=retry)
        self._loops = PerLoop(partial(_LoopState, token, limit, self._rules.timeout_s))

    async def put(
        self,
        key: str,
        value: object,
        *,
        if_version: int | str | None = None,
        if_absent: bool = False,
        **options: Unpack[WriteOptions],
    ) -> WriteReceipt:
        """As `Client.put`."""
        return await self._write(self._rules.put(key, value, if_version=if_version, if_absent=if_absent, **options))

    async def get(self, key: str, *, read: str = "", min_version: str | int = "") -> KeyValue | None:
        """As `Client.get`."""
        return await self._read(self._rules.get(key, read=read, min_version=min_version))

    async def delete(
        self, key: str, *, if_version: int | str | None = None, **options: Unpack[WriteOptions]
    ) -> WriteReceipt:
        """As `Client.delete`."""
        return await self._write(self._rules.delete(key, if_version=if_version, **options))

    async def scan(self, prefix: str = "", *, after: str = "", limit: int | None = None) -> Listing:
        """As `Client.scan`."""
        return await self._read(self._rules.scan(prefix, after=after, limit=limit))

    async def batch(
        self, puts: Mapping[str, object], deletes: Iterable[str] = (), **options: Unpack[WriteOptions]
    ) -> WriteReceipt:
        """As `Client.batch`."""
        return await self._write(self._rules.batch(puts, deletes, **options))

    async def watch(self, prefix: str = "", *, since: int | None = None) -> AsyncGenerator[KeyChange, None]:
        """As `Client.watch`."""
        servers = (await self._loops.get()).servers
        watching, stream = Watching(self._rules, prefix, since), AsyncEventStream(servers)

        async def send(request: Request) -> Response:
            if servers.closed:
                raise ClientClosed
            return await stream.send(request)

        try:
            while not servers.closed:
                for change in await _perform(watching.connect(), send):
                    yield change
                while piece := await stream.read():
                    for change in watching.feed(piece):
                        yield change
        except ClientClosed:
            return
        finally:
            stream.close()

    async def status(self) -> dict[str, Any]:
        """As `Client.status`."""
        return await self.request("GET", "/status")

    async def request(
        self, method: str, path: str, body: object = None, *, timeout_s: float | None = None
    ) -> dict[str, Any]:
        """As `Client.request`."""
        perform = self._read if method.upper() == "GET" else self._write
        return await perform(self._rules.request(method, path, body, timeout_s))

    async def close(self) -> None:
        """Close the connections, and end the watches."""
        self._loops.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

    async def _read(self, steps: Steps[T]) -> T:
        state = await self._loops.get()
        async with state.reads:
            return await _perform(steps, state.servers.send)

    async def _write(self, steps: Steps[T]) -> T:
        state = await self._loops.get()
        async with state.writes:
            return await _perform(steps, state.servers.send)


class _LoopState:
    """What a client has in one event loop. Reads have their own limit, so they go on while writes wait for a leader."""

    def __init__(self, token: str, max_in_flight: int, timeout_s: float) -> None:
        self.servers = Pools(token)
        self.reads, self.writes = Admission(max_in_flight, timeout_s), Admission(max_in_flight, timeout_s)

    def close(self) -> None:
        self.servers.close()


async def _perform(steps: Steps[T], send: Callable[[Request], Awaitable[Response]]) -> T:
    """Carry the requests of an operation to their nodes."""
    try:
        request = next(steps)
        while True:
            await asyncio.sleep(request.pause_s)
            try:
                response = await send(request)
            except (NotSent, ResponseLost) as failure:
                request = steps.throw(failure)
            else:
                request = steps.send(response)
    except StopIteration as end:
        result: T = end.value
        return result
