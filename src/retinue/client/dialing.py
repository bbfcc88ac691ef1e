"""From the address of a server to a TCP connection: the host to connect to, its early lookup, and the socket."""

import os
import selectors
import socket
from collections.abc import Iterable
from contextlib import ExitStack

from retinue.client.exchange import Address, parse_address
from retinue.client.interruptions import reraise_interruption, suppress_own
from retinue.errors import SettingsError
from retinue.plumbing import resolver
from retinue.plumbing.clock import now_s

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
    """Wait for the first lookup of the hosts of these URLs.

    A subcommand starts with no cached address, and a slow name server must not make the nodes look down.
    """
    hosts = []
    for url in urls:
        with suppress_own(SettingsError):  # The request itself will report an invalid URL.
            hosts.append(dialed_host(parse_address(url)))
    resolver.wait_for_new_names(hosts)


def dial(host: str, port: int, timeout_s: float) -> socket.socket:
    """Connect to the first address of a host that responds, as `resolver.connect` does in an event loop."""
    ends_s = now_s() + timeout_s
    untried = list(resolver.addresses(host, timeout_s))
    if now_s() >= ends_s:
        raise TimeoutError(resolver.TIMED_OUT)
    attempts: list[socket.socket] = []
    try:
        while now_s() < ends_s:
            try:
                if untried:
                    attempts.append(_begin(untried.pop(0), port))
                if sock := _first_ended(attempts, min(ends_s - now_s(), resolver.NEXT_ADDRESS_S)):
                    attempts.remove(sock)
                    return _finish(sock, timeout_s)
            except OSError as error:
                reraise_interruption(error)
                if not (untried or attempts):
                    raise
        raise TimeoutError("timed out")
    finally:
        for sock in attempts:
            sock.close()


def _begin(address: resolver.IpAddress, port: int) -> socket.socket:
    with ExitStack() as on_failure:
        sock = on_failure.enter_context(address.new_socket())
        with suppress_own(BlockingIOError):
            sock.connect(address.at(port))
        on_failure.pop_all()
    return sock


def _first_ended(attempts: list[socket.socket], timeout_s: float) -> socket.socket | None:
    """Return a socket whose attempt to connect has ended, or `None` after the timeout.

    Each call has a new selector, because `unregister` would swallow an `OSError` of the application.
    """
    with selectors.DefaultSelector() as selector:
        for sock in attempts:
            selector.register(sock, selectors.EVENT_WRITE, sock)
        return next((key.data for key, _ in selector.select(timeout_s)), None)


def _finish(sock: socket.socket, timeout_s: float) -> socket.socket:
    """Prepare a socket whose attempt has ended. Raises `OSError` if it has failed."""
    with ExitStack() as on_failure:
        on_failure.enter_context(sock)
        if code := sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
            raise OSError(code, os.strerror(code))
        sock.settimeout(timeout_s)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        on_failure.pop_all()
    return sock
