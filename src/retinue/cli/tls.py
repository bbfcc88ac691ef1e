"""`retinue ca`: print the CA of a cluster."""

import argparse

from retinue.cli import destination, output
from retinue.cli.options import Subparsers, add_subcommand, add_url_option
from retinue.client.blocking import call
from retinue.client.dialing import wait_for_names
from retinue.client.exchange import NotSent, explained, parse_address
from retinue.client.trust import download_cas
from retinue.errors import RetinueError, SettingsError, Unreachable
from retinue.plumbing.tls.identity import ca_hash, split_certificates

TIMEOUT_S = 5.0


def register(subcommands: Subparsers[argparse.ArgumentParser]) -> None:
    """Add the subcommand `ca`."""
    ca = add_subcommand(subcommands, "ca", _ca, "print the cluster's CA certificate, for curl and other clients")
    ca.add_argument("--hash", action="store_true", help="print its SHA-256 hash, for ?ca= in a cluster URL")
    ca.add_argument("--unverified", action="store_true", help="do not verify the node: safe only on its own machine")
    add_url_option(ca)


def _ca(parsed: argparse.Namespace) -> int:
    to, failures = destination.resolve(parsed), []
    for url in to.urls:
        try:
            certificates = _certificates(url, to.ca, unverified=parsed.unverified)
        except Unreachable as error:
            failures.append(error)
        else:
            break
    else:
        raise failures[0]
    pem, hashes = "".join(certificates), [ca_hash(certificate) for certificate in certificates]
    text = ",".join(hashes) if parsed.hash else pem.rstrip()
    return output.result(parsed, {"pem": pem, "hashes": hashes}, lambda: print(text))


def _certificates(url: str, ca: str | None, *, unverified: bool) -> list[str]:
    address = parse_address(url)
    if not address.tls:
        raise SettingsError(f"{address.url} is not encrypted: give the https:// address of a node with tls=true.")
    wait_for_names([url])
    if unverified:
        try:
            return list(download_cas(address, TIMEOUT_S).values())
        except NotSent as failure:
            raise explained(failure, address.url, "GET") from None
    response = call(url, "GET", "/ca.pem", ca=ca, timeout_s=TIMEOUT_S)
    if response.status >= 400:
        response.checked()
    if not (certificates := split_certificates(response.body.decode("latin-1"))):
        raise RetinueError(f"{address.url} has no certificate at /ca.pem: give the address of a node.")
    return certificates
