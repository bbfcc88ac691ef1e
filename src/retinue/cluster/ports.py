"""Port allocation: find free TCP ports, and reserve them for this process."""

from __future__ import annotations

import itertools
import random
import socket
from collections.abc import Iterator, Sequence
from contextlib import closing
from functools import cache

from retinue.errors import ClusterError
from retinue.settings import HTTP_PORT_MAX, PEER_PORT_OFFSET, RESP_PORT_OFFSET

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


def next_free_port(host: str, after: int) -> int:
    """The first HTTP port above `after` that is free, with its Redis and peer ports. Raises `ClusterError`."""
    for port in range(after + 1, min(after + BLOCK, HTTP_PORT_MAX + 1)):
        if taken_port(host, (max(port - RESP_PORT_OFFSET, 0), port, port + PEER_PORT_OFFSET)) is None:
            return port
    raise ClusterError(f"There is no free port for another node above {after}: stop other programs.")


def free_ports(count: int, host: str = "127.0.0.1") -> list[int]:
    """Return free HTTP ports whose Redis and peer ports are free too.

    While this process lives, no other gets them from this function, even before a node listens there. This process gets
    a port again only after all others of its block. Raises `ClusterError` if there are not enough.
    """
    found: list[int] = []
    for port in itertools.islice(_own_ports(), BLOCK - 1):
        if taken_port(host, (port - RESP_PORT_OFFSET, port, port + PEER_PORT_OFFSET)) is None:
            found.append(port)
        if len(found) == count:
            return found
    raise ClusterError(f"Cannot find {count} free ports on {host}: use an address of this machine, or fewer ports.")


@cache
def _own_ports() -> Iterator[int]:
    """Claim a free block, and cycle through its ports."""
    bands = range(FREE_FROM + RESP_PORT_OFFSET, FREE_UPTO - PEER_PORT_OFFSET, _BAND_PERIOD)
    blocks = [first for band in bands for first in range(band, band + _BAND, BLOCK)]
    for first in random.sample(blocks, len(blocks)):
        claim = socket.socket()
        try:
            claim.bind(("127.0.0.1", first))
        except OSError:
            claim.close()
            continue
        claim.detach()  # It stays bound until this process ends.
        return itertools.cycle(range(first + 1, first + BLOCK))
    raise ClusterError(f"There are not enough free ports between {FREE_FROM} and {FREE_UPTO}: stop other programs.")
