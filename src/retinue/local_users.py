"""The ports of a private store admit only the users who may use its directory, `RETINUE_PRIVATE_DIRECTORY`.

Linux's sock_diag reports who owns the other end of a connection. On a system without it, every user is admitted.
"""

from __future__ import annotations

import asyncio
import logging
import math
import os
import socket
import stat
import struct
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple, cast

import psutil

from retinue import clock
from retinue.errors import SettingsError

log = logging.getLogger("retinue.local_users")

REFUSAL = "This store is private: connect as a user who may write to its directory."
SCAN_TTL_S, LOG_EVERY_S, LINGER_S = 1.0, 60.0, 1.0
LINGERING_LIMIT = 32
"""This many refused connections may wait for their error. Further ones are closed at once."""

_NETLINK_SOCK_DIAG, _SOCK_DIAG_BY_FAMILY, _NLM_F_REQUEST = 4, 20, 1
_FIN_WAIT1, _LISTEN = 4, 10
_PF_FORKNOEXEC = 0x40
_REQUEST = struct.Struct("=IHH8x BB2xi 4s16s16s4xq")  # nlmsghdr and inet_diag_req_v2
_RESPONSE = struct.Struct("=4xH10x xB62xII")  # nlmsghdr and inet_diag_msg

Wrap = Callable[[asyncio.Protocol], asyncio.Protocol]


def guarded(
    factory: Callable[..., asyncio.Protocol], refusal: bytes, tls: Wrap | None = None
) -> Callable[..., asyncio.Protocol]:
    """The protocol factory of a port. A user who is not admitted gets `refusal`. Raises `SettingsError`."""
    directory, wrap = os.environ.get("RETINUE_PRIVATE_DIRECTORY"), tls or (lambda protocol: protocol)
    users = _users_of(directory) if directory else None

    def create(*arguments: Any, **options: Any) -> asyncio.Protocol:
        if users is None:
            return wrap(factory(*arguments, **options))
        return _Gate(users, lambda: wrap(factory(*arguments, **options)), lambda: wrap(_Refused(users, refusal)))

    return create


class _Gate(asyncio.Protocol):
    """Chooses the protocol of a connection before any input is read."""

    def __init__(
        self, users: _Users, admitted: Callable[[], asyncio.Protocol], refused: Callable[[], asyncio.Protocol]
    ) -> None:
        self._users, self._admitted, self._refused = users, admitted, refused

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        protocol = self._admitted() if self._users.admits(transport) else self._refused()
        transport.set_protocol(protocol)
        protocol.connection_made(transport)


class _Refused(asyncio.Protocol):
    """Responds to the first input. Closing with unread input would reset the connection, and could lose the error."""

    def __init__(self, users: _Users, refusal: bytes) -> None:
        self._users, self._refusal = users, refusal

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._users.lingering += 1
        may_linger = self._refusal and self._users.lingering <= LINGERING_LIMIT
        self._timer = asyncio.get_running_loop().call_later(LINGER_S if may_linger else 0, self._transport.abort)

    def data_received(self, data: bytes) -> None:
        refusal, self._refusal = self._refusal, b""
        if refusal:
            self._transport.write(refusal)
            self._transport.write_eof()

    def connection_lost(self, exc: Exception | None) -> None:
        self._users.lingering -= 1
        self._timer.cancel()


# --- who may connect ---


@cache
def _users_of(directory: str) -> _Users | None:
    try:
        names_orphans = _names_orphans()
    except (OSError, AttributeError):  # Only Linux has AF_NETLINK.
        log.info("This system cannot name the user of a connection, so only require_token keeps other users out.")
        return None
    try:
        return _Users(os.open(directory, os.O_PATH), names_orphans=names_orphans)
    except OSError as error:
        raise SettingsError(f"The private directory {directory} cannot be used: {error.strerror}.") from None


class _Users:
    """The users of one directory. Its descriptor stays valid when the directory is moved."""

    def __init__(self, descriptor: int, *, names_orphans: bool) -> None:
        self.lingering = 0
        self._directory, self._names_orphans = Path(f"/proc/self/fd/{descriptor}"), names_orphans
        self._scans: dict[int, tuple[float, bool, set[int]]] = {}
        self._logged_s: dict[bool, float] = {}

    def admits(self, transport: asyncio.BaseTransport) -> bool:
        uid = self._user_of(transport)
        if uid in (0, os.geteuid()) or self._may_use(uid):
            return True
        if clock.node_s() >= self._logged_s.get(uid is None, -math.inf) + LOG_EVERY_S:
            self._logged_s[uid is None] = clock.node_s()
            who, cure = f"user {uid}", "To admit that user, let it write to the directory, with chgrp and chmod"
            if uid is None:
                who, cure = (
                    "an unknown user",
                    "A client must run on this machine, and wait for a reply before it closes",
                )
            log.warning("Refused a connection of %s, because %s is private. %s.", who, self._directory.resolve(), cure)
        return False

    def _user_of(self, transport: asyncio.BaseTransport) -> int | None:
        """`None` if the client's socket is gone. What remains of a closed one may be reported as root's."""
        client, server = transport.get_extra_info("peername"), transport.get_extra_info("sockname")
        with suppress(OSError):
            if client and server:
                found = _find_socket(client, server)
                if found.inode or (found.state == _FIN_WAIT1 and self._names_orphans):
                    return found.uid
        return None

    def _may_use(self, uid: int | None) -> bool:
        found = self._directory.stat()
        if uid is None:
            return bool(found.st_mode & stat.S_IWOTH)
        if uid == found.st_uid and found.st_mode & stat.S_IWUSR:
            return True
        if uid not in self._scans or clock.node_s() >= self._scans[uid][0]:
            self._scans[uid] = (clock.node_s() + SCAN_TTL_S, *_scan(uid, self._directory.resolve() / "holders"))
        _, holds, groups = self._scans[uid]
        return holds or bool(found.st_mode & (stat.S_IWGRP if found.st_gid in groups else stat.S_IWOTH))


def _scan(uid: int, holders: Path) -> tuple[bool, set[int]]:
    """Whether a process of this user holds the store, and if none does, the groups of its processes."""
    groups: set[int] = set()
    for pid in psutil.pids():
        with suppress(OSError, psutil.Error):
            if (process := Path(f"/proc/{pid}")).stat().st_uid == uid:
                status = dict(line.split(b":", 1) for line in (process / "status").read_bytes().split(b"\n") if line)
                groups.update(map(int, [status[b"Gid"].split()[0], *status[b"Groups"].split()]))
                if _holds(process, list(holders.iterdir())):
                    return True, groups
    return False, groups


def _holds(process: Path, holds: list[Path]) -> bool:
    """Whether a process has one of these files mapped or open."""
    try:
        maps = (process / "maps").read_bytes()
    except PermissionError:  # In a container, even root usually may not inspect the processes of other users.
        return _has_inherited(psutil.Process(int(process.name)), holds)
    if any(b" %s\n" % bytes(hold) in maps for hold in holds):
        return True
    for link in (process / "fd").iterdir():
        with suppress(FileNotFoundError):
            if link.readlink() in holds and link.lstat().st_mode & stat.S_IRUSR:  # O_PATH needs no permission.
                return True
    return False


def _has_inherited(process: psutil.Process | None, holds: list[Path]) -> bool:
    """Whether a process has made one of these files, whose names begin with its id, or is a fork of that process."""
    while process is not None:
        if any(
            each.name.startswith(f"{process.pid}-") and process.create_time() <= each.stat().st_mtime for each in holds
        ):
            return True
        flags = int(Path(f"/proc/{process.pid}/stat").read_bytes().rpartition(b")")[2].split()[6])
        process = process.parent() if flags & _PF_FORKNOEXEC else None
    return False


# --- sock_diag ---


class _Socket(NamedTuple):
    state: int
    uid: int
    inode: int
    """0 for an orphan: a socket that its process has closed."""


def _find_socket(client: tuple[str, int], server: tuple[str, int]) -> _Socket:
    """The client's end of a TCP connection on this machine. Raises `OSError`."""
    family = socket.AF_INET6 if ":" in client[0] else socket.AF_INET
    ends = struct.pack("!HH", client[1], server[1]), *(socket.inet_pton(family, end[0]) for end in (client, server))
    header = _REQUEST.size, _SOCK_DIAG_BY_FAMILY, _NLM_F_REQUEST
    with socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, _NETLINK_SOCK_DIAG) as kernel:
        kernel.send(_REQUEST.pack(*header, family, socket.IPPROTO_TCP, -1, *ends, -1))  # any state, any cookie
        response = kernel.recv(_RESPONSE.size, socket.MSG_DONTWAIT)
    kind, state, uid, inode = _RESPONSE.unpack(response.ljust(_RESPONSE.size))
    if kind != _SOCK_DIAG_BY_FAMILY or state == _LISTEN:  # In place of a missing socket, Linux reports a listener.
        raise ConnectionError("sock_diag has not found the socket")
    return _Socket(state, uid, inode)


def _names_orphans() -> bool:
    """Whether this kernel reports an orphan's user, or else root. Raises `OSError` if it reports no sockets at all."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1)
        with socket.create_connection(listener.getsockname()) as client:
            ends = client.getsockname(), listener.getsockname()
            if _find_socket(*ends).uid == 0:
                with suppress(OSError):
                    os.fchown(client.fileno(), 1, -1)
            client.send(bytes(1 << 16), socket.MSG_DONTWAIT)  # The orphan lasts while it has unsent data.
        with suppress(OSError):
            return _find_socket(*ends).uid != 0
    return False
