"""What Linux reports about the client's end of a connection to 127.0.0.1.

A socket that its process has closed is an *orphan*. Linux forgets its user once the server has acknowledged its FIN,
which takes 40 ms. Older kernels report every orphan as root's.

`accept` and `find_client` make their system calls without releasing the GIL, and none of those blocks. Beside a busy
thread, each release may cost 5 ms, so the first few clients of a burst could use up the time of the others.
"""

import ctypes
import os
import socket
import struct
from contextlib import suppress
from functools import cache
from typing import NamedTuple

Address = tuple[str, int]

_AF_NETLINK, _NETLINK_SOCK_DIAG, _SOCK_DIAG_BY_FAMILY, _NLM_F_REQUEST = 16, 4, 20, 1
_IP_PKTINFO, _IP_PKTOPTIONS = 8, 9
_FIN_WAIT1, _LISTEN = 4, 10
_LOOPBACK_DEVICE = 1
_REQUEST = struct.Struct("=IHH8x BB2xi 4s16s16sIq")  # nlmsghdr and inet_diag_req_v2
_RESPONSE = struct.Struct("=4xH10x xB62xII")  # nlmsghdr and inet_diag_msg
_ADDRESS = struct.Struct("!2xH4s8x")  # sockaddr_in
_PACKET_INFO = struct.Struct("Nii i8x")  # cmsghdr and in_pktinfo


class ClientSocket(NamedTuple):
    """The client's end of a TCP connection on this machine."""

    uid: int
    is_orphan: bool


@cache
def _libc() -> ctypes.PyDLL:
    return ctypes.PyDLL(None, use_errno=True)


def _checked(result: int) -> int:
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result


def accept(listener: socket.socket) -> tuple[int, Address]:
    """The descriptor of a new connection, and its client's address. Raises `BlockingIOError` if none is waiting."""
    address, size = ctypes.create_string_buffer(_ADDRESS.size), ctypes.c_uint(_ADDRESS.size)
    descriptor = _checked(_libc().accept4(listener.fileno(), address, ctypes.byref(size), os.O_CLOEXEC))
    port, host = _ADDRESS.unpack(address.raw)
    return descriptor, (socket.inet_ntoa(host), port)


def open_sock_diag() -> socket.socket:
    """The socket through which `find_client` queries the kernel. One thread at a time may use it. Raises `OSError`."""
    return socket.socket(_AF_NETLINK, socket.SOCK_DGRAM, _NETLINK_SOCK_DIAG)


def find_client(sock_diag: socket.socket, client: Address, server: Address) -> ClientSocket | None:
    """Look up the client's socket of a connection; `None` if it is gone, or no longer has a user. Raises `OSError`."""
    header = _REQUEST.size, _SOCK_DIAG_BY_FAMILY, _NLM_F_REQUEST
    ends = struct.pack("!HH", client[1], server[1]), socket.inet_aton(client[0]), socket.inet_aton(server[0])
    any_state = any_cookie = -1
    request = _REQUEST.pack(*header, socket.AF_INET, socket.IPPROTO_TCP, any_state, *ends, _LOOPBACK_DEVICE, any_cookie)
    kind, state, uid, inode = _RESPONSE.unpack(_query(sock_diag, request))
    # In place of a missing socket, Linux reports a listener.
    if kind != _SOCK_DIAG_BY_FAMILY or state == _LISTEN or not (inode or state == _FIN_WAIT1):
        return None
    return ClientSocket(uid, is_orphan=not inode)


def _query(sock_diag: socket.socket, request: bytes) -> bytes:
    """Send a sock_diag request and return the response, which the kernel queues before `send` returns."""
    libc, response = _libc(), ctypes.create_string_buffer(_RESPONSE.size)
    _checked(libc.send(sock_diag.fileno(), request, ctypes.c_size_t(len(request)), socket.MSG_DONTWAIT))
    _checked(libc.recv(sock_diag.fileno(), response, ctypes.c_size_t(len(response)), socket.MSG_DONTWAIT))
    return response.raw


def names_orphans() -> bool:
    """Test whether this kernel reports the real user of an orphan, a socket that its process has closed, and not root.

    Raises `OSError` if the kernel reports no sockets at all.
    """
    with open_sock_diag() as sock_diag, socket.create_server(("127.0.0.1", 0)) as listener:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1)
        with socket.create_connection(listener.getsockname()) as client:
            ends = client.getsockname(), listener.getsockname()
            if (found := find_client(sock_diag, *ends)) is None:
                raise ConnectionError("sock_diag has not found an open socket")
            if found.uid == 0:
                with suppress(OSError):
                    os.fchown(client.fileno(), 1, -1)
            client.send(bytes(1 << 16), socket.MSG_DONTWAIT)  # The orphan lasts while it has unsent data.
        orphan = find_client(sock_diag, *ends)
    return orphan is not None and orphan.uid != 0


def is_from_outside(connection: socket.socket) -> bool:
    """Whether a connection has arrived through another device than loopback, as one from Windows does in WSL.

    Only root can route such packets to 127.0.0.1. The result does not depend on what the client has done since.
    """
    with suppress(OSError, struct.error):
        connection.setsockopt(socket.IPPROTO_IP, _IP_PKTINFO, 1)
        info = connection.getsockopt(socket.IPPROTO_IP, _IP_PKTOPTIONS, 64)
        *_, kind, device = _PACKET_INFO.unpack_from(info)
        return bool(kind == _IP_PKTINFO and device > _LOOPBACK_DEVICE)
    return False
