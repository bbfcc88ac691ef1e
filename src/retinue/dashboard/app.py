"""What the dashboard answers: the page, its events, acts on nodes, the load, and requests to the leader."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import msgspec
from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.middleware import Middleware
from starlette.responses import Response
from starlette.routing import Mount, Route
from starlette.staticfiles import StaticFiles

from retinue.dashboard import actions
from retinue.dashboard.access import Guard
from retinue.dashboard.load import MOST_A_SECOND
from retinue.errors import BadRequest, Forbidden, InvalidValue, MethodNotAllowed, NotFound, RetinueError, TooLarge
from retinue.http.responses import EVENTS, JsonResponse, problem
from retinue.live.assets import PAGE

if TYPE_CHECKING:
    from starlette.requests import Request

    from retinue.cluster.local import Cluster
    from retinue.dashboard.events import Events
    from retinue.dashboard.load import Load
    from retinue.dashboard.nodes import Nodes
    from retinue.dashboard.restore import ConfigRestorer
    from retinue.dashboard.writes import Writes

BODY_LIMIT_BYTES = 1 << 20

FORWARDED = ("content-type", "if-match", "if-none-match", "idempotency-key")
"""Headers that the leader is sent too."""


@dataclass(frozen=True)
class Dashboard:
    """All that the routes need. `cluster`: whose processes may be acted on, if any may."""

    nodes: Nodes
    writes: Writes
    load: Load
    rules: ConfigRestorer
    events: Events
    cluster: Cluster | None

    def app(self, *, port: int, token: str, closed: bool) -> Starlette:
        """The application; see `Guard` for the arguments."""
        forwarded = {
            "/kv": ["GET"],
            "/kv/{key:path}": ["GET", "PUT", "DELETE"],
            "/writes/{version}": ["GET"],
            "/status": ["GET"],
            "/config": ["GET", "PATCH"],
        }
        routes = [
            Route("/events", self._watch),
            Route("/load", self._change_load, methods=["PUT"]),
            Route("/nodes/{name}/{act}", self._act, methods=["POST"]),
            *(Route(path, self._forward, methods=methods) for path, methods in forwarded.items()),
        ]
        data = frozenset(route.path.split("/")[1] for route in routes)
        return Starlette(
            routes=[*routes, Mount("/", StaticFiles(directory=PAGE, html=True))],
            middleware=[Middleware(Guard, port=port, token=token, data=data, closed=closed)],
            exception_handlers={RetinueError: _told, HTTPException: _refused},
        )

    async def _watch(self, request: Request) -> Response:
        if request.method == "HEAD":
            return Response(media_type=EVENTS)
        may_act = request.scope["has_token"]
        if may_act and "resumes" in request.query_params:
            await self.rules.resume()
        return self.events.stream(may_act=may_act)

    async def _change_load(self, request: Request) -> Response:
        rate = (await _document(request)).get("writes_per_second")
        if isinstance(rate, bool) or not isinstance(rate, int | float) or not 0 <= rate <= MOST_A_SECOND:
            raise InvalidValue(f"writes_per_second must be a number from 0 to {MOST_A_SECOND}.")
        self.load.rate = rate
        return JsonResponse({"writes_per_second": rate})

    async def _act(self, request: Request) -> Response:
        if self.cluster is None:
            raise Forbidden(
                "This dashboard only watches the nodes: start it with --data-dir and --allow-faults to act on them."
            )
        name, act = request.path_params["name"], request.path_params["act"]
        body = await _document(request)
        self.events.acting(name)
        told = await actions.perform(self.cluster, name, act, body)
        await self.nodes.look()
        self.events.acted(name, actions.DONE[act])
        return JsonResponse({"node": name, "pid": self.cluster.pid(name)} | told)

    async def _forward(self, request: Request) -> Response:
        raw: bytes = request.scope["raw_path"]
        query: bytes = request.scope["query_string"]
        path = (raw + b"?" + query if query else raw).decode("latin-1")
        headers = {name: request.headers[name] for name in FORWARDED if name in request.headers}
        body = await _body(request) if request.method in ("PUT", "PATCH") else None
        if request.method == "PATCH":
            answer = await self.rules.change(body, headers)
        else:
            answer = await self.writes.send(request.method, path, body, headers)
        kept = {name: answer.headers[name] for name in ("etag", "retry-after") if name in answer.headers}
        return Response(answer.body, answer.status, kept, answer.headers.get("content-type"))


async def _told(_request: Request, error: Exception) -> Response:
    assert isinstance(error, RetinueError)
    return problem(error)


async def _refused(request: Request, error: Exception) -> Response:
    """What Starlette refuses by itself: an address or a method that does not exist."""
    assert isinstance(error, HTTPException)
    if error.status_code == MethodNotAllowed.status:
        return problem(MethodNotAllowed(f"{request.method} is not possible here."))
    return problem(NotFound("Nothing is at this address."))


async def _body(request: Request) -> bytes:
    body = b""
    async for part in request.stream():
        body += part
        if len(body) > BODY_LIMIT_BYTES:
            raise TooLarge(f"The body is larger than {BODY_LIMIT_BYTES} bytes: send it to the leader itself.")
    return body


async def _document(request: Request) -> dict[str, Any]:
    """The JSON object in the body; empty for no body."""
    body = await _body(request)
    try:
        return msgspec.json.decode(body, type=dict[str, Any]) if body else {}
    except msgspec.MsgspecError:
        raise BadRequest("The body must be a JSON object.") from None
