"""The address that a leader advertises when it listens on every address, and advice for a node that nobody reaches.

A host name often resolves only on its own machine, or to loopback. The address from which the leader reaches its
followers is one that they can reach too. A follower needs none: the leader's settings have its address.
"""

import dataclasses
import logging
import os
import socket
from contextlib import suppress

from retinue.plumbing import resolver
from retinue.plumbing.parsing import join_address
from retinue.plumbing.settings import Settings, is_loopback, peer_address

log = logging.getLogger(__name__)

_ANY_PORT = 9


def loopback_advice(settings: Settings) -> str:
    """Advice for a node in a container that listens on loopback by default; empty for any other node."""
    if "host" in settings.explicit or not (os.getpid() == 1 or "RETINUE_IN_IMAGE" in os.environ):
        return ""
    advice = (
        f"This node listens only on {join_address(settings.host, settings.port)} inside its container, where published "
        "ports and other containers do not reach it. Add to the environment of every node: `RETINUE_HOST=0.0.0.0`"
    )
    if settings.insecure or (settings.needs_token and settings.peer_secret_file):
        return f"{advice}."
    return (
        f"{advice} and `RETINUE_INSECURE=true`. Whoever reaches a node can then read and write, so publish its port on "
        "127.0.0.1 only."
    )


def with_reachable_address(settings: Settings) -> Settings:
    """Replace the host name in the defaults of `peer_host` and `advertise_url`. May wait for name resolution."""
    if not settings.listens_everywhere or settings.role != "leader" or not settings.followers:
        return settings
    host = settings.peer_host if "peer_host" in settings.explicit else _address_towards_followers(settings)
    if host is None:
        log.warning(
            "No follower's address resolves to one that host=%s has a route to, so this node advertises its host name, "
            "%s. If the others cannot reach that, it cannot rejoin after a failover: set peer_host and advertise_url.",
            *(settings.host, settings.peer_host),
        )
        return settings
    url, allowed = settings.advertise_url, settings.allowed_hosts
    if "advertise_url" not in settings.explicit and not is_loopback(host):
        url = f"http://{join_address(host, settings.port)}"
    if not {"peer_host", "advertise_url"} <= settings.explicit:
        allowed += (settings.reachable_host,)  # Clients may still use the host name.
    return dataclasses.replace(settings, peer_host=host, advertise_url=url, allowed_hosts=allowed)


def _address_towards_followers(settings: Settings) -> str | None:
    """The source address of the route to a follower on another machine; loopback if there is none."""
    family = socket.AF_INET6 if ":" in settings.host else socket.AF_INET
    lookups = [resolver.look_up(peer_address(url)[0]) for url in settings.followers]
    for timeout_s in (resolver.SLOW_S, None):  # A slow name is awaited only if the others do not help.
        sources = []
        for lookup in lookups:
            source = source_address(family, lookup, timeout_s)
            if source is not None and not is_loopback(source):
                return source
            sources.append(source)
    return None if None in sources else sources[0]


def source_address(family: socket.AddressFamily, target: resolver.Lookup, timeout_s: float | None = None) -> str | None:
    """This machine's address on the route to `target`; `None` if there is no route."""
    with suppress(OSError, UnicodeError), socket.socket(family, socket.SOCK_DGRAM) as probe:
        for address in target.wait(timeout_s):
            if address.family == family:
                probe.connect(address.at(_ANY_PORT))  # This only selects a route: nothing is sent.
                return str(probe.getsockname()[0])
    return None
