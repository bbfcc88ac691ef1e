"""From the address of a server to a TCP connection: the host to connect to, its early lookup, and the socket."""

from __future__ import annotations

import socket
from collections.abc import Iterable

from retinue import resolver
from retinue.client.exchange import Address, parse_address
from retinue.client.interruptions import suppress_own
from retinue.clock import now_s
from retinue.errors import SettingsError

CONNECT_TO: dict[tuple[str, int], str] = {}
"""For a host and port, the host that this process connects to instead, like curl's `--connect-to`."""


def dialed_host(address: Address) -> str:
    """The host to connect to for this server."""
    return CONNECT_TO.get((address.host, address.port), address.host)


def look_up_unknown(addresses: Iterable[Address]) -> None:
    """Begin to look up these servers in the background, so that a failover need not wait for a name server."""
    for host in map(dialed_host, addresses):
        if not resolver.known_addresses(host):
            resolver.refresh(host)


def wait_for_names(urls: Iterable[str]) -> None:
    """For a subcommand, which knows no address yet: a slow name server must not make these nodes look down."""
    hosts = []
    for url in urls:
        with suppress_own(SettingsError):  # The request reports it.
            hosts.append(dialed_host(parse_address(url)))
    resolver.wait_for_new_names(hosts)


def dial(host: str, port: int, timeout_s: float) -> socket.socket:
    """Like `socket.create_connection`, which would drop an `OSError` of the application and try the next address."""
    ends_s = now_s() + timeout_s
    *others, last = resolver.addresses(host, timeout_s)
    if (left_s := ends_s - now_s()) <= 0:
        raise TimeoutError(resolver.TIMED_OUT)
    for address in others:
        with suppress_own(OSError):
            return _connected(address, port, left_s)
    return _connected(last, port, left_s)


def _connected(address: resolver.IpAddress, port: int, timeout_s: float) -> socket.socket:
    sock = socket.socket(address.family, socket.SOCK_STREAM)
    try:
        sock.settimeout(timeout_s)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        sock.connect(address.at(port))
    except BaseException:
        sock.close()
        raise
    return sock
