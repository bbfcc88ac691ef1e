"""The Redis-protocol door of a node: a listening socket, its connections, and one flush a turn of what became due."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
import socket
import time
from collections import deque
from typing import TYPE_CHECKING

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily
from prometheus_client.registry import Collector

from retinue.errors import RetinueError, SettingsError
from retinue.resp.commands import COMMANDS
from retinue.resp.connection import RespConnection
from retinue.resp.keys import View
from retinue.resp.replies import CommandError, error
from retinue.resp.sentinel import Succession
from retinue.tokens import Role, TokenFile

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from prometheus_client import CollectorRegistry, Metric

    from retinue.node.node import Node
    from retinue.resp.keys import Work
    from retinue.resp.slots import Slot
    from retinue.settings import Settings

log = logging.getLogger(__name__)

BACKLOG = 511
SWEEP_INTERVAL_S = 1.0
STOP_GRACE_S = 2.0
SETTLE_RETRY_S = 0.05
WORK_S = 0.002

# What all clients together may have of unread replies and unfinished requests.
HELD_LIMIT_BYTES = 256 << 20

# A client whose machine is gone is noticed after this long without a word, or without an answer.
KEEPALIVE_S = 60
GONE_MS = 120_000

WRONG_TOKEN = "WRONGPASS invalid username-password pair or user is disabled."  # noqa: S105
NO_TOKENS = (
    "ERR AUTH <password> called without any password configured for the default user. Are you sure your configuration "
    "is correct?"
)


class RespServer(Collector):
    """Listens for Redis clients of `node`, in the event loop that the node lives in.

    Raises `SettingsError` for a token file that cannot be used.
    """

    def __init__(self, node: Node, settings: Settings, registry: CollectorRegistry) -> None:
        self.node = node
        self.settings = settings
        self.view = View(node)
        self.succession = Succession(self)
        self.connections: dict[int, RespConnection] = {}
        self.port = settings.resp_port
        self.commands_per_s = 0.0
        self.accepted = 0
        self.refused = 0
        self.calls = {"unknown": 0} | {command.name: 0 for command in COMMANDS.values()}
        self._tokens = None if settings.token_file is None else TokenFile(settings.token_file)
        self._numbers = itertools.count(1)
        self._dirty: list[RespConnection] = []
        self._server: asyncio.Server | None = None
        self._sweeper: asyncio.TimerHandle | None = None
        self._settling: asyncio.Task[None] | None = None
        self._unsettled: list[Callable[[], None]] = []
        self._works: deque[tuple[Slot, Work]] = deque()
        self._seen_commands = 0
        self._held_more = 0
        self._all_gone: asyncio.Event | None = None

        registry.register(self)

    def collect(self) -> Iterator[Metric]:
        """What this door has counted, for `GET /metrics`."""
        calls = CounterMetricFamily("retinue_resp_commands", "Redis commands taken, by command", labels=["command"])
        for name, count in self.calls.items():
            calls.add_metric([name], count)
        yield calls
        yield CounterMetricFamily("retinue_resp_connections", "Redis connections taken", self.accepted)
        yield CounterMetricFamily("retinue_resp_connections_refused", "Too many at once", self.refused)
        yield GaugeMetricFamily("retinue_resp_connections", "Redis connections that are open", len(self.connections))

    # --- life ---

    async def start(self) -> bool:
        """Listen; false if the default port is taken. Raises `SettingsError`."""
        self.loop = asyncio.get_running_loop()
        host, port = self.settings.host, self.settings.resp_port
        try:
            self._server = await self.loop.create_server(self._connection, host, port, backlog=BACKLOG)
        except OSError as failed:
            sentence = f"resp_port={port} on {host} cannot be used: {failed.strerror}"
            if "resp_port" in self.settings.explicit or "resp" in self.settings.explicit:
                raise SettingsError(f"{sentence}. Choose another one.") from None
            log.warning("%s; this node goes on without the Redis protocol. Set resp_port to another port.", sentence)
            return False
        for listening in self._server.sockets:
            # Connections inherit these.
            listening.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            listening.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, KEEPALIVE_S)
            listening.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, KEEPALIVE_S // 4)
            listening.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, GONE_MS)
        self.port = self._server.sockets[0].getsockname()[1]
        self.node.advertise_resp_port(self.port)
        self.node.add_step_listener(self.succession.look)
        self._sweep()
        return True

    async def stop(self) -> None:
        """Take no more connections, give what is under way a moment, then end what is left."""
        if self._server is None:
            return
        self._server.close()
        self.node.remove_step_listener(self.succession.look)
        self._all_gone = asyncio.Event()
        for connection in list(self.connections.values()):
            connection.end()
        if self.connections:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._all_gone.wait(), STOP_GRACE_S)
        if self._sweeper is not None:
            self._sweeper.cancel()
        if self._settling is not None:
            self._settling.cancel()
        for connection in list(self.connections.values()):
            connection.transport.abort()
        await self._server.wait_closed()
        self._server = None
        self.node.advertise_resp_port(0)

    def _connection(self) -> RespConnection:
        return RespConnection(self, next(self._numbers))

    def admit(self, connection: RespConnection) -> bool:
        """Whether there is room for one more."""
        if len(self.connections) >= self.settings.max_connections:
            self.refused += 1
            return False
        self.connections[connection.number] = connection
        self.accepted += 1
        return True

    def forget(self, connection: RespConnection) -> None:
        """A connection is gone."""
        self.connections.pop(connection.number, None)
        if self._all_gone is not None and not self.connections:
            self._all_gone.set()

    def _sweep(self) -> None:
        """Close connections that are of no use any more, and see how busy this door is."""
        self._sweeper = self.loop.call_later(SWEEP_INTERVAL_S, self._sweep)
        before_s = time.monotonic() - self.settings.idle_timeout_s
        for connection in list(self.connections.values()):
            connection.note_progress()
            if connection.stopped_at_s is not None and connection.stopped_at_s < before_s:
                self._close(connection, "does not read its replies, or waits without end")
            elif connection.role is Role.PUBLIC and connection.reset_at_s < before_s:
                self._close(connection, "has not shown a token")
            elif connection.token:
                self._check_token(connection)
        processed = self.commands_processed
        self.commands_per_s, self._seen_commands = (processed - self._seen_commands) / SWEEP_INTERVAL_S, processed

    def _check_token(self, connection: RespConnection) -> None:
        """A token may have another role since it was shown, or none."""
        try:
            connection.set_role(self.role_of(None, connection.token))
        except CommandError:
            self._close(connection, "has shown a token that is no longer valid")

    def _close(self, connection: RespConnection, reason: str) -> None:
        log.warning("the Redis client at %s %s: closed", connection.address, reason)
        connection.transport.abort()

    def holds_more(self, count: int) -> None:
        """This node holds `count` more bytes for a client: make room if all clients together have too many."""
        self._held_more += count
        if self._held_more < HELD_LIMIT_BYTES // 16:
            return
        self._held_more = 0
        held = {connection: connection.held_bytes for connection in list(self.connections.values())}
        total = sum(held.values())
        while total > HELD_LIMIT_BYTES:
            largest = max(held, key=held.__getitem__)
            total -= held.pop(largest)
            self._close(largest, "has more unread replies and unfinished requests than there is room for")

    # --- what connections ask ---

    @property
    def default_role(self) -> Role:
        """What a client without a token may do."""
        return Role.ADMIN if self._tokens is None else Role.PUBLIC

    def role_of(self, user: bytes | None, token: bytes) -> Role:
        """What the owner of a token may do. `user` is `None` where none was named; any name will do with a token.

        Raises `CommandError` for an unknown token, and for any where this node has none.
        """
        if self._tokens is None and user is None:
            raise CommandError(NO_TOKENS)
        if self._tokens is None and user == b"default":
            return Role.ADMIN
        role = None if self._tokens is None else self._tokens.role_of(token)
        if role is None:
            raise CommandError(WRONG_TOKEN)
        return role

    def when_settled(self, work: Callable[[], None]) -> None:
        """Call `work` when what this node shows is durable."""
        self._unsettled.append(work)
        if self._settling is None:
            self._settling = self.loop.create_task(self._wait_until_settled())

    async def _wait_until_settled(self) -> None:
        while self.node.is_unsettled():
            try:
                await self.node.settled()
            except RetinueError:
                await asyncio.sleep(SETTLE_RETRY_S)
        self._settling = None
        waiting, self._unsettled = self._unsettled, []
        for work in waiting:
            work()

    @property
    def commands_processed(self) -> int:
        """Commands taken so far."""
        return sum(self.calls.values()) - self.calls["unknown"]

    # --- what takes long ---

    def work(self, slot: Slot, work: Work) -> None:
        """Fill the slot with what comes of some work, a little of it in each turn of the event loop."""
        if not self._works:
            self.loop.call_soon(self._go_on)
        self._works.append((slot, work))

    def _go_on(self) -> None:
        """Do some work for `WORK_S`; clients take turns."""
        works, ends_s = self._works, time.monotonic() + WORK_S
        while works and time.monotonic() < ends_s:
            slot, work = works.popleft()
            if slot.connection.closed:
                continue
            try:
                next(work)
            except StopIteration as done:
                slot.fill(done.value)
            except CommandError as failed:
                slot.fill(error(str(failed)))
            else:
                works.append((slot, work))
        if works:
            self.loop.call_soon(self._go_on)

    # --- one flush a turn ---

    def mark(self, connection: RespConnection) -> None:
        """Flush this connection at the end of this turn."""
        if not self._dirty:
            self.loop.call_soon(self._flush)
        self._dirty.append(connection)

    def _flush(self) -> None:
        dirty, self._dirty = self._dirty, []
        for connection in dirty:
            if not connection.closed:
                connection.flush()
