"""Port allocation: find free TCP ports, reserve them for this process, and claim them for a directory."""

import errno
import os
import random
import socket
from collections import deque
from collections.abc import Sequence
from contextlib import closing, suppress
from functools import cache

from retinue.errors import ClusterError
from retinue.plumbing.platforms import IS_MACOS, IS_WINDOWS
from retinue.plumbing.settings import HTTP_PORT_MAX, PEER_PORT_OFFSET, RESP_PORT_OFFSET

FREE_FROM, FREE_UPTO = 10_000, 31_700
"""The range of `free_ports`: below the system's ephemeral ports."""

BLOCK = 50
"""Ports in a block. A process claims a block by binding its first port, and uses the others."""

# HTTP ports lie in bands; the Redis and peer ports derived from them lie in the gaps between the bands.
_BAND, _BAND_PERIOD = 1000, 3600


def taken_port(host: str, ports: Sequence[int]) -> int | None:
    """The first of these ports that is in use now; `None` if all are free."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    for port in ports:
        with closing(socket.socket(family, socket.SOCK_STREAM)) as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                probe.bind((host, port))
                probe.listen(1)
            except OSError:
                return port
    return None


class PortClaims:
    """Claims on HTTP ports, which keep other directories from taking them before a node listens, or while it is down.

    A claim is a bound datagram socket. So it is atomic, and lasts until each process that has inherited it has ended.
    """

    def __init__(self) -> None:
        self._sockets: dict[int, socket.socket] = {}

    def take(self, host: str, ports: Sequence[int]) -> int | None:
        """Claim each of these ports that is unclaimed.

        Returns the first port that another process has claimed, if any.
        """
        refused = None
        for port in ports:
            if port not in self._sockets:
                try:
                    self._sockets[port] = _claim(host, port)
                except OSError as error:
                    if error.errno == errno.EADDRINUSE:  # A sandbox may forbid such sockets altogether.
                        refused = refused or port
        return refused

    @property
    def descriptors(self) -> list[int]:
        """The file descriptors that a child process must inherit to keep the claims."""
        return [each.fileno() for each in self._sockets.values()]

    def close(self) -> None:
        """Close this process's sockets for the claimed ports. A process that has inherited them keeps the claims."""
        while self._sockets:
            self._sockets.popitem()[1].close()


def _claim(host: str, port: int) -> socket.socket:
    """Bind and return the datagram socket that claims a port. Raises `OSError` if the port is claimed already.

    On Linux it is a Unix socket with an abstract name, which leaves the UDP port free for other programs.
    """
    host = "127.0.0.1" if host in ("0.0.0.0", "::", "localhost") else host  # noqa: S104 - compared, not bound
    uses_udp = IS_MACOS or IS_WINDOWS
    claim = socket.socket(socket.AF_INET if uses_udp else socket.AF_UNIX, socket.SOCK_DGRAM)
    try:
        claim.bind((host, port) if uses_udp else f"\0retinue {host} {port}")
    except OSError:
        claim.close()
        raise
    return claim


def are_free(host: str, ports: Sequence[int]) -> bool:
    """Whether these HTTP ports are unclaimed and free now, with their Redis and peer ports."""
    with closing(PortClaims()) as claims:
        needed = [each for port in ports for each in (max(port - RESP_PORT_OFFSET, 0), port, port + PEER_PORT_OFFSET)]
        return claims.take(host, ports) is None and taken_port(host, needed) is None


def next_free_port(host: str, after: int) -> int:
    """The first HTTP port above `after` that is free, with its Redis and peer ports. Raises `ClusterError`."""
    for port in range(after + 1, min(after + BLOCK, HTTP_PORT_MAX + 1)):
        if are_free(host, [port]):
            return port
    raise ClusterError(f"There is no free port for another node above {after}: stop other programs.")


def free_ports(count: int, host: str = "127.0.0.1", *, at_random: bool = False) -> list[int]:
    """Return free HTTP ports whose Redis and peer ports are free too. Raises `ClusterError` if there are not enough.

    While this process lives, this module gives the ports to no other process, even before a node listens on them. This
    process gets a port again only after it has got all its other ports.

    `at_random` is for ports that outlast this process. They start at a random place in the block, so that few stores
    get the same ports.
    """
    if at_random and not (unreserved := _unreserved(os.getpid())):
        unreserved.extend(_claim_block())
        unreserved.rotate(-random.SystemRandom().randrange(max(BLOCK - count, 1)))
    found = reserve_ports(count, host)
    release_ports(found)
    return found


def reserve_ports(count: int, host: str = "127.0.0.1", preferred: Sequence[int] = ()) -> list[int]:
    """Reserve and return free HTTP ports. This process does not get them again until it calls `release_ports`.

    `preferred` are ports that this process has released. They come first, unless they are reserved or in use.
    """
    if taken_port(host, (0,)) is not None:
        raise ClusterError(f"Cannot find {count} free ports on {host}: use an address of this machine.")
    unreserved = _unreserved(os.getpid())
    for port in reversed(preferred):
        with suppress(ValueError):
            unreserved.remove(port)
            unreserved.appendleft(port)
    found: list[int] = []
    taken: list[int] = []
    try:
        while len(found) < count:
            try:
                port = unreserved.popleft()
            except IndexError:
                unreserved.extend(_claim_block())
                continue
            (found if are_free(host, [port]) else taken).append(port)
    except ClusterError:
        unreserved.extend(found)
        raise
    finally:
        unreserved.extend(taken)
    return found


def release_ports(ports: Sequence[int]) -> None:
    """Make reserved ports available to this process again."""
    _unreserved(os.getpid()).extend(ports)


@cache
def _unreserved(pid: int) -> deque[int]:
    """The ports that this process may hand out, the least recently used first. A forked child claims its own."""
    return deque()


def _claim_block() -> range:
    """Claim a free block of ports by binding its first port, and return the other ports of the block."""
    bands = range(FREE_FROM + RESP_PORT_OFFSET, FREE_UPTO - PEER_PORT_OFFSET, _BAND_PERIOD)
    blocks = [first for band in bands for first in range(band, band + _BAND, BLOCK)]
    for first in random.SystemRandom().sample(blocks, len(blocks)):  # An application may have seeded `random`.
        claim = socket.socket()
        try:
            claim.bind(("127.0.0.1", first))
        except OSError:
            claim.close()
            continue
        claim.detach()  # It stays bound until this process ends.
        return range(first + 1, first + BLOCK)
    raise ClusterError(f"There are not enough free ports between {FREE_FROM} and {FREE_UPTO}: stop other programs.")
