"""The one-line address of a cluster, `retinue://TOKEN@host1,host2:8001?ca=HASH`, and the clients' defaults."""

import os
import re
from collections.abc import Iterable
from dataclasses import dataclass, field
from urllib.parse import parse_qsl, quote, unquote

from retinue import tokens
from retinue.client.arguments import access_token, addresses
from retinue.client.exchange import parse_address
from retinue.client.trust import Ca, Directories, Trust
from retinue.errors import SettingsError
from retinue.plumbing.parsing import unquoted
from retinue.plumbing.tls.identity import parse_hashes

SCHEME = "retinue://"
DEFAULT_PORT = 8000

_HOST = re.compile(r"(\[[0-9A-Fa-f:.]+\]|[\w.-]+)(?::([0-9]{1,5}))?", re.ASCII)


@dataclass(frozen=True)
class ClusterUrl:
    """The parts of a `retinue://` URL. Its `repr` omits the token."""

    nodes: tuple[str, ...]
    """The `https://` address of each node."""
    token: str = field(default="", repr=False)
    hashes: tuple[str, ...] = ()

    def with_token(self) -> str:
        """The URL as text, including the token."""
        hosts = (parse_address(node).authority.removesuffix(f":{DEFAULT_PORT}") for node in self.nodes)
        credentials = f"{quote(self.token, safe='')}@" if self.token else ""
        return f"{SCHEME}{credentials}{','.join(hosts)}{'?ca=' if self.hashes else ''}{','.join(self.hashes)}"


def is_cluster_url(text: object) -> bool:
    """Whether this is a string with the scheme `retinue://`."""
    return isinstance(text, str) and unquoted(text).lower().startswith(SCHEME)


def parse_cluster_url(text: str) -> ClusterUrl:
    """Parse a `retinue://` URL. Raises `SettingsError`, which quotes no part: any could be a misplaced token."""
    token, _, rest = unquoted(text)[len(SCHEME) :].rpartition("@")
    hosts, _, query = rest.partition("?")
    matches = [_HOST.fullmatch(host.strip()) for host in hosts.removesuffix("/").split(",")]
    nodes = [f"https://{m[1]}:{m[2] or DEFAULT_PORT}" for m in matches if m and 0 < int(m[2] or DEFAULT_PORT) < 65536]
    if len(nodes) < len(matches):
        raise _invalid("a host or port is not valid")
    hashes: tuple[str, ...] = ()
    for name, value in parse_qsl(query, keep_blank_values=True):
        if name != "ca":
            raise _invalid("it has a parameter other than ca")
        if not (parsed := parse_hashes(value)):
            raise _invalid("ca is not a hash of 64 hexadecimal digits")
        hashes += parsed
    return ClusterUrl(tuple(nodes), unquote(token), hashes)


def _invalid(reason: str) -> SettingsError:
    return SettingsError(f"The cluster URL cannot be used, {reason}: write {SCHEME}TOKEN@HOST,HOST:PORT?ca=HASH.")


@dataclass(frozen=True)
class Destination:
    """The nodes, token and trust of a client."""

    nodes: tuple[str, ...]
    token: str = field(repr=False)
    trust: Trust
    has_cluster_ca: bool
    """Whether every server that passes verification is a node, and so may get the token."""


def destination(
    nodes: str | Iterable[str] | None, token: object, ca: Ca, directories: Directories | None = None
) -> Destination:
    """Resolve a client's arguments. They take precedence over the URL, and that over the environment.

    Raises `SettingsError`.
    """
    token, fallback_token = access_token(token), ""
    if nodes is None:
        nodes, fallback_token = unquoted(os.environ.get("RETINUE_URL", "")), tokens.from_environment()
        if not nodes:
            raise SettingsError("A client needs the address of a node: pass one, or set RETINUE_URL.")
    if isinstance(nodes, list | tuple) and len(nodes) == 1 and is_cluster_url(nodes[0]):
        nodes = nodes[0]
    if isinstance(nodes, str) and is_cluster_url(nodes):
        url = parse_cluster_url(nodes)
        nodes, token, ca = url.nodes, token or url.token, ca or ",".join(url.hashes) or ca
    named, trust = addresses(nodes), Trust(ca, directories)
    if ca and (plain := next((address for address in named if not address.tls), None)):
        raise SettingsError(f"ca is given, but {plain.url} would not be encrypted: write https:// before each address.")
    has_cluster_ca = any(address.tls for address in named) and trust.is_cluster_ca
    return Destination(tuple(address.url for address in named), token or fallback_token, trust, has_cluster_ca)
