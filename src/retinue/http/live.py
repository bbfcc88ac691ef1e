"""The live page: its files, and the events that it shows. `retinue.live.events` has their shapes."""

from __future__ import annotations

import mimetypes
from collections.abc import AsyncGenerator
from typing import TYPE_CHECKING

from starlette.responses import Response

from retinue.errors import Forbidden, RetinueError, Unauthorized
from retinue.http.responses import EventStream, error_event
from retinue.live.assets import PAGE, PAGE_HEADERS
from retinue.live.feed import Viewer, encoded
from retinue.tokens import Role

if TYPE_CHECKING:
    from retinue.http.requests import NodeRequest
    from retinue.live.events import Ability


async def page_file(request: NodeRequest) -> Response:
    """A file of the live page; `/` is `index.html`."""
    file = PAGE / (request.address[1:] or "index.html")
    return Response(file.read_bytes(), headers=PAGE_HEADERS, media_type=mimetypes.guess_type(file.name)[0])


async def events(request: NodeRequest) -> Response:
    """Follow what the cluster does, as server-sent events; only on the leader."""
    # A page cannot read the events of another origin, but it could take all the places of viewers.
    request.app.guard.refuse_other_pages(request)
    feed = request.app.feed
    feed.refuse()
    viewer = Viewer(request.connection.transport.abort)
    return EventStream(request, _events(request, viewer), feed.watched_by(viewer))


async def _events(request: NodeRequest, viewer: Viewer) -> AsyncGenerator[bytes, None]:
    """What the viewer is told, until this node stops or no longer leads, or the token is revoked."""
    yield encoded(request.app.feed.hello(_abilities(request)))
    try:
        async for piece in viewer.pieces():
            request.app.guard.check_role(Role.READ, request)
            yield piece
    except RetinueError as error:
        yield error_event(error)


def _abilities(request: NodeRequest) -> list[Ability]:
    """What this client may do on this node."""
    guard = request.app.guard
    can: list[Ability] = []
    try:
        guard.check_role(Role.WRITE, request)
        can.append("write")
        guard.check_role(Role.ADMIN, request)
        guard.check_fault_injection()
        can.append("config")
    except (Unauthorized, Forbidden):
        pass
    return can
