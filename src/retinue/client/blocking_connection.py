"""One HTTP/1.1 connection on a blocking socket."""

import math
import select
import socket

from retinue.client.exchange import (
    CHUNK_BYTES,
    Request,
    Response,
    ResponseLost,
    check_directory,
    reason_of,
    upload_failure,
)
from retinue.client.interruptions import is_interruption, reraise_interruption, suppress_own
from retinue.client.wire import ResponseParser, encode_head


class BlockingConnection:
    """An open connection. `headers` are sent with every request; `limit_bytes` is the largest response."""

    def __init__(self, sock: socket.socket, headers: dict[str, str], limit_bytes: float = math.inf) -> None:
        self.sock = sock
        self.headers = headers
        self.parser = ResponseParser(limit_bytes)
        self._timeout_s = sock.gettimeout()
        self._poller = select.poll() if hasattr(select, "poll") else None
        if self._poller is not None:
            self._poller.register(sock, select.POLLIN)

    def send(self, request: Request, *, may_stream: bool = False) -> Response:
        """Send a request and return its response; with `may_stream`, only the head of a stream: continue with `read`.

        Raises `NotSent` or `ResponseLost`. Any exception closes the connection.
        """
        sock, parser = self.sock, self.parser
        try:
            head = encode_head(request, self.headers)
            parser.expect(request.method, may_stream=may_stream)
            if request.timeout_s != self._timeout_s:
                sock.settimeout(request.timeout_s)
                self._timeout_s = request.timeout_s
            response = None
            if request.is_upload:
                response = parser.feed(self._upload(head, request))
            else:
                sock.sendall(head + (request.body or b""))
            while response is None:
                if data := sock.recv(CHUNK_BYTES):
                    response = parser.feed(data)
                elif (response := parser.feed_eof()) is None:
                    raise ResponseLost("connection closed without a response")
            if response.status == 421:
                check_directory(response)
        except BaseException as error:
            sock.close()
            if isinstance(error, OSError) and not is_interruption(error):
                raise ResponseLost(reason_of(error)) from None
            raise
        return response

    def _upload(self, head: bytes, request: Request) -> bytes:
        """Send a large request in chunks, until its end or an early response. Return the bytes received so far.

        The request's timeout applies to each chunk.
        """
        self.sock.sendall(head)
        try:
            for chunk in request.chunks():
                if received := self._receive_now():
                    return received
                self.sock.sendall(chunk)
        except OSError as error:
            reraise_interruption(error)
            if received := self._receive_now():
                return received
            raise upload_failure(reason_of(error)) from None
        return b""

    def _receive_now(self) -> bytes:
        """Return the bytes that have arrived, without waiting. Polling would not do: TLS has records without data."""
        self.sock.settimeout(0)
        try:
            with suppress_own(OSError):
                return self.sock.recv(CHUNK_BYTES)
            return b""
        finally:
            self.sock.settimeout(self._timeout_s)

    def read(self, timeout_s: float) -> bytes:
        """The next chunk of a stream; empty once it ends, breaks or times out."""
        with suppress_own(OSError, ResponseLost):
            self.sock.settimeout(timeout_s)
            while not (chunk := self.parser.read()) and not self.parser.has_ended:
                if not (data := self.sock.recv(CHUNK_BYTES)):
                    break
                self.parser.feed(data)
            return chunk
        return self.parser.read()

    def is_dropped(self) -> bool:
        """Whether the server has closed this idle connection. A write sent on it would have an unknown outcome."""
        return bool(select.select([self.sock], [], [], 0)[0] if self._poller is None else self._poller.poll(0))

    def close(self) -> None:
        """Close the socket."""
        self.sock.close()
