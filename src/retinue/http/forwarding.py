"""`forward_writes`: a follower sends a write request to the leader, and returns the leader's response.

The request keeps the caller's token and idempotency key, so the leader decides everything about it. It is sent once:
never retried, and never forwarded a second time. It is `not_written` only if no byte of it was sent.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import TYPE_CHECKING

from starlette.responses import Response

from retinue import clock
from retinue.client import exchange
from retinue.client.exchange import NotSent, ResponseLost, parse_address
from retinue.client.pool import CONNECT_TIMEOUT_S, Pool
from retinue.client.trust import Trust
from retinue.errors import NoLeader, Overloaded, QuorumTimeout, Unreachable
from retinue.http.requests import ENVELOPE_BYTES, ESCAPE_FACTOR
from retinue.http.schemas import BatchBody
from retinue.node.forwarding import Upstream, upstream

if TYPE_CHECKING:
    from retinue.http.requests import NodeRequest
    from retinue.http.routes import HttpRoute
    from retinue.node.node import Node

GRACE_S = 2.0
"""How much longer than the write's deadline the leader may take: its own 504 tells the caller more than ours."""

RESPONSE_LIMIT_BYTES = 1 << 20

SLOWEST_BYTES_PER_S = 256 << 10
"""A large body adds the time that it takes at this rate."""

POLL_S = 0.1
LONGEST_S = 86_400.0

_OF_ONE_HOP = frozenset(
    {"connection", "content-length", "keep-alive", "proxy-connection", "te", "trailer", "transfer-encoding", "upgrade"}
)
# This node has handled these. The leader has another name, so it would take the origin for a foreign one.
_NOT_IN_REQUEST = _OF_ONE_HOP | {
    "expect",
    "host",
    "origin",
    "proxy-authorization",
    "retinue-forward",
    "retinue-directory",
}
# This node adds its own.
_NOT_IN_RESPONSE = _OF_ONE_HOP | {"cache-control", "date", "retinue-cluster", "x-content-type-options"}

_Send = Callable[[float], Awaitable[exchange.Response]]
"""Sends a request with this timeout."""


class Forwarder:
    """The forwarded writes of one node, and its connections to the leader."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._in_flight: set[asyncio.Task[exchange.Response]] = set()
        self._pool: Pool | None = None
        self._pool_key = ("", "")

    def takes(self, request: NodeRequest) -> bool:
        """Whether to forward this write. If not, its handler serves or refuses it."""
        if upstream(self._node) is None:
            return False
        return request.headers.get(b"retinue-forward", b"").strip().lower() != b"no"

    async def forward(self, request: NodeRequest, route: HttpRoute) -> Response:
        """Send a write to the leader, and return its response. This may run without a task (`fast_path.py`).

        Raises `QuorumTimeout` if the outcome is unknown. After any other error nothing was sent.
        """
        settings = request.settings
        if request.tail:
            request.key_in_path()
        assert route.query is not None, "every write takes timeout_ms"
        timeout_s = request.query(route.query).get("timeout_ms", settings.write_timeout_ms) / 1000 + GRACE_S
        value_bytes = settings.value_limit_bytes * ESCAPE_FACTOR + ENVELOPE_BYTES
        body = await request.read_body(settings.batch_limit_bytes if route.body is BatchBody else value_bytes)
        leader = self._admit()
        task = asyncio.create_task(self._send(leader, request, body, timeout_s))
        self._in_flight.add(task)
        task.add_done_callback(self._in_flight.discard)
        received = await task
        headers = {name: text for name, text in received.headers.items() if name not in _NOT_IN_RESPONSE}
        return Response(received.body, received.status, headers | {"retinue-leader": leader.url})

    async def close(self) -> None:
        """Abandon the writes in flight, and close all connections."""
        if self._pool is not None:
            self._pool.close()
        for task in self._in_flight:
            task.cancel()
        await asyncio.gather(*self._in_flight, return_exceptions=True)

    def _admit(self) -> Upstream:
        """The leader to send a write to now. Raises `NoLeader`, `Unreachable` and `Overloaded`."""
        node = self._node
        leader = upstream(node)
        if leader is None:
            raise NoLeader("The leader changed while this request arrived: nothing was written, retry shortly.")
        if not leader.is_linked:
            raise Unreachable(
                f"This node has no link to {leader}: nothing was written. Retry shortly, or send the write there.",
                leader=leader.url,
            )
        # All followers together leave half of the leader's connections to its own clients.
        limit = max(node.settings.max_connections // (2 * max(len(node.members) - 1, 1)), 1)
        if len(self._in_flight) >= limit:
            raise Overloaded(
                f"This node has reached its limit of forwarded writes in flight ({limit}, from max_connections): "
                f"nothing was written. Retry shortly, or send the write to {leader}.",
                leader=leader.url,
            )
        return leader

    async def _send(self, leader: Upstream, request: NodeRequest, body: bytes, timeout_s: float) -> exchange.Response:
        headers = {name.decode("latin-1"): text.decode("latin-1") for name, text in request.headers.items()}
        headers = {name: text for name, text in headers.items() if name not in _NOT_IN_REQUEST}
        # The leader's address may belong to a node of another cluster by now.
        headers |= {"retinue-forward": "no", "retinue-cluster": self._node.cluster.cluster_id}
        path, query = request.path_prefix + request.tail, request.scope["query_string"].decode("latin-1")
        target = f"{path}?{query}" if query else path
        try:
            send = partial(self._pool_for(leader.url).request, request.method, target, body, headers)
            response = await self._outlasting_steps(send, timeout_s + len(body) // SLOWEST_BYTES_PER_S)
            if response.is_gateway_error:
                raise ResponseLost(f"status {response.status} from a proxy")
        except NotSent as failure:
            raise Unreachable(
                f"This node cannot connect to {leader} ({failure}): nothing was written. Retry shortly; if this "
                "persists, open that port to all nodes, or send the write there.",
                leader=leader.url,
            ) from None
        except ResponseLost as failure:
            raise QuorumTimeout(
                f"This node forwarded the write to {leader}, and the response was lost ({failure}): it may or may not "
                "be committed. Repeat the request with the same Idempotency-Key, or read the key.",
                leader=leader.url,
            ) from None
        return response

    async def _outlasting_steps(self, send: _Send, timeout_s: float) -> exchange.Response:
        """Send with a timeout that waits during the leader's long steps, unless the caller has chosen a short one."""
        if timeout_s <= CONNECT_TIMEOUT_S:  # Only the pool knows whether it has sent anything by then.
            return await send(timeout_s)
        deadline_ms = (clock.node_s() + timeout_s) * 1000
        sending = asyncio.create_task(self._once_connected(send))
        try:
            await asyncio.wait([sending], timeout=timeout_s)
            while not sending.done():
                if self._node.cluster.is_due(deadline_ms):
                    raise ResponseLost(f"no response within {timeout_s:g} s")
                await asyncio.wait([sending], timeout=POLL_S)
            return sending.result()
        finally:
            sending.cancel()

    async def _once_connected(self, send: _Send) -> exchange.Response:
        """Connect again while the leader is too busy for a TLS handshake."""
        while True:
            try:
                return await send(LONGEST_S)
            except NotSent:
                if not self._node.cluster.leader_is_busy:
                    raise
            await asyncio.sleep(POLL_S)

    def _pool_for(self, url: str) -> Pool:
        """The connections to the leader. They are replaced when the leader changes, or the trusted CAs do."""
        credentials = self._node.credentials
        ca = credentials.ca_pem if credentials.tls else ""
        if self._pool is None or self._pool_key != (url, ca):
            if self._pool is not None:
                self._pool.close()
            address = parse_address(url)
            # A URL may be from before the cluster had TLS, and a token must not leave unencrypted.
            address = address._replace(tls=address.tls or credentials.tls)
            self._pool, self._pool_key = Pool(address, None, Trust(ca), RESPONSE_LIMIT_BYTES), (url, ca)
        return self._pool
