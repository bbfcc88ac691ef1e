"""Routes of the live page: static files and the event stream. `retinue.server.feed.events` has the event schemas."""

import mimetypes
from collections.abc import AsyncGenerator
from typing import TYPE_CHECKING

from retinue.errors import Forbidden, RetinueError, Unauthorized
from retinue.server.feed.assets import PAGE, PAGE_HEADERS
from retinue.server.feed.feed import Viewer, encoded
from retinue.server.http.responses import Response
from retinue.server.http.streams import error_event, event_stream
from retinue.tokens import Role

if TYPE_CHECKING:
    from retinue.server.feed.events import Ability
    from retinue.server.http.requests import NodeRequest


async def page_file(request: NodeRequest) -> Response:
    """Serve a static file of the live page; `/` is `index.html`."""
    file = PAGE / (request.path_prefix[1:] or "index.html")
    return Response(file.read_bytes(), headers=PAGE_HEADERS, media_type=mimetypes.guess_type(file.name)[0])


async def events(request: NodeRequest) -> Response:
    """Stream the cluster's activity as server-sent events; leader only."""
    # A page cannot read events of another origin, but it could occupy all viewer slots.
    request.app.guard.refuse_cross_origin(request)
    feed = request.app.feed
    can = abilities(request)
    is_admin = "config" in can
    feed.check_can_subscribe(is_admin=is_admin)
    viewer = Viewer(request.connection.transport.abort)
    return event_stream(request, _events(request, viewer, can), feed.subscribe(viewer, is_admin=is_admin))


async def _events(request: NodeRequest, viewer: Viewer, can: list[Ability]) -> AsyncGenerator[bytes]:
    """Stream events until this node stops or loses leadership, or the token is revoked."""
    yield encoded(request.app.feed.hello(can))
    try:
        async for chunk in viewer.chunks():
            request.app.guard.check_role(Role.READ, request)
            yield chunk
    except RetinueError as error:
        yield error_event(error)


def abilities(request: NodeRequest) -> list[Ability]:
    """The client's permissions on this node."""
    guard = request.app.guard
    can: list[Ability] = []
    try:
        guard.check_role(Role.WRITE, request)
        can.append("write")
        guard.check_role(Role.ADMIN, request)
        can.append("config")
    except Unauthorized, Forbidden:
        pass
    return can
