"""The application: it finds the route of a request, checks who asks, and lets the handler of the route answer.

Every request goes this way, so none can reach a handler past the checks.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable
from functools import partial
from typing import TYPE_CHECKING

from starlette.responses import Response

from retinue.errors import MethodNotAllowed, NotFound, Overloaded, RetinueError
from retinue.http.access import Guard
from retinue.http.connection import ConnectionLimits, HttpConnection
from retinue.http.fast_path import explained
from retinue.http.metrics import RequestMetrics, node_registry
from retinue.http.requests import NodeRequest
from retinue.http.responses import problem
from retinue.http.routes import PAGE_ROUTES
from retinue.live.feed import LiveFeed
from retinue.node.versions import check_cluster
from retinue.tokens import Role

if TYPE_CHECKING:
    from starlette.types import Message, Receive, Scope, Send

    from retinue.http.routes import HttpRoute
    from retinue.node.node import Node
    from retinue.settings import Settings

log = logging.getLogger(__name__)

DISCARD_LIMIT_BYTES = 64 << 20
UNROUTED = ("unrouted", "unrouted")

# A member of an enumeration costs a lookup each time.
_PUBLIC = Role.PUBLIC


class HttpApp:
    """The HTTP door of one node as an ASGI application, and what all its requests share.

    `held_bytes` is what the bodies of all requests take. Raises `SettingsError` for a token file or peer secret that
    cannot be used.
    """

    def __init__(self, node: Node, settings: Settings, routes: tuple[HttpRoute, ...]) -> None:
        self.node = node
        self.settings = settings
        self.routes = routes
        self.port = settings.port
        self.feed = LiveFeed(node)
        self.guard = Guard(settings)
        self.limits = ConnectionLimits(settings)
        self.held_bytes = 0
        self._cluster_header: tuple[tuple[bytes, bytes], ...] = ()
        self._methods = _by_address((*routes, *PAGE_ROUTES))
        self.registry = node_registry(node)
        self._metrics = RequestMetrics()
        self.registry.register(self._metrics)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Answer a request that uvicorn has parsed."""
        request = NodeRequest(scope, receive, self)

        async def deliver(response: Response) -> None:
            await response(scope, receive, partial(self._send, request, receive, send))

        await self.serve(request, deliver)

    async def serve(self, request: NodeRequest, deliver: Callable[[Response], Awaitable[None]]) -> None:
        """Answer one request, and see it to its end. `deliver` sends the answer."""
        began_s, status = time.perf_counter(), 0
        self._metrics.in_flight += 1
        try:
            response = await self._respond(request)
            if request.method == "OPTIONS" and request.address in self._methods:
                response.headers["allow"] = ", ".join(self._allowed(request.address))
            status = response.status_code
            await deliver(response)
        except asyncio.CancelledError:
            request.connection.transport.close()
        except Exception:
            log.exception("the answer to %s broke off", request.method)
        finally:
            self._metrics.in_flight -= 1
            request.release()
            path, method = UNROUTED if request.route is None else (request.route.path, request.route.method)
            self._metrics.count(path, method, status, time.perf_counter() - began_s)
            request.connection.answered()

    async def _send(self, request: NodeRequest, receive: Receive, send: Send, message: Message) -> None:
        """Give uvicorn a part of the answer. Before the last one, read what is left of the body."""
        connection = request.connection
        if connection.is_closing:
            return
        if message["type"] == "http.response.start":
            if _ends_connection(request):
                message["headers"].append((b"connection", b"close"))
        elif connection.in_body and not message.get("more_body") and not _ends_connection(request):
            await send({**message, "more_body": True})
            await self._discard_body(connection, receive)
            message = {"type": "http.response.body", "body": b""}
        await send(message)

    async def _respond(self, request: NodeRequest) -> Response:
        """The answer of the handler, or the error that has prevented one."""
        replica, route = self.node.replica, None
        try:
            route = self._admit(request)
            if route is None:
                return Response(status_code=204)
            if b"retinue-cluster" in request.given and route.role is not _PUBLIC:
                check_cluster(replica, request.given[b"retinue-cluster"].decode("latin-1").strip())
            response = await route.handler(request)
        except RetinueError as error:
            response = _told(request, error)
        except Exception as error:
            path = "" if request.route is None else request.route.path
            log.error("%s %s failed", request.method, path, exc_info=explained(error))
            sentence = (
                "This node failed while it answered, its log says why: ask again, writes with an Idempotency-Key."
            )
            response = _told(request, RetinueError(sentence))
        if route is not None and route.role is not _PUBLIC:
            if not self._cluster_header and replica.cluster_id:
                self._cluster_header = ((b"retinue-cluster", replica.cluster_id.encode()),)
            response.raw_headers += self._cluster_header
        return response

    def _admit(self, request: NodeRequest) -> HttpRoute | None:
        """The route of a request that may have an answer; `None` if it only asks for the methods of an address."""
        methods = self._methods.get(request.address)
        if methods is None:
            raise NotFound("Nothing is at this address: /openapi.json lists what there is.")
        route = request.route = methods.get(request.method)
        request.check_headers()
        self.guard.check_host(request)
        if request.connection.in_reserve and (route is None or not route.probe):
            raise Overloaded("This node has as many connections as it may: close some, or try again in a moment.")
        if route is not None:
            self.guard.check_origin(request)
            self.guard.check_role(route.role, request)
        elif request.method != "OPTIONS":
            allowed = self._allowed(request.address)
            raise MethodNotAllowed(f"{request.method} is not possible here: use {', '.join(allowed)}.", allow=allowed)
        return route

    def _allowed(self, address: str) -> list[str]:
        """The methods that an address takes."""
        return sorted({*self._methods[address], "OPTIONS"})

    async def _discard_body(self, connection: HttpConnection, receive: Receive) -> None:
        """Read what is left of a body whose request is answered: a client that is busy sending reads no answer."""
        left = DISCARD_LIMIT_BYTES
        try:
            async with asyncio.timeout(self.limits.idle_timeout_s):
                while connection.in_body and left > 0 and not connection.is_closing:
                    left -= len((await receive()).get("body", b""))
        except TimeoutError:
            left = 0
        if left <= 0:
            connection.transport.close()


def _by_address(routes: tuple[HttpRoute, ...]) -> dict[str, dict[str, HttpRoute]]:
    """The routes by address, as `NodeRequest.address` has it, and by method."""
    found: dict[str, dict[str, HttpRoute]] = {}
    for route in routes:
        methods = found.setdefault(route.path.partition("{")[0], {})
        methods[route.method] = route
        if route.method == "GET":
            methods["HEAD"] = route
        if route.probe:
            methods["OPTIONS"] = route
    return found


def _told(request: NodeRequest, error: RetinueError) -> Response:
    """The answer that tells an error; for a write it says whether anything was written."""
    if request.route is None or not request.route.writes:
        return problem(error)
    write: dict[str, object] = {"required_quorum": request.node.write_quorum}
    return problem(error, write if request.key is None else {"key": request.key} | write)


def _ends_connection(request: NodeRequest) -> bool:
    """Whether the connection closes after this answer, even if a part of the body has not arrived.

    A client that sent `Expect: 100-continue` may send its body after an error or leave it out, so the next bytes are
    ambiguous.
    """
    connection = request.connection
    if connection.in_reserve or connection.broken is not None:
        return True
    return connection.in_body and not request.reads_body and b"expect" in request.given
