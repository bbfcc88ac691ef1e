"""Stub servers: stores that speak a lab dialect, and servers that misbehave."""

import asyncio
import json
import re
import threading
import time
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from contextlib import AbstractContextManager, asynccontextmanager, closing, contextmanager
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.parse import parse_qsl, unquote, urlsplit

RouteResult = tuple[int, object]
Route = Callable[[Mapping[str, str], Any], RouteResult]
Reply = tuple[int, dict[str, str], bytes]
Routes = Mapping[str, Route]
"""`"GET /get/{key}"` -> a handler of parameters and JSON body that returns a status, and JSON or text."""


def store_routes(write: str, read: str, dump: str, *, delete: str = "", wrapped: str = "") -> Routes:
    """A store without versions behind these routes; its dump may be `wrapped` in a field."""
    rows: dict[str, object] = {}

    def put(parameters: Mapping[str, str], body: Any) -> RouteResult:
        key = parameters.get("key") or body.get("key")
        if key is None or "value" not in body:
            return 400, {"error": "key and value are needed"}
        rows[key] = body["value"]
        return 200, {"status": "ok", "replicated_to": 2}

    def get(parameters: Mapping[str, str], _: Any) -> RouteResult:
        key = parameters.get("key", "")
        return (200, {"key": key, "value": rows[key]}) if key in rows else (404, {"error": "no such key"})

    def remove(parameters: Mapping[str, str], _: Any) -> RouteResult:
        return (200, {"status": "deleted"}) if rows.pop(parameters["key"], None) else (404, {"error": "no such key"})

    def show(_: Mapping[str, str], __: Any) -> RouteResult:
        return 200, {"role": "leader", wrapped: dict(rows)} if wrapped else dict(rows)

    routes = {write: put, read: get, dump: show}
    return routes | ({delete: remove} if delete else {})


def serving(routes: Routes, *, version: str = "HTTP/1.1") -> AbstractContextManager[str]:
    """Serve these routes and yield the address."""

    def handle(request: BaseHTTPRequestHandler, body: bytes) -> Reply:
        parts = urlsplit(request.path)
        payload: object = {"error": "not found"}
        status = 404
        for route, respond in routes.items():
            method, _, path = route.partition(" ")
            match = re.fullmatch(path.replace("{key}", "(?P<key>[^/]+)"), parts.path)
            if match and method == request.command:
                named = {name: unquote(text) for name, text in match.groupdict().items()}
                status, payload = respond(dict(parse_qsl(parts.query)) | named, json.loads(body) if body else {})
                break
        if isinstance(payload, str):
            return status, {"Content-Type": "text/plain"}, payload.encode()
        return status, {"Content-Type": "application/json"}, json.dumps(payload).encode()

    return responding(handle, version)


def proxy(url: str, *, delay_ms: float = 0.0, edit: Callable[[str], str] = str) -> AbstractContextManager[str]:
    """A proxy in front of a server: it requests the edited path, and delays every response."""

    def handle(request: BaseHTTPRequestHandler, body: bytes) -> Reply:
        with closing(HTTPConnection(urlsplit(url).netloc)) as behind:
            behind.request(request.command, edit(request.path), body, dict(request.headers))
            upstream = behind.getresponse()
            content = upstream.read()
        time.sleep(delay_ms / 1000)
        return upstream.status, {"Retinue-Session": upstream.headers.get("Retinue-Session", "")}, content

    return responding(handle)


@contextmanager
def responding(
    handle: Callable[[BaseHTTPRequestHandler, bytes], Reply | None], version: str = "HTTP/1.1"
) -> Iterator[str]:
    """A server with this handler, one thread per connection; `None` closes the connection."""

    class Handler(BaseHTTPRequestHandler):
        protocol_version = version
        disable_nagle_algorithm = True

        def log_message(self, *_: object) -> None:
            pass

        def _handle(self) -> None:
            reply = handle(self, self.rfile.read(int(self.headers.get("Content-Length", 0))))
            if reply is None:
                self.close_connection = True
                return
            status, headers, content = reply
            self.send_response(status)
            for name, text in (headers | {"Content-Length": str(len(content))}).items():
                self.send_header(name, text)
            self.end_headers()
            self.wfile.write(content)

        do_GET = do_POST = do_PUT = do_PATCH = do_DELETE = _handle  # noqa: N815

    server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    server.daemon_threads = True
    server.block_on_close = False
    thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01})
    thread.start()
    try:
        yield f"http://127.0.0.1:{server.server_address[1]}"
    finally:
        server.shutdown()
        thread.join()
        server.server_close()


class Rude:
    """The connections and requests that a `rude_server` received."""

    def __init__(self, url: str) -> None:
        self.url = url
        self.connections = 0
        self.requests: list[bytes] = []


@asynccontextmanager
async def rude_server(*responses: bytes | None, close: bool = False) -> AsyncIterator[Rude]:
    """A server that responds with these bytes in turn, and repeats the last forever.

    `None` closes the connection instead of responding; `close` closes it after each response.
    """
    left = list(responses)

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        rude.connections += 1
        try:
            while head := await reader.readuntil(b"\r\n\r\n"):
                length = re.search(rb"Content-Length: (\d+)", head)
                rude.requests.append(head + await reader.readexactly(int(length[1]) if length else 0))
                response = left.pop(0) if len(left) > 1 else left[0]
                if response is None:
                    break
                writer.write(response)
                if close:
                    break
        except asyncio.IncompleteReadError, ConnectionError:
            pass
        finally:
            writer.close()

    server = await asyncio.start_server(serve, "127.0.0.1", 0)
    rude = Rude(f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}")
    async with server:
        yield rude
