"""A blocking RESP2 client with pipelines. That of the laboratory needs hiredis, which a plain installation lacks."""

import socket
import ssl
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any

from retinue.client.dialing import dial
from retinue.server.backup.format import BackupError
from retinue.server.backup.importing.url import SourceUrl

CONNECT_TIMEOUT_S, REPLY_TIMEOUT_S = 10.0, 60.0
PERMISSIONS = "~* +@read +select +info"
"""What the source's user needs."""

_LINE_BYTES = _BUFFER_BYTES = 1 << 16
_CHUNK_BYTES = 1 << 24
_MAX_DEPTH = 32  # of arrays; no reply to our commands comes near it

Command = Sequence[bytes]


class ErrorReply(str):
    """The text of an error from the source."""

    __slots__ = ()


class Connection:
    """An open connection. Its methods raise `BackupError`."""

    def __init__(self, url: SourceUrl, opened: socket.socket) -> None:
        self.url = url
        self._socket = opened
        self.stream = opened.makefile("rb", _BUFFER_BYTES)

    def exchange(self, commands: Sequence[Command]) -> list[Any]:
        """The replies to a pipeline, each of which may be an `ErrorReply`."""
        parts = []
        for command in commands:
            parts.append(b"*%d\r\n" % len(command))
            parts += [b"$%d\r\n%b\r\n" % (len(word), word) for word in command]
        try:
            self._socket.sendall(b"".join(parts))
            return [self._read() for _ in commands]
        except (OSError, ValueError) as error:
            raise _broken(self.url, error) from None

    def attempt(self, *command: bytes) -> Any:
        """The reply to one command, which may be an `ErrorReply`."""
        return self.exchange([command])[0]

    def call(self, *command: bytes) -> Any:
        """The reply to one command; see `checked`."""
        return self.checked(self.attempt(*command))

    def checked(self, reply: Any) -> Any:
        """A reply that is no error; `None` if its key or group has vanished, or the key has another type."""
        if not isinstance(reply, ErrorReply):
            return reply
        if reply.startswith(("WRONGTYPE", "ERR no such key", "NOGROUP")):
            return None
        advice = {
            "NOAUTH": "put its password into REDISCLI_AUTH, or into the URL",
            "NOPERM": f"connect as a user with the permissions `{PERMISSIONS}`",
        }.get(reply.partition(" ")[0], "repeat the command when the server can be read")
        raise BackupError(f"{self.url} refuses a read ({reply.rstrip('. ')}). Nothing was imported: {advice}.")

    def _read(self, depth: int = 0) -> Any:
        line = self.stream.readline(_LINE_BYTES)
        kind = line[:1]
        if not line.endswith(b"\r\n"):
            raise ConnectionError(0, "it has closed the connection")
        if kind == b"$":
            if (length := int(line[1:])) < 0:
                return None
            value = self.stream.read(length) if length <= _CHUNK_BYTES else self._read_long(length)
            if self.stream.read(2) != b"\r\n":
                raise ConnectionError(0, "it has closed the connection")
            return value
        if kind == b":":
            return int(line[1:])
        if kind == b"*" and depth < _MAX_DEPTH:
            return [self._read(depth + 1) for _ in range(int(line[1:]))]
        if kind == b"+":
            return line[1:-2]
        if kind == b"-":
            return ErrorReply(line[1:-2].decode(errors="replace"))
        raise ValueError

    def _read_long(self, length: int) -> bytes:
        """Read in chunks, because `read` allocates the whole length before any of it has arrived."""
        chunks = []
        while chunk := self.stream.read(min(length, _CHUNK_BYTES)):
            chunks.append(chunk)
            length -= len(chunk)
        return b"".join(chunks)


@contextmanager
def connect(url: SourceUrl) -> Iterator[Connection]:
    """Connect and authenticate. Raises `BackupError`."""
    with ExitStack() as stack:
        try:
            opened = stack.enter_context(dial(url.host, url.port, CONNECT_TIMEOUT_S))
            if url.tls is not None:
                opened = stack.enter_context(url.tls.wrap_socket(opened, server_hostname=url.host))
        except ssl.SSLCertVerificationError as error:
            raise BackupError(
                f"The certificate of {url} is not trusted ({error.verify_message.rstrip('.')}): use the host name that "
                "it has, and for a private CA add ?ssl_ca_certs=FILE to the URL."
            ) from None
        except OSError as error:
            raise _broken(url, error) from None
        opened.settimeout(REPLY_TIMEOUT_S)
        connection = Connection(url, opened)
        stack.enter_context(connection.stream)
        if url.credentials and isinstance(connection.attempt(b"AUTH", *url.credentials), ErrorReply):
            raise BackupError(  # without the server's text, which may quote the password
                f"{url} refuses the user or the password: check them in the URL and in REDISCLI_AUTH, or leave them "
                "out if the server has none."
            )
        yield connection


def _broken(url: SourceUrl, error: OSError | ValueError) -> BackupError:
    reason = (error.strerror or "timeout") if isinstance(error, OSError) else "it does not speak the Redis protocol"
    tls = "uses TLS, and needs no ssl_certfile in the URL" if url.tls else "does not need rediss://"
    return BackupError(
        f"{url} cannot be read ({reason}). Nothing was imported: check that a Redis or Valkey runs there which {tls}. "
        "Then repeat the command."
    )
