"""The Redis protocol server: listener, connection limits, and one flush per loop iteration."""

import asyncio
import contextlib
import itertools
import logging
import socket
from collections import deque
from typing import TYPE_CHECKING

from retinue.errors import NotServing, SettingsError
from retinue.node.admin.tokens import is_cluster_token
from retinue.plumbing import clock
from retinue.plumbing.local_users.gate import REFUSAL, Gate, PortProtocols, listen, without_tls
from retinue.plumbing.local_users.users import node_users
from retinue.plumbing.tls.layer import TlsPort
from retinue.server.resp.commands import COMMANDS, find_for_script
from retinue.server.resp.connections.circuits import CircuitConnection
from retinue.server.resp.connections.connection import RespConnection
from retinue.server.resp.connections.keepalives import Keepalives
from retinue.server.resp.connections.lingering import LingeringSockets
from retinue.server.resp.connections.requests import Spools
from retinue.server.resp.connections.scheduler import Scheduler
from retinue.server.resp.execution.scripts import Scripts
from retinue.server.resp.keys import Pattern, View
from retinue.server.resp.last_seen import LastSeen
from retinue.server.resp.metrics import ERROR_CODES, OTHER_CODE, RespMetrics
from retinue.server.resp.protocol.replies import OK, CommandError, error
from retinue.server.resp.pubsub import PubSub
from retinue.server.resp.replication.sentinel import SentinelEvents
from retinue.server.resp.slowlog import SlowLog
from retinue.tokens import Authenticator, Role

if TYPE_CHECKING:
    from prometheus_client import CollectorRegistry

    from retinue.node.node import Node
    from retinue.plumbing.settings import Settings

log = logging.getLogger(__name__)

BACKLOG = 511
SWEEP_INTERVAL_S = 1.0
STOP_GRACE_S = 2.0

# The limit on unread replies and unfinished requests, across all clients. It is at least twice a step's memory limit.
BUFFER_LIMIT_BYTES = 256 << 20

# TCP keepalive idle time and user timeout, to detect a client whose machine is gone.
KEEPALIVE_S = 60
USER_TIMEOUT_MS = 120_000
# Each is set where the system has it. macOS calls the idle time TCP_KEEPALIVE, and has no user timeout.
_TCP_OPTIONS = {
    "TCP_KEEPIDLE": KEEPALIVE_S,
    "TCP_KEEPALIVE": KEEPALIVE_S,
    "TCP_KEEPINTVL": KEEPALIVE_S // 4,
    "TCP_KEEPCNT": 4,
}

NOT_ADMITTED = error(f"NOAUTH {REFUSAL}")  # Clients ignore other errors in the replies to their first commands.
NEEDS_TLS = "ERR this port uses TLS: connect with rediss://, or with redis-cli --tls"
WRONG_TOKEN = "WRONGPASS invalid username-password pair or user is disabled."  # noqa: S105
REVOKED = "NOAUTH The token of this connection was revoked: connect again with another one."
NO_TOKENS = (
    "ERR AUTH <password> called without any password configured for the default user. Are you sure your configuration "
    "is correct?"
)


def detect_dead_clients(listener: asyncio.Server | Gate, user_timeout_ms: int = USER_TIMEOUT_MS) -> None:
    """Turn on TCP keepalives. Connections inherit them."""
    for listening in listener.sockets:
        listening.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for name, value in (_TCP_OPTIONS | {"TCP_USER_TIMEOUT": user_timeout_ms}).items():
            if hasattr(socket, name):
                listening.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)


class RespServer:
    """Serves the Redis clients of `node`, in the node's event loop.

    Raises `SettingsError` for an unusable token file.
    """

    def __init__(self, node: Node, settings: Settings, registry: CollectorRegistry) -> None:
        self.node = node
        self.settings = settings
        self.views = [View(node, database) for database in node.names.databases]
        self.view = self.views[0]
        self.scripts = Scripts(find_for_script, node)
        self.scheduler = Scheduler(self)
        self.spools = Spools(node.limits)
        self.pubsub = PubSub(self)
        self.last_seen = LastSeen()
        self.sentinel_events = SentinelEvents(self)
        self.connections: dict[int, RespConnection] = {}
        self.lingering = LingeringSockets(lambda: self.settings.max_connections - len(self.connections))
        self.closed_circuits: deque[bytes] = deque(maxlen=settings.max_connections)
        """The ids of the circuits that were most recently closed while their proxy did not read from the link.

        The proxy learns of the close when it tries to resume such a circuit.
        """
        self._keepalives = Keepalives(self.connections)
        self.port = settings.resp_port
        self.commands_per_s = 0.0
        self.accepted = 0
        self.refused = 0
        self.calls = {"unknown": 0} | {command.name: 0 for command in COMMANDS.values()}
        self.errors = dict.fromkeys(ERROR_CODES, 0)
        self.no_pop_receipt_keys = [Pattern(each.encode()) for each in settings.no_pop_receipt_keys]
        self.slowlog = SlowLog(settings)
        secrets = tuple if settings.peer_secret_file is None else lambda: node.credentials.trusted
        self._tokens = Authenticator(settings.token_file, secrets) if settings.needs_token else None
        self._tls = TlsPort(node.credentials.for_clients, error(NEEDS_TLS)) if node.credentials.tls else None
        self._ids = itertools.count(1)
        self._dirty: list[RespConnection] = []
        self._server: asyncio.Server | Gate | None = None
        self._sweeper: asyncio.TimerHandle | None = None
        self._seen_commands = 0
        self._buffered_since_check = 0
        self._all_closed: asyncio.Event | None = None

        registry.register(RespMetrics(self))

    # --- lifecycle ---

    async def start(self) -> bool:
        """Listen; false if the default port is taken. Raises `SettingsError`."""
        self.loop = asyncio.get_running_loop()
        host, hosts, port = self.settings.host, self.settings.listening_hosts, self.settings.resp_port
        protocols = PortProtocols(self.new_connection, NOT_ADMITTED, self._tls.accept if self._tls else without_tls)
        try:
            self._server = await listen(node_users(self.settings), protocols, hosts, port, BACKLOG)
        except OSError as failed:
            message = f"resp_port={port} on {host} cannot be used: {failed.strerror}"
            if "resp_port" in self.settings.explicit or "resp" in self.settings.explicit:
                raise SettingsError(f"{message}. Choose another one.") from None
            log.warning("%s; this node continues without the Redis protocol. Set resp_port to another port.", message)
            return False
        detect_dead_clients(self._server)
        self.port = self._server.sockets[0].getsockname()[1]
        self.node.advertise_resp_port(self.port)
        self.node.add_cycle_listener(self.sentinel_events.poll)
        self.sentinel_events.poll()  # An idle node runs no cycle, so poll once now.
        self.node.set_access_listener(self._check_tokens)
        self.node.set_long_step_listener(self._keepalives.send)
        self._sweep()
        return True

    @property
    def is_stopping(self) -> bool:
        """Whether `stop` has begun."""
        return self._all_closed is not None

    def abort_connections(self) -> None:
        """Close all connections at once, without a reply."""
        self.lingering.abort()
        for connection in list(self.connections.values()):
            connection.transport.abort()

    async def stop(self) -> None:
        """Stop accepting connections, give requests in flight `STOP_GRACE_S` to finish, then abort the rest."""
        if self._server is None:
            return
        self._server.close()
        self.node.remove_cycle_listener(self.sentinel_events.poll)
        self._all_closed = asyncio.Event()
        for connection in list(self.connections.values()):
            connection.end()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(STOP_GRACE_S):
                if self.connections:
                    await self._all_closed.wait()
                await self.lingering.drain()
        if self._sweeper is not None:
            self._sweeper.cancel()
        self.abort_connections()
        await self._server.wait_closed()
        self._server = None
        self.node.advertise_resp_port(0)

    def new_connection(self) -> RespConnection:
        """A connection that has no socket yet."""
        return RespConnection(self, next(self._ids))

    def admit(self, connection: RespConnection) -> bool:
        """Register a new connection; false at `max_connections`."""
        if len(self.connections) >= self.settings.max_connections:
            self.refused += 1
            return False
        self.connections[connection.id] = connection
        self.lingering.make_room()
        self.accepted += 1
        return True

    def open_circuit(self, connection: RespConnection, circuit_id: bytes, number: int) -> None:
        """Turn a connection that has sent `PROXY OPEN` into a link of a circuit, and reply `OK`.

        A new `CircuitConnection` takes over the socket of `connection`, which has ended.
        """
        link = CircuitConnection(self, connection.id, circuit_id, number)
        link.transport, link.address = connection.transport, connection.address
        link.local_address = connection.local_address
        self.connections[link.id] = link
        link.transport.set_protocol(link)
        link.transport.write(OK)

    def forget(self, connection: RespConnection) -> None:
        """Unregister a closed connection."""
        self.connections.pop(connection.id, None)
        if self._all_closed is not None and not self.connections:
            self._all_closed.set()

    def _sweep(self) -> None:
        """Close reset, stalled and unauthenticated connections, recheck tokens, and update the command rate."""
        self._sweeper = self.loop.call_later(SWEEP_INTERVAL_S, self._sweep)
        before_s = clock.node_s() - self.settings.idle_timeout_s
        for connection in list(self.connections.values()):
            connection.note_progress()
            paused_at_s = None if connection.is_waiting else connection.read_paused_at_s
            if connection.read_paused_at_s is not None and connection.is_reset:
                connection.transport.abort()
            elif paused_at_s is not None and paused_at_s < before_s:
                self._close(connection, "does not read its replies, or is blocked beyond idle_timeout_s")
            elif connection.role is Role.PUBLIC and connection.reset_at_s < before_s:
                self._close(connection, "has not authenticated")
            elif connection.token:
                self._check_token(connection)
        self.scripts.replicate()
        processed = self.commands_processed
        self.commands_per_s, self._seen_commands = (processed - self._seen_commands) / SWEEP_INTERVAL_S, processed

    def _check_tokens(self) -> None:
        for connection in list(self.connections.values()):
            if connection.token:
                self._check_token(connection)

    def _check_token(self, connection: RespConnection) -> None:
        """Recheck a connection's token: its role may have changed, or it may be revoked."""
        try:
            connection.set_role(self.role_of(None, connection.token))
        except CommandError:
            if not is_cluster_token(connection.token) or connection.psync_replica is not None or connection.closing:
                self._close(connection, "authenticated with a token that is no longer valid")
                return
            # The next sweep closes it, if the replies in flight have not left by then.
            connection.set_role(Role.PUBLIC)
            connection.send_reply(error(REVOKED))
            connection.end()

    def _close(self, connection: RespConnection, reason: str) -> None:
        log.warning("the Redis client at %s %s: closed", connection.address, reason)
        connection.abort()

    def track_buffered(self, count: int) -> None:
        """Account for `count` more buffered bytes. Above the total limit, close the clients that buffer the most."""
        self._buffered_since_check += count
        if self._buffered_since_check < BUFFER_LIMIT_BYTES // 16:
            return
        self._buffered_since_check = 0
        buffered = {connection: connection.buffered_bytes for connection in list(self.connections.values())}
        total = sum(buffered.values())
        while total > max(BUFFER_LIMIT_BYTES, 2 * self.node.limits.step_bytes):
            largest = max(buffered, key=buffered.__getitem__)
            total -= buffered.pop(largest)
            self._close(largest, "has the most unread replies and unfinished requests, and the buffers are full")

    # --- services for connections ---

    @property
    def default_role(self) -> Role:
        """The role of an unauthenticated client."""
        return Role.ADMIN if self._tokens is None else Role.PUBLIC

    def role_of(self, user: bytes | None, token: bytes) -> Role:
        """The role of a token. `user` is `None` if the client sent none; any name is accepted with a token.

        Raises `CommandError` for an unknown token, and for any token if this node requires none.
        """
        if self._tokens is None and user is None:
            raise CommandError(NO_TOKENS)
        if self._tokens is None and user == b"default":
            return Role.ADMIN
        try:
            role = None if self._tokens is None else self.node.tokens.role_of(token) or self._tokens.role_of(token)
        except NotServing as behind:
            raise CommandError(f"TRYAGAIN {behind.detail}") from None
        if role is None:
            raise CommandError(WRONG_TOKEN)
        return role

    def token_name(self, token: bytes) -> str:
        """The name of a token, as `CLIENT LIST` shows it; empty if the token is not valid."""
        return self.node.tokens.name_of(token) or (self._tokens.name_of(token) if self._tokens else "")

    def finds_token_in(self, text: bytes) -> bool:
        """Whether a valid token is anywhere in a short text."""
        return self.node.tokens.occur_in(text) or (self._tokens is not None and self._tokens.occur_in(text))

    def count_errors(self, replies: bytes) -> None:
        """Count an error reply, or several of the same."""
        code = replies[1:16].split(maxsplit=1)[0].decode("latin-1") if replies[1:2].isupper() else OTHER_CODE
        self.errors[code if code in self.errors else OTHER_CODE] += replies.count(b"\n")

    @property
    def commands_processed(self) -> int:
        """The number of known commands received so far."""
        return sum(self.calls.values()) - self.calls["unknown"]

    # --- one flush per loop iteration ---

    def schedule_flush(self, connection: RespConnection) -> None:
        """Flush this connection at the end of this loop iteration."""
        if not self._dirty:
            self.loop.call_soon(self._flush)
        self._dirty.append(connection)

    def _flush(self) -> None:
        dirty, self._dirty = self._dirty, []
        for connection in dirty:
            if not connection.closed:
                connection.flush()
