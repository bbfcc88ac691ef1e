"""What Linux reports about the client's end of a local connection, and how to make it keep that record.

A socket that its process has closed is an *orphan*. Linux forgets its user once the server has acknowledged its FIN.
Older kernels report every orphan as root's.
"""

from __future__ import annotations

import os
import socket
import struct
from array import array
from contextlib import suppress
from typing import NamedTuple

_NETLINK_SOCK_DIAG, _SOCK_DIAG_BY_FAMILY, _NLM_F_REQUEST = 4, 20, 1
_FIN_WAIT1, _LISTEN = 4, 10
_REQUEST = struct.Struct("=IHH8x BB2xi 4s16s16s4xq")  # nlmsghdr and inet_diag_req_v2
_RESPONSE = struct.Struct("=4xH10x xB58xIII")  # nlmsghdr and inet_diag_msg

_SO_ATTACH_FILTER, _SO_DETACH_FILTER = 26, 27
_DROP_FIN = (
    (0x30, 0, 0, 13),  # Load the flags of the TCP header.
    (0x45, 0, 1, 1),  # Skip the next instruction unless FIN is set.
    (0x06, 0, 0, 0),  # Drop the segment.
    (0x06, 0, 0, 0xFFFFFFFF),  # Keep the segment.
)
"""A classic BPF program."""


class ClientSocket(NamedTuple):
    """The client's end of a TCP connection on this machine."""

    uid: int
    is_orphan: bool
    lacks_only_fin: bool
    """Whether the server has all its data, but has not acknowledged its FIN."""


def find_client(client: tuple[str, int], server: tuple[str, int]) -> ClientSocket:
    """Raises `OSError` if the socket is gone, or has only a remainder without a user."""
    family = socket.AF_INET6 if ":" in client[0] else socket.AF_INET
    ends = struct.pack("!HH", client[1], server[1]), *(socket.inet_pton(family, end[0]) for end in (client, server))
    header = _REQUEST.size, _SOCK_DIAG_BY_FAMILY, _NLM_F_REQUEST
    netlink = socket.AF_NETLINK  # type: ignore[attr-defined, unused-ignore]
    with socket.socket(netlink, socket.SOCK_DGRAM, _NETLINK_SOCK_DIAG) as kernel:
        kernel.send(_REQUEST.pack(*header, family, socket.IPPROTO_TCP, -1, *ends, -1))  # any state, any cookie
        response = kernel.recv(_RESPONSE.size, socket.MSG_DONTWAIT)
    kind, state, unacknowledged, uid, inode = _RESPONSE.unpack(response.ljust(_RESPONSE.size))
    # In place of a missing socket, Linux reports a listener.
    if kind != _SOCK_DIAG_BY_FAMILY or state == _LISTEN or not (inode or state == _FIN_WAIT1):
        raise ConnectionError("sock_diag has not found the socket")
    return ClientSocket(uid, is_orphan=not inode, lacks_only_fin=state == _FIN_WAIT1 and unacknowledged == 1)


def names_orphans() -> bool:
    """Whether this kernel reports an orphan's user, or else root. Raises `OSError` if it reports no sockets at all."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1)
        with socket.create_connection(listener.getsockname()) as client:
            ends = client.getsockname(), listener.getsockname()
            if find_client(*ends).uid == 0:
                with suppress(OSError):
                    os.fchown(client.fileno(), 1, -1)
            client.send(bytes(1 << 16), socket.MSG_DONTWAIT)  # The orphan lasts while it has unsent data.
        with suppress(OSError):
            return find_client(*ends).uid != 0
    return False


def drop_fins(listener: socket.socket) -> None:
    """Let the connections of a listener drop each FIN until `accept_fins`. The client's kernel sends it again."""
    program = array("B", b"".join(struct.pack("HBBI", *instruction) for instruction in _DROP_FIN))
    address, _ = program.buffer_info()
    with suppress(OSError):  # Recent kernels require CAP_NET_ADMIN, and a sandbox may forbid filters.
        listener.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_FILTER, struct.pack("HP", len(_DROP_FIN), address))


def accept_fins(connection: socket.socket) -> None:
    """End `drop_fins` for one connection."""
    with suppress(OSError):  # It has no filter.
        connection.setsockopt(socket.SOL_SOCKET, _SO_DETACH_FILTER, 0)


def end_input(connection: socket.socket) -> None:
    """Let a connection report its end after the input that has arrived, without waiting for a dropped FIN."""
    with suppress(OSError), socket.socket(fileno=os.dup(connection.fileno())) as duplicate:  # uvloop's has no shutdown.
        duplicate.shutdown(socket.SHUT_RD)
