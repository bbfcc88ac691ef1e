"""TLS on the command line: the subcommand `ca`, and the URLs, token and CA that all others use."""

from __future__ import annotations

import argparse
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from retinue import tokens
from retinue.cli import output
from retinue.cli.home_choice import check_no_hidden_home, chosen_home
from retinue.cli.options import Subparsers, add_subcommand, add_url_option
from retinue.client.blocking import call
from retinue.client.cluster_url import is_cluster_url, parse_cluster_url
from retinue.client.exchange import NotSent, explained, parse_address
from retinue.client.trust import CONNECT_TO, download_cas
from retinue.cluster.local import addresses, running_cluster
from retinue.errors import RetinueError, SettingsError, Unreachable
from retinue.home import process
from retinue.home.files import Home
from retinue.tls.identity import ca_hash, split_certificates

TIMEOUT_S = 5.0

_MEASURING = ("lab", "bench")
"""Subcommands whose `--url` is one address."""
_IGNORING_ENVIRONMENT = (*_MEASURING, "dashboard")
"""Subcommands that do not read `RETINUE_URL`."""


def register(subcommands: Subparsers[argparse.ArgumentParser]) -> None:
    """Add this subcommand."""
    ca = add_subcommand(subcommands, "ca", _ca, "print the cluster's CA certificate, for curl and other clients")
    ca.add_argument("--hash", action="store_true", help="print its SHA-256 hash, for ?ca= in a cluster URL")
    ca.add_argument("--unverified", action="store_true", help="do not verify the node: safe only on its own machine")
    add_url_option(ca)


def _ca(parsed: argparse.Namespace) -> int:
    failures = []
    for url in addresses(parsed.url, os.environ):
        try:
            certificates = _certificates(url, unverified=parsed.unverified)
        except Unreachable as error:
            failures.append(error)
        else:
            break
    else:
        raise failures[0]
    pem, hashes = "".join(certificates), [ca_hash(certificate) for certificate in certificates]
    text = ",".join(hashes) if parsed.hash else pem.rstrip()
    return output.result(parsed, {"pem": pem, "hashes": hashes}, lambda: print(text))


def _certificates(url: str, *, unverified: bool) -> list[str]:
    address = parse_address(url)
    if not address.tls:
        raise SettingsError(f"{address.url} is not encrypted: give the https:// address of a node with tls=true.")
    if unverified:
        try:
            return list(download_cas(address, TIMEOUT_S).values())
        except NotSent as failure:
            raise explained(failure, address.url, "GET") from None
    response = call(url, "GET", "/ca.pem", timeout_s=TIMEOUT_S)
    if response.status >= 400:
        response.checked()
    if not (certificates := split_certificates(response.body.decode("latin-1"))):
        raise RetinueError(f"{address.url} has no certificate at /ca.pem: give the address of a node.")
    return certificates


@contextmanager
def resolved_cluster(parsed: argparse.Namespace) -> Iterator[None]:
    """For the block, split a `retinue://` URL into `--url`, `RETINUE_TOKEN` and `RETINUE_CA`, which subcommands read.

    Without any URL, they are those of the local cluster or of the home. A home's token and CA also serve a URL that
    names only its members.
    """
    is_offline = parsed.subcommand == "backup" and parsed.check
    with _environment(_resolve(parsed) if hasattr(parsed, "url") and not is_offline else {}):
        yield


@contextmanager
def as_operator_of(home: Home) -> Iterator[None]:
    """For the block, let subcommands reach a home's cluster with the operator's token."""
    with _environment(_access_to(home) | {"RETINUE_TOKEN": home.operator_token()}):
        yield


@contextmanager
def _environment(variables: dict[str, str]) -> Iterator[None]:
    before = {name: os.environ.get(name) for name in variables}
    os.environ.update(variables)
    try:
        yield
    finally:
        CONNECT_TO.clear()
        for name, value in before.items():
            if value is None:
                del os.environ[name]
            else:
                os.environ[name] = value


def _resolve(parsed: argparse.Namespace) -> dict[str, str]:
    if not parsed.url and parsed.subcommand in _IGNORING_ENVIRONMENT:
        return {}
    text = parsed.url or ("" if getattr(parsed, "home", None) else os.environ.get("RETINUE_URL", ""))
    if not text:
        cluster = running_cluster(os.environ)
        if (home := chosen_home(parsed, has_local_cluster=cluster is not None)) is not None:
            return {"RETINUE_URL": ",".join(home.member_urls()), **_access_to(home)}
        if cluster is None and not (parsed.subcommand == "token" and getattr(parsed, "file", None)):
            check_no_hidden_home()
        return {"RETINUE_CA": str(cluster.ca_file)} if cluster is not None and cluster.ca_file else {}
    if not is_cluster_url(text):
        home = chosen_home(parsed, has_local_cluster=False)
        is_of_home = home is not None and home.exists() and {*addresses(text, {})} <= {*home.member_urls()}
        return _access_to(home) if home is not None and is_of_home else {}
    url = parse_cluster_url(text)
    parsed.url = url.nodes[0] if parsed.subcommand in _MEASURING else ",".join(url.nodes)
    variables = {"RETINUE_TOKEN": url.token, "RETINUE_CA": ",".join(url.hashes)}
    return {name: value for name, value in variables.items() if value}


def _access_to(home: Home) -> dict[str, str]:
    """The CA of a home, and its operator's token unless another is given.

    Also routes the node's advertised address to where it listens: behind NAT, its own machine may not reach the former.
    """
    with suppress(SettingsError):  # Its settings may have been edited since it started.
        if process.running(home) is not None:
            advertised = parse_address(home.identity().url)
            CONNECT_TO[advertised.host, advertised.port] = parse_address(process.own_url(home)).host
    token = tokens.from_environment() or home.operator_token()
    return {"RETINUE_CA": str(home.ca_file), "RETINUE_TOKEN": token}
