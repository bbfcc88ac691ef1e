"""What h11 reads in a stream of requests, and in a stream of responses."""

import re
from dataclasses import dataclass, field
from typing import NamedTuple

import h11

from tests.server.http.framing import differences

_HEAD = re.compile(rb"(?s).*?\n\r?\n")
_TARGET = re.compile(rb"(?:[A-Za-z]+://[^/?]*)?([^?]*)\??(.*)")
_FRAMING = (b"content-length", b"transfer-encoding")


@dataclass
class Request:
    """A request as an application gets it. `body` is `None` unless it was read to its end."""

    method: bytes
    path: bytes
    query: bytes
    version: bytes
    headers: list[tuple[bytes, bytes]]
    body: bytes | None = None

    @property
    def head(self):
        """What two parsers must agree on. h11 rewrites the headers of the framing, whose effect is the body."""
        headers = differences.combined([pair for pair in self.headers if pair[0] not in _FRAMING])
        return self.method, self.path, self.query, self.version, headers

    def lists(self, name, word):
        """Whether a header with this name has the word in its list."""
        values = differences.combined(self.headers).get(name, b"")
        return word in [each.strip(b" \t") for each in values.lower().split(b",")]


@dataclass
class Expected:
    """A request that h11 has read, and what we may do other than serve it and go on."""

    request: Request
    may_refuse_head: bool
    may_refuse_body: bool = False
    must_close: bool = False
    may_close: bool = False
    is_undecided: bool = False
    raw_head: bytes = field(default=b"", repr=False)

    @property
    def expects_continue(self):
        """RFC 9110, 10.1.1: a server must ignore the expectation of an HTTP/1.0 client."""
        return self.request.version >= b"1.1" and self.request.lists(b"expect", b"100-continue")


def read_requests(data):
    """The requests in `data`, up to the first invalid head, or to the first request after which none may follow."""
    found = []
    while head := _HEAD.match(data := data.lstrip(differences.EMPTY_LINES)):
        # A new connection for each request declines every upgrade, as RFC 9110, 7.8 allows.
        parser = h11.Connection(h11.SERVER, max_incomplete_event_size=1 << 30)
        parser.receive_data(differences.for_h11(head[0]) + data[head.end() :])
        try:
            request = _request_of(parser.next_event())
        except h11.RemoteProtocolError:
            break
        expected = Expected(request, differences.may_refuse_head(head[0]), raw_head=head[0])
        found.append(expected)
        data = _read_body(parser, expected)
        expected.may_close = bool(differences.MAY_CLOSE.search(head[0]))
        # RFC 9112, 9.3: keeping a connection of HTTP/1.0 is optional, and neither h11 nor we do it.
        is_last = request.version < b"1.1" or request.lists(b"connection", b"close")
        expected.must_close = is_last or bool(differences.AMBIGUOUS.search(head[0]))
        if expected.must_close or request.body is None:
            break
    return found


def _request_of(event):
    headers = [(name.removeprefix(differences.HIDDEN), value) for name, value in event.headers if name != b"host"]
    path, query = _TARGET.fullmatch(event.target).groups()
    return Request(event.method, path or b"/", query, event.http_version, headers)


def _read_body(parser, expected):
    """Set the body of the request if it is whole and valid, and return the bytes that follow it."""
    body, framing, rest = b"", b"", parser.trailing_data[0]
    while True:
        try:
            event = parser.next_event()
        except h11.RemoteProtocolError:
            expected.is_undecided = bool(differences.LONG_CHUNK_SIZE.match(rest))
            return b""
        if event is h11.NEED_DATA:
            return b""
        part = getattr(event, "data", b"")
        before, rest = rest, parser.trailing_data[0]
        body, framing = body + part, framing + before[: len(before) - len(rest) - len(part)]
        if isinstance(event, h11.EndOfMessage):
            expected.request.body = body
            expected.may_refuse_body = bool(framing) and differences.may_refuse_chunks(framing)
            return rest


class Response(NamedTuple):
    status: int
    headers: dict[bytes, bytes]
    body: bytes
    interim: list[int]
    """The statuses of the informational responses before it."""

    @property
    def closes(self):
        return self.headers.get(b"connection") == b"close"


def read_responses(data, methods):
    """The responses in `data`, to requests with these methods and then to `GET`. Raises unless all are whole."""
    found, methods = [], iter(methods)
    while data:
        client = h11.Connection(h11.CLIENT)
        method = "HEAD" if next(methods, b"GET") == b"HEAD" else "GET"
        client.send(h11.Request(method=method, target="/", headers=[("host", "h11")]))
        client.send(h11.EndOfMessage())
        client.receive_data(data)
        client.receive_data(b"")
        interim, body = [], b""
        while isinstance(head := client.next_event(), h11.InformationalResponse):
            interim.append(head.status_code)
        while isinstance(event := client.next_event(), h11.Data):
            body += event.data
        found.append(Response(head.status_code, dict(head.headers), body, interim))
        data = client.trailing_data[0]
    return found
