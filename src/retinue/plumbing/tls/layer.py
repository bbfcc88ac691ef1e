"""TLS between a socket's transport and a protocol, in place of the event loop's `ssl=`.

The servers' limits and backpressure rely on how a plain transport behaves. Unlike `ssl=`, this layer keeps all of it:

* The protocol is connected at accept, so connection limits and timeouts also cover the handshake.
* Each write is encrypted and passed on at once, so the socket's buffer size and `pause_writing` stay true.
* After a client's EOF, responses can still be sent.
* `close` delivers everything that was written, and does not wait for the other side's `close_notify`.
"""

import asyncio
import ssl
from collections.abc import Callable
from contextlib import suppress
from typing import Any, cast

RECORD_BYTES = 16_384
CHUNK_BYTES = 2 * RECORD_BYTES
"""The most data that passes through OpenSSL's memory buffers at once, because those buffers never shrink."""

LINGER_S = 1.0
"""How long a refused connection is kept, so that the other side can read why."""

LINGERING_LIMIT = 32
"""How many connections of a port may finish their handshake after they were closed, so that the client learns why."""

_LAST_POLL_S = 0.05
_FIRST_BYTES = (b"\x15", b"\x16")  # the record types of an alert and a handshake


class NotTls(ConnectionError):
    """The other side does not speak TLS."""


class TlsPort:
    """A listening port with TLS. `context` is called for each connection.

    A client that sends plain text gets `refusal`. With `silence_s`, so does one that sends nothing for that long: in
    some protocols the server speaks first.
    """

    def __init__(self, context: Callable[[], ssl.SSLContext], refusal: bytes, silence_s: float | None = None) -> None:
        self.refusal, self.silence_s = refusal, silence_s
        self.lingering: set[TlsLayer] = set()
        self._context = context

    def accept(self, protocol: asyncio.Protocol) -> TlsLayer:
        """Wrap the protocol of a new connection."""
        return TlsLayer(protocol, self._context(), port=self)


class TlsLayer(asyncio.Protocol, asyncio.Transport):
    """A TLS layer that acts as the protocol of a socket, and as the transport of `protocol`.

    With `port` it is the server's end. Otherwise it is the client's end, and dials `server_name`.

    If TLS fails, `protocol.connection_lost` gets the `ssl.SSLError`, or `NotTls`.
    """

    _socket: asyncio.Transport

    def __init__(
        self,
        protocol: asyncio.Protocol,
        context: ssl.SSLContext,
        *,
        port: TlsPort | None = None,
        server_name: str | None = None,
    ) -> None:
        self._protocol, self._port = protocol, port
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing, port is not None, server_name)
        self._early: list[bytes] = []  # written during the handshake
        self._error: Exception | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._has_input = self._is_established = self._is_closing = self._is_paused = False
        self._got_eof = self._reported_eof = self._sent_eof = self._is_lost = False

    # --- as the protocol of the socket ---

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Connect the protocol, and start the handshake."""
        self._socket = cast(asyncio.Transport, transport)
        self._protocol.connection_made(self)
        if self._port is None:
            self._decrypt(b"")
        elif self._port.silence_s is not None and not self.is_closing():
            self._set_timer(self._port.silence_s, self._on_silence)

    def data_received(self, data: bytes) -> None:
        """Decrypt, and pass the plain text on."""
        if not self._has_input:
            self._check_first(data)
        if self._ignores_input():
            return
        if len(data) <= CHUNK_BYTES:
            plain = self._decrypt(data)
        else:
            plain = b"".join(map(self._decrypt, _chunks(data)))
        if plain and not self._is_closing:
            self._protocol.data_received(plain)
        if self._error is not None:
            self._socket.close()
        elif self._got_eof:
            self._report_eof()

    def eof_received(self) -> bool:
        """Treat the end of the TCP stream like `close_notify`: all three protocols notice a truncated message."""
        if not self._is_established or self._error is not None:
            return False
        self._got_eof = True
        self._report_eof()
        return True

    def connection_lost(self, exc: Exception | None) -> None:
        """Notify the protocol, and free OpenSSL's memory, because a reference cycle may keep this layer for long."""
        self._cancel_timer()
        self._is_closing = True
        if self._port is not None:
            self._port.lingering.discard(self)
        protocol, self._protocol = self._protocol, asyncio.Protocol()
        protocol.connection_lost(self._error or exc)
        self._is_lost = self._sent_eof = self._got_eof = True
        del self._tls, self._incoming, self._outgoing

    def pause_writing(self) -> None:
        """Pass backpressure on."""
        self._protocol.pause_writing()

    def resume_writing(self) -> None:
        """Pass the end of backpressure on."""
        self._protocol.resume_writing()

    def _ignores_input(self) -> bool:
        return self._error is not None or self._got_eof

    def _check_first(self, data: bytes) -> None:
        self._has_input = True
        if not self._is_closing:
            self._cancel_timer()
        if not data.startswith(_FIRST_BYTES):
            self._refuse_plain_text()

    def _on_silence(self) -> None:
        """Refuse a client that has sent nothing, after a short extra wait in which the socket is polled once more.

        The silence may only mean that this process has stalled.
        """
        self._set_timer(_LAST_POLL_S, self._refuse_plain_text)

    def _refuse_plain_text(self) -> None:
        self._has_input, self._error = True, NotTls()
        if self._port is None or self._socket.is_closing():
            self._socket.abort()
            return
        # Closing with unread input would reset the connection, and the refusal could be lost.
        self._socket.write(self._port.refusal)
        self._socket.write_eof()
        self._set_timer(LINGER_S, self._socket.abort)

    def _decrypt(self, data: bytes | memoryview) -> bytes:
        if self._ignores_input():
            return b""
        incoming, plain = self._incoming, []
        incoming.write(data)
        try:
            if not self._is_established:
                self._handshake()
            while incoming.pending:
                if not (record := self._tls.read(RECORD_BYTES)):
                    self._got_eof = True
                    break
                plain.append(record)
        except ssl.SSLWantReadError:
            pass
        except ssl.SSLZeroReturnError:
            self._got_eof = True
        except ssl.SSLError as error:
            self._error = error.with_traceback(None)
        if self._outgoing.pending:
            self._flush()
        return b"".join(plain)

    def _handshake(self) -> None:
        self._tls.do_handshake()
        self._is_established = True
        if self._early:
            self._tls.write(b"".join(self._early))
            self._early.clear()
        if self._is_closing:
            self.close()

    def _flush(self) -> None:
        data = self._outgoing.read()
        if not self._sent_eof and not self._socket.is_closing():
            self._socket.write(data)

    def _report_eof(self) -> None:
        """Report EOF once, and like a socket, not while reading is paused."""
        if not self._reported_eof and not self._is_paused and not self.is_closing():
            self._reported_eof = True
            if not self._protocol.eof_received():
                self.close()

    def _set_timer(self, delay_s: float, callback: Callable[[], None]) -> None:
        self._cancel_timer()
        self._timer = asyncio.get_running_loop().call_later(delay_s, callback)

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    # --- as the transport of the protocol ---

    def write(self, data: bytes | bytearray | memoryview) -> None:
        """Encrypt and send. During the handshake, keep the data until it is over."""
        if not data or self._is_closing or self._sent_eof or self._error is not None or self._socket.is_closing():
            return
        if not self._is_established:
            self._early.append(bytes(data))
        elif len(data) <= CHUNK_BYTES:
            self._tls.write(data)
            self._socket.write(self._outgoing.read())
        else:
            self._socket.write(b"".join(map(self._encrypt, _chunks(data))))

    def _encrypt(self, data: memoryview) -> bytes:
        self._tls.write(data)
        return self._outgoing.read()

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        """Give all further events to another protocol."""
        self._protocol = cast(asyncio.Protocol, protocol)

    @property
    def socket_transport(self) -> asyncio.Transport:
        """The transport below this layer. `connection_made` can replace it by another one of the same socket."""
        return self._socket

    def can_write_eof(self) -> bool:
        """Whether `write_eof` works: after the handshake."""
        return self._is_established

    def write_eof(self) -> None:
        """End this direction; the other one stays open."""
        self._send_close_notify()
        self._socket.write_eof()

    def _send_close_notify(self) -> None:
        if self._is_established and self._error is None and not self._sent_eof:
            with suppress(ssl.SSLError):  # `unwrap` raises because the other side's `close_notify` has not arrived.
                self._tls.unwrap()
            self._flush()
            self._sent_eof = True

    def close(self) -> None:
        """Close once all that was written is sent. If that needs the handshake, wait briefly for it."""
        self._is_closing = True
        port = self._port
        if port is not None and self in port.lingering and not self._is_established:
            return
        if port is not None and self._early and len(port.lingering) < LINGERING_LIMIT and not self._socket.is_closing():
            port.lingering.add(self)
            self._set_timer(LINGER_S, self._socket.abort)
        else:
            self._send_close_notify()
            self._socket.close()

    def abort(self) -> None:
        """Close immediately."""
        self._socket.abort()

    def is_closing(self) -> bool:
        """Whether the connection is closing or closed."""
        return self._is_closing or self._socket.is_closing()

    def pause_reading(self) -> None:
        """Stop reading from the socket."""
        self._is_paused = True
        self._socket.pause_reading()

    def resume_reading(self) -> None:
        """Continue reading from the socket."""
        self._is_paused = False
        self._socket.resume_reading()
        if self._got_eof:
            asyncio.get_running_loop().call_soon(self._report_eof)

    def get_write_buffer_size(self) -> int:
        """The encrypted bytes that the socket has not taken yet."""
        return self._socket.get_write_buffer_size()

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """Set the socket's limits for backpressure."""
        self._socket.set_write_buffer_limits(high, low)

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        """The socket's information and, until the connection is lost, `sslcontext` and `ssl_object`."""
        if self._is_lost or name not in ("ssl_object", "sslcontext"):
            return self._socket.get_extra_info(name, default)
        return self._tls if name == "ssl_object" else self._tls.context


def _chunks(data: bytes | bytearray | memoryview) -> list[memoryview]:
    view = memoryview(data)
    return [view[start : start + CHUNK_BYTES] for start in range(0, len(view), CHUNK_BYTES)]
