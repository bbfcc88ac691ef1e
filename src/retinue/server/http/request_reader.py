"""The requests in the input of a connection, parsed by httptools.

httptools parses all that it is fed, and has no limits. So `RequestReader` buffers the input, and feeds it one part at a
time: a complete head (the request line and the headers), and then the body, as the application asks for it.
"""

import msgspec
from httptools import HttpParserError, HttpParserUpgrade, HttpRequestParser, parse_url

from retinue.errors import BadRequest, HeadersTooLarge

HEADER_LIMIT_BYTES = 16_384

_EMPTY_LINE = b"\r\n\r\n"
_NO_NAMES = frozenset[bytes]()
_FRAMING_HEADERS = (b"content-length", b"transfer-encoding")


class Head(msgspec.Struct, gc=False):
    """The request line and the headers of a request."""

    method: str
    path: str
    """The path and the query are ASCII, and not percent-decoded."""
    query: bytes
    version: str
    headers: dict[bytes, bytes]
    """The headers by lower-case name. The values of a repeated header are joined by commas (RFC 9110, 5.3)."""
    repeated: frozenset[bytes]
    """The names of the repeated headers."""
    keep_alive: bool


class RequestReader:
    """Takes requests from `buffer`, to which the connection appends its input. After an error it is of no more use."""

    def __init__(self) -> None:
        self.buffer = bytearray()
        self.in_body = False
        """Whether a part of the last request's body has not been taken yet."""
        self.content_length: int | None = 0
        """The length of the last request's body; `None` if it is chunked."""
        self._url, self._keep_alive = b"", True
        self._headers: dict[bytes, bytes] = {}
        self._repeated: frozenset[bytes] = _NO_NAMES
        self._parts: list[bytes] = []
        self._body_left_bytes = 0
        self._framing_bytes = 0  # of a chunked body, since its last byte of data
        self._parser = HttpRequestParser(self)

    def close(self) -> None:
        """Give up on the input, and drop the parser, which refers back to this reader."""
        self.in_body = False
        self.buffer.clear()
        self._parser = HttpRequestParser(None)

    def take_head(self) -> Head | None:
        """Take the next head; `None` while it is incomplete. Raises `BadRequest` and `HeadersTooLarge`."""
        buffer = self.buffer
        if buffer and buffer[0] in _EMPTY_LINE:  # Empty lines before a request are allowed.
            buffer[:] = buffer.lstrip(b"\r\n")
        found = buffer.find(_EMPTY_LINE, 0, HEADER_LIMIT_BYTES)
        if found < 0:
            _check_incomplete_head(buffer)
            return None
        # httptools also accepts HTTP/0.9, HTTP/2.0, RTSP and ICE.
        line_end = buffer.find(b"\n")
        if buffer.endswith(b" HTTP/1.1\r", 0, line_end):
            version = "1.1"
        elif buffer.endswith(b" HTTP/1.0\r", 0, line_end):
            version = "1.0"
        else:
            raise _invalid_http()
        self._headers, self._repeated = {}, _NO_NAMES
        offers_upgrade = self._feed(found + len(_EMPTY_LINE))
        method, keep_alive = self._parser.get_method().decode(), self._keep_alive and version == "1.1"
        path, query = _split_url(self._url)
        head = Head(method, path, query, version, self._headers, self._repeated, keep_alive)
        self._headers = {}  # The trailers of a chunked body must not count as headers.
        if offers_upgrade:
            self._decline_upgrade(head)
        if not self.in_body:
            self.content_length = 0
        elif (length := head.headers.get(b"content-length")) is None:
            self.content_length, self._framing_bytes = None, 0
        else:
            # Python refuses to convert thousands of digits, even if they are zeros.
            self.content_length = self._body_left_bytes = int(length.lstrip(b"0"))
        return head

    def _decline_upgrade(self, head: Head) -> None:
        """Go on with HTTP/1.1 after a head that offers another protocol, as Java's client does with HTTP/2.

        httptools has skipped the body. So a new parser gets a head with the same framing, and without the offer.
        """
        framing = [b"%b: %b\r\n" % (name, head.headers[name]) for name in _FRAMING_HEADERS if name in head.headers]
        plain_head = b"PUT / HTTP/1.1\r\n%b\r\n" % b"".join(framing)
        self._parser = HttpRequestParser(self)
        self.buffer[:0] = plain_head
        self._feed(len(plain_head))

    def take_body(self) -> bytes:
        """Take what has arrived of the body, while `in_body`. Raises `BadRequest` and `HeadersTooLarge`."""
        if self.content_length is None:
            self._feed_chunks()
        elif size := min(self._body_left_bytes, len(self.buffer)):
            self._body_left_bytes -= size
            self._feed(size)
        parts, self._parts = self._parts, []
        return b"".join(parts)

    def _feed_chunks(self) -> None:
        """Feed what has arrived of a chunked body. It ends with an empty line, so each step stops at the next one."""
        while self.in_body:
            found = self.buffer.find(_EMPTY_LINE)
            size = found + len(_EMPTY_LINE) if found >= 0 else len(self.buffer) - len(_EMPTY_LINE) + 1
            if size <= 0:
                return
            parts_before = len(self._parts)
            self._feed(size)
            self._framing_bytes = self._framing_bytes + size if len(self._parts) == parts_before else 0
            if self._framing_bytes > HEADER_LIMIT_BYTES:
                raise HeadersTooLarge(f"Chunk framing and trailers exceed {HEADER_LIMIT_BYTES} bytes: send fewer.")

    def _feed(self, size: int) -> bool:
        """Move `size` bytes from the buffer to the parser. Returns whether they are a head that offers an upgrade."""
        data = self.buffer[:size]
        del self.buffer[:size]
        try:
            self._parser.feed_data(data)
        except HttpParserUpgrade:
            return True
        except HttpParserError:
            raise _invalid_http() from None
        return False

    # --- callbacks of httptools ---

    def on_url(self, url: bytes) -> None:
        """Keep the URL."""
        self._url = url

    def on_header(self, name: bytes, value: bytes) -> None:
        """Keep a header or a trailer."""
        name = name.lower()
        if name in self._headers:
            self._repeated |= {name}
            value = b"%b, %b" % (self._headers[name], value)
        self._headers[name] = value.rstrip()

    def on_headers_complete(self) -> None:
        """Begin the body, which may be empty."""
        self._keep_alive, self.in_body = self._parser.should_keep_alive(), True

    def on_body(self, part: bytes) -> None:
        """Keep a part of the body."""
        self._parts.append(part)

    def on_message_complete(self) -> None:
        """End the body."""
        self.in_body = False


def _split_url(url: bytes) -> tuple[str, bytes]:
    """Return the path and the query of a request's URL. Raises `BadRequest`."""
    if url.find(b"#") >= 0:  # On bytes, `in` takes twice as long.
        raise BadRequest("The URL contains a raw #: encode it as %23.")
    if not url.isascii():
        raise _invalid_http()
    try:
        parts = parse_url(url)
    except HttpParserError:
        raise _invalid_http() from None
    return (parts.path or b"/").decode(), parts.query or b""


def _check_incomplete_head(buffer: bytearray) -> None:
    """Refuse input that cannot become a head, so that its sender need not wait for the timeout."""
    if len(buffer) >= HEADER_LIMIT_BYTES:
        raise HeadersTooLarge(f"The headers are larger than {HEADER_LIMIT_BYTES} bytes: send fewer or shorter ones.")
    if buffer and (b"\n\n" in buffer or not buffer[:1].isalpha()):
        raise _invalid_http()


def _invalid_http() -> BadRequest:
    return BadRequest("The request is not valid HTTP.")
