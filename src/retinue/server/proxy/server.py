"""The listener of the proxy, its limits across all clients, and its process."""

import asyncio
import logging
import math
import signal
from collections.abc import Callable
from contextlib import suppress

import uvloop

from retinue.errors import SettingsError
from retinue.node.allocator import MIN_BYTES, Trimmer
from retinue.node.memory import usable_bytes
from retinue.node.writes.pop_receipts import DRAIN_HOLD_MS
from retinue.plumbing import clock
from retinue.plumbing.local_users.gate import Gate, PortProtocols, listen
from retinue.plumbing.local_users.users import Users
from retinue.plumbing.parsing import join_address
from retinue.plumbing.processes import TERMINATION_SIGNALS, raise_open_file_limit
from retinue.server.proxy.dialer import LinkPacer
from retinue.server.proxy.discovery import Access, Discovery
from retinue.server.proxy.relay import OUTAGE_S, Relay
from retinue.server.resp.connections.lingering import LingeringSockets
from retinue.server.resp.server import BACKLOG, NOT_ADMITTED, detect_dead_clients

log = logging.getLogger(__name__)

DEFAULT_PORT = 6390
TICK_S = 0.25

STOP_GRACE_S, STOP_POLL_S = 4.0, 0.01
"""How long a proxy that stops waits for the replies to the requests that have arrived. That covers a failover."""

UNBLOCK_S = 2.5
"""How long a stopping proxy waits for its clients' blocking commands to end. This is a part of `STOP_GRACE_S`.

Only afterwards does it end the input of the other clients.
"""

_CANNOT_WAIT = "the proxy stops, and cannot wait for its replies"

USER_TIMEOUT_MS = int(OUTAGE_S + 30) * 1000
"""The TCP user timeout of clients.

It exceeds `OUTAGE_S`, so that the relay gives up on a stuck client first: TCP would do so silently.
"""

MAX_CLIENTS, RESERVED_FILES = 10_000, 128
MEMORY_SHARE = 4
"""The divisor of the usable memory that gives the limit for all clients' buffers. Read-ahead may take half of that."""


class ProxyServer:
    """Serves Redis clients, in the running event loop. See `Discovery` for the arguments."""

    def __init__(
        self, find_access: Callable[[], Access], *, needs_tokens: bool = False, outlasts_resets: bool = False
    ) -> None:
        self.outlasts_resets = outlasts_resets
        """Whether an idle client stays connected when the cluster is replaced by a new one.

        Otherwise the client is closed, so that it notices the loss of the data.
        """
        self.discovery = Discovery(find_access, self._follow_leader, needs_tokens=needs_tokens)
        self.dialer = LinkPacer()
        self.memory_bytes = usable_bytes(1) // MEMORY_SHARE
        self.request_bytes = self.memory_bytes // 2
        """The size limit of one request, which briefly takes four times its size in memory."""
        self.relays: dict[Relay, None] = {}
        self.lingering = LingeringSockets(lambda: self._max_clients - len(self.relays))
        self.is_stopping = False
        self._cluster_id = ""
        open_files = raise_open_file_limit(2 * MAX_CLIENTS + RESERVED_FILES)
        self._max_clients = min(MAX_CLIENTS, max((open_files - RESERVED_FILES) // 2, 1))
        self._loop = asyncio.get_running_loop()
        self._listener: asyncio.Server | Gate | None = None
        self._ticker: asyncio.TimerHandle | None = None
        self._buffered_bytes = self._unchecked_bytes = 0
        self._trimmer = Trimmer()
        self._responding_s = math.inf
        self._has_noted_plain_forwarding = False

    async def listen(self, host: str, port: int | None, users: Users | None = None) -> int:
        """Listen for `users` or everyone, and return the port. Raises `SettingsError`.

        By default, the port is `DEFAULT_PORT`, or else a free one.
        """
        try:
            wanted = DEFAULT_PORT if port is None else port
            self._listener = await listen(
                users, PortProtocols(lambda: Relay(self), NOT_ADMITTED), host, wanted, BACKLOG
            )
        except OSError as failed:
            if port is None:
                return await self.listen(host, 0, users)
            raise SettingsError(f"Port {port} on {host} cannot be used: {failed.strerror}. Choose another.") from None
        detect_dead_clients(self._listener, USER_TIMEOUT_MS)
        return int(self._listener.sockets[0].getsockname()[1])

    async def drain(self) -> None:
        """End the input of all clients, and wait until their circuits have ended.

        Blocking commands end first. A worker that has just got a job then has a moment to record it, as Celery does
        on another connection.
        """
        self.is_stopping = True
        if workers := [relay for relay in self.relays if relay.is_worker]:
            ends_s = clock.node_s() + UNBLOCK_S
            while blocking := [relay for relay in workers if relay.is_blocking]:
                for relay in blocking:
                    if clock.node_s() < ends_s:
                        relay.stop()
                    else:  # A job would come too late to be recorded.
                        relay.close(_CANNOT_WAIT)
                await asyncio.sleep(STOP_POLL_S)
            await asyncio.sleep(DRAIN_HOLD_MS / 1000)
        if self._listener is not None:
            self._listener.close()
        while self.relays:
            for relay in list(self.relays):
                relay.stop()
            await asyncio.sleep(STOP_POLL_S)
        await self.lingering.drain()

    def stop(self) -> None:
        """Close all clients, and stop listening."""
        if self._listener is not None:
            self._listener.close()
        for relay in list(self.relays):
            relay.close(_CANNOT_WAIT, flushes=False)
        self.lingering.abort()
        self.discovery.stop()

    # --- services for relays ---

    def admit(self, relay: Relay) -> bool:
        """Register a new client; false if there are too many."""
        if len(self.relays) >= self._max_clients:
            return False
        self.relays[relay] = None
        self.lingering.make_room()
        if not self.discovery.has_clients:
            self._tick()
        return True

    def forget(self, relay: Relay) -> None:
        """Unregister a client that is gone, and whose circuit has ended."""
        self.relays.pop(relay, None)

    @property
    def has_room(self) -> bool:
        """Whether the buffers of all clients take less than half of their memory limit, so input may be read ahead."""
        return 2 * (self._buffered_bytes + self._unchecked_bytes) < self.memory_bytes

    def track(self, size_bytes: int) -> None:
        """Account for bytes that have arrived. Above the limit, close the clients that hold the most."""
        self._unchecked_bytes += size_bytes
        if 32 * self._unchecked_bytes > self.memory_bytes:
            self._check_memory()  # Check at once, because one loop iteration may read megabytes from every client.

    def _check_memory(self) -> None:
        buffered = {relay: relay.buffered_bytes for relay in self.relays}
        self._buffered_bytes, self._unchecked_bytes = sum(buffered.values()), 0
        while self._buffered_bytes > self.memory_bytes:
            largest = max(buffered, key=buffered.__getitem__)
            self._buffered_bytes -= buffered.pop(largest)
            largest.close(f"it holds the most of the {self.memory_bytes >> 20} MiB for all buffers", flushes=False)

    def _return_memory(self) -> None:
        """Return free memory to the system once the clients' buffers have shrunk.

        The buffers are measured only if they may be large enough for that to matter.
        """
        if self._buffered_bytes + self._unchecked_bytes >= MIN_BYTES:
            self._check_memory()
        self._trimmer.tick(self._buffered_bytes, clock.node_s())

    def note_plain_forwarding(self, reason: str) -> None:
        """Warn, once for each leader, that it opens no circuits, so that a failover will close the clients."""
        if not self._has_noted_plain_forwarding:
            self._has_noted_plain_forwarding = True
            log.warning("the leader opens no circuits (%s): a failover will close the clients that connect now", reason)

    def _follow_leader(self) -> None:
        self._has_noted_plain_forwarding = False
        assert self.discovery.leader is not None
        earlier_id, self._cluster_id = self._cluster_id, self.discovery.leader.cluster_id
        for relay in list(self.relays):
            relay.follow_leader(is_new_cluster=earlier_id != self._cluster_id)
        self.dialer.is_probing = False

    def _tick(self) -> None:
        """Do the periodic checks of the discovery and of all relays.

        This repeats while there are clients, and until the memory of their buffers is returned to the system.
        """
        if self._ticker is not None:
            self._ticker.cancel()
        self._return_memory()
        self.discovery.has_clients = bool(self.relays)
        if self.relays or not self._trimmer.is_idle:
            self._ticker = self._loop.call_later(TICK_S, self._tick)
        self.discovery.tick()
        now_s = clock.node_s()
        self._responding_s = min(self._responding_s, now_s) if self.discovery.is_leader_responding else math.inf
        for relay in list(self.relays):
            relay.tick(now_s, self._responding_s)
        if not self.has_room:
            for relay in list(self.relays):
                relay.regulate()


def run(
    find_access: Callable[[], Access],
    host: str,
    port: int | None,
    on_url: Callable[[str], None],
    *,
    needs_tokens: bool = False,
    outlasts_resets: bool = False,
    users: Users | None = None,
) -> None:
    """Run a proxy until a termination signal. Raises `SettingsError`, and `Unauthorized` if its token is refused."""

    async def serve() -> None:
        server = ProxyServer(find_access, needs_tokens=needs_tokens, outlasts_resets=outlasts_resets)
        ended = server.discovery.failure
        for number in TERMINATION_SIGNALS:
            if signal.getsignal(number) is not signal.SIG_IGN:
                asyncio.get_running_loop().add_signal_handler(number, ended.cancel)
        try:
            shown_host = "127.0.0.1" if host in ("0.0.0.0", "::") else host  # noqa: S104
            on_url(f"redis://{join_address(shown_host, await server.listen(host, port, users))}/0")
            with suppress(asyncio.CancelledError):
                await ended
            with suppress(TimeoutError):
                await asyncio.wait_for(server.drain(), STOP_GRACE_S)
        finally:
            server.stop()

    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(serve())
