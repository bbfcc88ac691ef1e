"""Who may ask the dashboard for what.

It listens on loopback, where every program and every web page of this machine can send it requests. So it answers only
under its own name (DNS rebinding), gives data to no page of another origin, and changes nothing without the token that
is printed with its address.
"""

from __future__ import annotations

import hmac
from typing import TYPE_CHECKING

from retinue.errors import Forbidden, Misdirected, Unauthorized
from retinue.http.responses import problem
from retinue.live.assets import PAGE_HEADERS

if TYPE_CHECKING:
    from collections.abc import Mapping

    from starlette.types import ASGIApp, Receive, Scope, Send

READING = frozenset(("GET", "HEAD"))

HEADERS = {**PAGE_HEADERS, "x-content-type-options": "nosniff", "cache-control": "no-store"}
"""What every answer carries."""


class Guard:
    """Checks each request before `app` sees it, and tells `app` as `has_token` whether it shows the token.

    `port` is where browsers find this server. `data`: the first parts of the addresses that are no files of the page.
    `closed`: reading needs the token too, because this server reads what the nodes tell only to holders of a token.
    """

    def __init__(self, app: ASGIApp, *, port: int, token: str, data: frozenset[str], closed: bool) -> None:
        self._app = app
        self._hosts = {f"127.0.0.1:{port}".encode(), f"localhost:{port}".encode()}
        self._proof = f"Bearer {token}".encode()
        self._data = data
        self._closed = closed

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Answer one request, or refuse it."""
        headers = dict(scope["headers"])
        scope["has_token"] = hmac.compare_digest(headers.get(b"authorization", b""), self._proof)
        try:
            self._check(scope, headers)
        except (Misdirected, Forbidden, Unauthorized) as refusal:
            await problem(refusal)(scope, receive, send)
        else:
            await self._app(scope, receive, send)

    def _check(self, scope: Scope, headers: Mapping[bytes, bytes]) -> None:
        reads = scope["method"] in READING
        host = headers.get(b"host", b"").lower()
        if host not in self._hosts:
            raise Misdirected("The Host header does not name this page: open the address that `retinue nodes` prints.")
        if reads and scope["path"].split("/")[1] not in self._data:
            return  # Links from other pages may lead to this one.
        if headers.get(b"origin", b"http://" + host).lower() != b"http://" + host:
            raise Forbidden("The request comes from a page of another origin: use the dashboard's own page.")
        if headers.get(b"sec-fetch-site", b"same-origin") not in (b"same-origin", b"none"):
            raise Forbidden("The request comes from another site: use the dashboard's own page.")
        if not scope["has_token"] and (self._closed or not reads):
            raise Unauthorized(
                "This needs the dashboard's token: open the page with the whole address that was printed."
            )
