"""The connection to the server that is imported. It turns each failure into a `BackupError` with advice."""

import socket
import ssl
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any

from retinue.client.dialing import dial
from retinue.client.redis_connection import ErrorReply, exchange
from retinue.server.backup.format import BackupError
from retinue.server.backup.importing.url import SourceUrl

CONNECT_TIMEOUT_S, REPLY_TIMEOUT_S = 10.0, 60.0
PERMISSIONS = "~* +@read +select +info"
"""The ACL rules that an import needs on the source."""

Command = Sequence[bytes]


class Connection:
    """An open, authenticated connection to the source. Its methods raise `BackupError`."""

    def __init__(self, url: SourceUrl, opened: socket.socket) -> None:
        self.url = url
        self._socket = opened

    def exchange(self, commands: Sequence[Command]) -> list[Any]:
        """The replies to a pipeline, each of which may be an `ErrorReply`."""
        try:
            return exchange(self._socket, commands)
        except (OSError, ValueError) as error:
            raise _broken(self.url, error) from None

    def attempt(self, *command: bytes) -> Any:
        """The reply to one command, which may be an `ErrorReply`."""
        return self.exchange([command])[0]

    def call(self, *command: bytes) -> Any:
        """The reply to one command, or `None` if its key or group has vanished, or the key has another type."""
        return self.checked(self.attempt(*command))

    def checked(self, reply: Any) -> Any:
        """Return `reply` unless it is an error. An error that a concurrent write can cause gives `None`.

        Such a write has deleted the key or the group, or changed the key's type. Other errors raise `BackupError`.
        """
        if not isinstance(reply, ErrorReply):
            return reply
        if reply.startswith(("WRONGTYPE", "ERR no such key", "NOGROUP")):
            return None
        advice = {
            "NOAUTH": "put its password into REDISCLI_AUTH, or into the URL",
            "NOPERM": f"connect as a user with the permissions `{PERMISSIONS}`",
        }.get(reply.partition(" ")[0], "repeat the command when the server can be read")
        raise BackupError(f"{self.url} refuses a read ({reply.rstrip('. ')}). Nothing was imported: {advice}.")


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
