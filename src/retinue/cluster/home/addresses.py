"""The name, address and ports of a new node."""

import errno
import re
import socket
from collections.abc import Callable
from contextlib import closing, suppress
from typing import Any

from retinue.cluster.home.files import Identity
from retinue.core.quorum import is_member_name
from retinue.errors import SettingsError
from retinue.plumbing import resolver
from retinue.plumbing.parsing import host_name, integer, is_ip_address
from retinue.plumbing.settings import HTTP_PORT_MAX, PEER_PORT_OFFSET, RESP_PORT_OFFSET, is_loopback

DEFAULT_PORT = 8000
MIN_PORT = RESP_PORT_OFFSET + 1024
"""The lowest HTTP port from which a node can derive its Redis port."""

_BEYOND_DEFAULT_ROUTE = ("192.0.2.1", "2001:db8::1")
"""Addresses reserved for documentation. They only select a route: nothing is sent to them."""
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}")


def new_identity(name: str | None, address: str | None, port: str | None, towards: str = "") -> Identity:
    """Build a new node's identity. Its default address is that of the route to `towards`, else of the default route.

    Raises `SettingsError`.
    """
    number = parsed_port(port) if port else DEFAULT_PORT
    if address:
        address = parsed_address(address)
    elif not (address := _routed_from((towards,) if towards else _BEYOND_DEFAULT_ROUTE)):
        route = f"route to {towards}" if towards else "default route"
        raise SettingsError(f"This machine has no {route}: give the address at which others reach it with --address.")
    if not name:
        name = socket.gethostname().partition(".")[0][:56] + ("" if number == DEFAULT_PORT else f"-{number}")
    if not _NAME.fullmatch(name) or is_member_name(name):
        raise SettingsError(
            f"A node cannot be called {name[:64]!r}: give a --name of up to 63 letters, digits, dots and dashes, other "
            "than leader or follower1."
        )
    return Identity(name, address, number, _listening_host(address))


def parsed_port(text: str) -> int:
    """Parse the value of `--port`."""
    return int(_parsed("--port", text, integer(MIN_PORT, HTTP_PORT_MAX)))


def parsed_address(text: str) -> str:
    """Parse the value of `--address`."""
    address = str(_parsed("--address", text, host_name))
    if is_ip_address(address) and not address.strip("0.:"):
        raise SettingsError(f"--address={text} is not allowed: give the address at which others reach this machine.")
    return address


def _parsed(option: str, text: str, parse: Callable[[object], Any]) -> Any:
    try:
        return parse(text)
    except ValueError as error:
        raise SettingsError(f"{option}={text} is not allowed: {error}.") from None


def _routed_from(targets: tuple[str, ...]) -> str:
    from retinue.node.advertising import source_address  # not at the top: only a new node needs it

    families = (socket.AF_INET, socket.AF_INET6)
    sources = (source_address(family, resolver.look_up(target)) for target in targets for family in families)
    return next(filter(None, sources), "")


def _listening_host(address: str) -> str:
    """The host to listen on: `address` if this machine has it; behind NAT or under a DNS name, the wildcard."""
    return address if is_loopback(address) or (is_ip_address(address) and is_own(address)) else wildcard_for(address)


def is_own(address: str) -> bool:
    """Whether this machine has this IP address, or the one to which this name resolves."""
    with suppress(OSError, UnicodeError):
        for found in resolver.addresses(address):
            with suppress(OSError):
                listen(found.text, 0).close()
                return True
    return False


def wildcard_for(address: str, timeout_s: float | None = None) -> str:
    """The wildcard on which a node is reached at this address: `::` if that is, or resolves to, one of IPv6."""
    with suppress(OSError, UnicodeError):
        if any(found.family == socket.AF_INET6 for found in resolver.addresses(address, timeout_s)):
            listen("::", 0).close()
            return "::"
    return "::" if ":" in address else "0.0.0.0"  # noqa: S104 - other machines must reach the node


def is_address_gone(identity: Identity) -> bool:
    """Whether the node listens only on its own IP address, and this machine no longer has that."""
    try:
        listen(identity.host, 0).close()
    except OSError as error:
        return error.errno == errno.EADDRNOTAVAIL and identity.host == identity.address
    return False


def check_address(identity: Identity) -> None:
    """Raise `SettingsError` if the node's address is gone."""
    if is_address_gone(identity):
        now = _routed_from(_BEYOND_DEFAULT_ROUTE)
        cure = f"`retinue move`, which takes {now}" if now else "`retinue move --address ADDRESS` with the new one"
        raise SettingsError(
            f"This machine no longer has {identity.name}'s address {identity.address}. If it has changed for good, "
            f"run {cure}. On a clone of that machine, run `retinue leave`."
        )


def listen(host: str, port: int) -> socket.socket:
    """A listening socket. Raises `OSError`."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    return socket.create_server(
        (host, port), family=family, dualstack_ipv6=host == "::" and socket.has_dualstack_ipv6()
    )


def check_ports(identity: Identity, *, with_redis: bool = True, option: str = "--port") -> None:
    """Raise `SettingsError` unless the node can listen on its HTTP port, its peer port and its default Redis port."""
    check_address(identity)
    redis = [("Redis", -RESP_PORT_OFFSET)] if with_redis else []
    for purpose, offset in (("HTTP", 0), ("peer", PEER_PORT_OFFSET), *redis):
        try:
            with closing(listen(identity.host, identity.port + offset)):
                pass
        except OSError as error:
            reason = (error.strerror or "").partition(" (")[0]
            raise SettingsError(
                f"Port {identity.port + offset}, the node's {purpose} port, cannot be used on {identity.host} "
                f"({reason}): stop the program that has it, or choose another {option}."
            ) from None
