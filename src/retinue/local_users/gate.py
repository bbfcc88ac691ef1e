"""The gate of a port: it gives the connections of admitted users to the server, and refuses the others."""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import Callable, Iterable
from typing import Any, ClassVar, cast

from retinue.local_users import sockets
from retinue.local_users.users import Users, users_of

REFUSAL = "This store is private: connect as a user who may write to its directory."
ORPHAN_TIMEOUT_S = 120.0
"""By then, Linux has given up an orphan."""
LINGER_S = 1.0
LINGERING_LIMIT = 32
"""This many refused connections may wait for their error. Further ones are closed at once."""

Wrap = Callable[[asyncio.Protocol], asyncio.Protocol]


def guarded(
    factory: Callable[..., asyncio.Protocol], refusal: bytes, tls: Wrap | None = None
) -> Callable[..., asyncio.Protocol]:
    """The protocol factory of a port. A user who is not admitted gets `refusal`. Raises `SettingsError`."""
    users, wrap = _own_users(), tls or (lambda protocol: protocol)

    def create(*arguments: Any, **options: Any) -> asyncio.Protocol:
        if users is None:
            return wrap(factory(*arguments, **options))
        return _Gate(users, lambda: wrap(factory(*arguments, **options)), lambda: wrap(_Refused(refusal)))

    return create


def keep_users_of_closed_clients(listeners: Iterable[socket.socket]) -> None:
    """Let a `guarded` port name the user of a client that sends and closes before its connection is accepted.

    This may need privileges. Without them, such a client is refused if it waits for longer than a delayed ACK, 40 ms.
    """
    if (users := _own_users()) and users.names_orphans:
        for listener in listeners:
            sockets.drop_fins(listener)


def _own_users() -> Users | None:
    directory = os.environ.get("RETINUE_PRIVATE_DIRECTORY")
    return users_of(directory) if directory else None


class _Gate(asyncio.Protocol):
    """Chooses the protocol of a connection before any input is read."""

    def __init__(
        self, users: Users, admitted: Callable[[], asyncio.Protocol], refused: Callable[[], asyncio.Protocol]
    ) -> None:
        self._users, self._admitted, self._refused = users, admitted, refused

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        client, connection = self._users.client_of(transport), transport.get_extra_info("socket")
        sockets.accept_fins(connection)
        if client and client.lacks_only_fin:
            sockets.end_input(connection)
        if not self._users.admits(client):
            _hand_over(transport, self._refused())
        elif client and client.is_orphan and not client.lacks_only_fin:
            _hand_over(transport, _IncompleteInput(self._admitted))
        else:
            _hand_over(transport, self._admitted())


def _hand_over(transport: asyncio.BaseTransport, protocol: asyncio.Protocol) -> None:
    transport.set_protocol(protocol)
    protocol.connection_made(transport)


class _IncompleteInput(asyncio.Protocol):
    """Waits for the last input of an orphan, which may have been dropped with its FIN. A reply would reset it."""

    def __init__(self, admitted: Callable[[], asyncio.Protocol]) -> None:
        self._admitted = admitted
        self._input: list[bytes] = []

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport
        self._timer = asyncio.get_running_loop().call_later(ORPHAN_TIMEOUT_S, transport.close)

    def data_received(self, data: bytes) -> None:
        self._input.append(data)  # The socket buffers of the orphan limit this.

    def eof_received(self) -> bool | None:
        self._timer.cancel()
        _hand_over(self._transport, protocol := self._admitted())
        if self._input and not self._transport.is_closing():
            protocol.data_received(b"".join(self._input))
        return self._transport.is_closing() or protocol.eof_received()

    def connection_lost(self, exc: Exception | None) -> None:
        self._timer.cancel()


class _Refused(asyncio.Protocol):
    """Responds to the first input. Closing with unread input would reset the connection, and could lose the error."""

    lingering: ClassVar[int] = 0
    """The number of refused connections that are still open, on all ports of this process."""

    def __init__(self, refusal: bytes) -> None:
        self._refusal = refusal

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        _Refused.lingering += 1
        may_linger = self._refusal and _Refused.lingering <= LINGERING_LIMIT
        self._timer = asyncio.get_running_loop().call_later(LINGER_S if may_linger else 0, self._transport.abort)

    def data_received(self, data: bytes) -> None:
        refusal, self._refusal = self._refusal, b""
        if refusal:
            self._transport.write(refusal)
            self._transport.write_eof()

    def connection_lost(self, exc: Exception | None) -> None:
        _Refused.lingering -= 1
        self._timer.cancel()
