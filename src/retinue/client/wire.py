"""HTTP/1.1 for the blocking and the asyncio transport, without I/O: encoding a request, and parsing its response."""

import time
from collections.abc import Mapping
from functools import partial
from types import SimpleNamespace

import httptools

from retinue.client.exchange import Address, Request, Response, ResponseLost
from retinue.client.irregular_heads import normalize, without_interim_responses

_WITHOUT_BODY = ("GET", "HEAD", "OPTIONS")
_HEAD_LIMIT_BYTES = 1 << 20

# The states of a response. The parser logs each change among the chunks of the body.
_IN_HEAD, _IN_BODY, _ENDED = range(3)


def host_header(address: Address) -> dict[str, str]:
    """The `Host` header, without a default port."""
    return {"Host": address.authority.removesuffix(":443" if address.tls else ":80")}


def encode_head(request: Request, defaults: Mapping[str, str]) -> bytes:
    """The request line and the headers. Raises `ValueError` if one of them has a line break."""
    headers, body = {**defaults, **request.headers}, request.body
    if body is not None or request.method not in _WITHOUT_BODY:
        headers.setdefault("Content-Length", str(len(body or b"")))
    lines = [f"{request.method} {request.address.prefix}{request.path} HTTP/1.1", *map(": ".join, headers.items())]
    joined = "".join(lines)
    if "\r" in joined or "\n" in joined:
        raise ValueError("The path or a header of this request has a line break: remove it.")
    return ("\r\n".join(lines) + "\r\n\r\n").encode("latin-1")


class ResponseParser:
    """Parses the responses on one connection. `limit_bytes`: the largest one, with its headers; a stream has no limit.

    httptools would wrap or lose an exception that a signal handler raises in a callback. So all callbacks are written
    in C, where no handler runs, and only collect what `feed` then reads.
    """

    def __init__(self, limit_bytes: float) -> None:
        self.received_bytes = 0
        """The bytes of the current response that have arrived."""
        self.keeps_alive = False
        """Whether the connection may be used again after the current response."""
        self.is_streaming = False
        """Whether the head of a stream was returned, so that `read` has the body."""
        self._limit_bytes = limit_bytes
        self._fields: dict[bytes, bytes] = {}
        self._log: list[bytes | int] = []
        self._parser = self._new_parser()
        self.expect("GET")

    def _new_parser(self) -> httptools.HttpResponseParser:
        note = self._log.append
        callbacks = SimpleNamespace(
            on_message_begin=partial(note, _IN_HEAD),
            on_header=self._fields.__setitem__,
            on_headers_complete=partial(note, _IN_BODY),
            on_body=note,
            on_message_complete=partial(note, _ENDED),
        )
        parser = httptools.HttpResponseParser(callbacks)
        parser.set_dangerous_leniencies(lenient_spaces_after_chunk_size=True)  # Some servers pad the size.
        return parser

    def expect(self, method: str, *, may_stream: bool = False) -> None:
        """Begin the response to a request. With `may_stream`, a stream is returned after its head: see `read`."""
        self.received_bytes, self.keeps_alive = 0, False
        self._is_head, self._may_stream, self.is_streaming = method == "HEAD", may_stream, False
        self._state = _IN_HEAD
        self._is_followed = False
        """Whether a second response has begun in the input, and has overwritten the first's status and headers."""
        self._head: bytes | None = b""
        """All input so far, until the head of the final response is complete."""
        self._body: list[bytes] = []
        self._fields.clear()

    def feed(self, data: bytes) -> Response | None:
        """Parse more input, and return the response if that completes it. Raises `ResponseLost`."""
        self.received_bytes += len(data)
        if self.received_bytes > self._limit_bytes and not self.is_streaming:
            raise ResponseLost(f"the response is larger than {self._limit_bytes / (1 << 20):g} MiB", begun=True)
        is_valid = self._parse(data)
        if self._head is not None:
            self._head += data
            if self._is_followed or (not is_valid and self._state == _IN_HEAD):
                if (normalized := normalize(self._head)) is not None:  # The normalized head has no interim responses.
                    self._fields.clear()
                    self._parser, self._state, self._is_followed, self._body = self._new_parser(), _IN_HEAD, False, []
                    is_valid = self._parse(normalized)
                elif self.received_bytes < _HEAD_LIMIT_BYTES:
                    self._head = without_interim_responses(self._head)
                    return None  # The parser stays in this state, so the rest of the head takes this branch too.
        if self._is_followed:
            raise ResponseLost("the server sent more than one response", begun=True)
        if self._state != _IN_HEAD and not self.is_streaming and self._parser.get_status_code() >= 200:
            self._head = None
            if self._may_stream and (head := self._response(b"")).is_stream:
                self.is_streaming = True
                return head
            if self._state == _ENDED or self._is_head:
                return self._complete(is_valid=is_valid)
        if not is_valid:
            raise ResponseLost("the response is not HTTP", begun=True)
        return None

    def _parse(self, data: bytes) -> bool:
        log, is_valid = self._log, True
        try:
            self._parser.feed_data(data)
        except httptools.HttpParserError, httptools.HttpParserUpgrade:
            is_valid = False
            if log[-2:] == [_ENDED, _IN_HEAD] and b"HTTP/" not in data[1:]:
                log.pop()  # Bytes beyond a wrong `Content-Length` do not spoil the response.
        for item in log:
            if not isinstance(item, int):
                self._body.append(item)
            elif item == _IN_HEAD and self._state == _ENDED:
                self._is_followed = True
            else:
                self._state = item
        log.clear()
        return is_valid

    def _complete(self, *, is_valid: bool) -> Response:
        response = self._response(b"" if self._is_head else b"".join(self._body))
        self._body = []
        options = response.headers.get("connection", "").lower()
        is_persistent = "close" not in options if self._parser.get_http_version() == "1.1" else "keep-alive" in options
        self.keeps_alive = is_valid and is_persistent
        if self._is_head:  # The parser waits for the body that the headers announce.
            self._parser = self._new_parser()
        return response

    def _response(self, body: bytes) -> Response:
        fields = self._fields
        # Decoding all at once costs half as much. Neither a name nor a value can have a line feed.
        names, values = b"\n".join(fields).lower().decode("latin-1"), b"\n".join(fields.values()).decode("latin-1")
        headers = dict(zip(names.split("\n"), values.split("\n"), strict=True)) if fields else {}
        return Response(self._parser.get_status_code(), headers, body, time.perf_counter())

    def feed_eof(self) -> Response | None:
        """Handle the end of the connection. Returns the response if the close is what ends its body."""
        if self._state != _IN_BODY or self.is_streaming:
            return None
        response = self._response(b"".join(self._body))
        return None if response.headers.keys() & {"content-length", "transfer-encoding"} else response

    def read(self) -> bytes:
        """The part of a stream that has arrived since the last call."""
        chunks, self._body = self._body, []
        return b"".join(chunks)

    @property
    def has_ended(self) -> bool:
        """Whether a stream has had its last chunk."""
        return self._state == _ENDED
