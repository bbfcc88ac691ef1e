"""The TLS contexts of a node, for its own certificate and for the operator's.

A context is never changed: a failed `load_cert_chain` would ruin it, and trust cannot be taken out of one.
"""

import os
import secrets
import socket
import ssl
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from pathlib import Path

import psutil

from retinue.errors import SettingsError
from retinue.plumbing import resolver
from retinue.plumbing.parsing import is_ip_address
from retinue.plumbing.settings import Settings
from retinue.plumbing.tls.certificates import Authority, expiry_s
from retinue.plumbing.tls.identity import NODE_NAME, ca_hash, split_certificates
from retinue.plumbing.tls.pem import read_pem

_EVERY_ADDRESS = ("0.0.0.0", "::", "")  # noqa: S104 - compared, not bound


class NodeContexts:
    """The TLS contexts for clients and links, all with one new certificate of this node. Raises `OSError`.

    The CA of the first secret in `trusted` signs the certificate.

    Links need TLS 1.3, and at both ends a certificate from the CA of a trusted secret.
    """

    def __init__(self, trusted: Sequence[bytes], settings: Settings, now_s: float) -> None:
        authorities = [Authority(secret) for secret in trusted]
        password = secrets.token_bytes(32)
        pem = authorities[0].issue(_names(settings), now_s, password)
        self.issued_s, self.expiry_s = now_s, expiry_s(pem)
        self.ca_pem = "".join(authority.pem for authority in authorities)
        self.for_clients, self.accepting = _server_context(), _server_context()
        self.dialing = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        # A dialer names its CA as the server name. That CA signs only nodes, so the name needs no check.
        self.link_name = f"{ca_hash(authorities[0].pem)[:32]}.{NODE_NAME}"
        self.for_watcher = pem, password, self.ca_pem, self.link_name
        self.dialing.check_hostname = False
        with _as_file(pem) as file:
            for context in (self.for_clients, self.accepting, self.dialing):
                context.load_cert_chain(file, password=password)
        for context in (self.accepting, self.dialing):
            context.minimum_version = ssl.TLSVersion.TLSv1_3
            context.verify_mode = ssl.CERT_REQUIRED
            context.load_verify_locations(cadata=self.ca_pem)
        self.accepting.num_tickets = 0  # Links do not resume sessions.


def operator_context(cert_file: Path, key_file: Path) -> tuple[ssl.SSLContext, float]:
    """A context with the operator's certificate, and when that expires. Raises `SettingsError`."""
    pem, key = _read("tls_cert_file", cert_file), _read("tls_key_file", key_file)
    chain = split_certificates(pem.decode("latin-1"))
    try:
        expires_s = expiry_s("".join(chain).encode())
    except ValueError:
        chain = []
    begun = pem.count(b"-----BEGIN CERTIFICATE") - pem.count(b"-----BEGIN CERTIFICATE REQUEST")
    if not chain or len(chain) < begun:
        found = "a damaged or incomplete" if begun else "no"
        raise SettingsError(f"tls_cert_file={cert_file} holds {found} certificate: give a file in PEM format.")
    context = _server_context()
    try:
        # The key is copied only if OpenSSL cannot read it where it is.
        usable_key = nullcontext(key_file) if len(key) == key_file.stat().st_size else _as_file(key)
        with _as_file("".join(chain).encode()) as chain_path, usable_key as key_path:
            # Without a password, OpenSSL would prompt for one.
            context.load_cert_chain(chain_path, key_path, password=b"")
    except OSError as error:
        reason = "it is encrypted" if b"ENCRYPTED" in key else getattr(error, "reason", None) or "it holds no key"
        raise SettingsError(
            f"tls_key_file={key_file} cannot be used with tls_cert_file={cert_file} ({reason}): give the key of that "
            "certificate, in PEM format and without a password."
        ) from None
    return context, expires_s


def _read(setting: str, file: Path) -> bytes:
    try:
        return read_pem(file)
    except OSError as error:
        raise SettingsError(f"{setting}={file} cannot be read: {error.strerror}.") from None


def _server_context() -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.options |= ssl.OP_NO_RENEGOTIATION  # so that a write never has to wait for a read
    return context


def _names(settings: Settings) -> list[str]:
    """All names and addresses by which this node may be reached."""
    names = {NODE_NAME, "localhost", "127.0.0.1", "::1", *settings.own_hosts}
    if settings.host in _EVERY_ADDRESS:
        names.add(socket.gethostname())
        with suppress(OSError):
            interfaces = psutil.net_if_addrs().values()
            names |= {each.address for found in interfaces for each in found if _is_ip(each.family)}
    elif not is_ip_address(settings.host):
        with suppress(OSError, UnicodeError):
            names |= {address.text for address in resolver.addresses(settings.host)}
    return sorted(names.difference(_EVERY_ADDRESS))


def _is_ip(family: int) -> bool:
    return family in (socket.AF_INET, socket.AF_INET6)


@contextmanager
def _as_file(content: bytes) -> Iterator[str]:
    """Yield the path of a temporary file with this content, because `ssl` loads keys only from files.

    The file is in memory if the system supports that.
    """
    if hasattr(os, "memfd_create") and Path("/proc/self/fd").is_dir():
        with os.fdopen(os.memfd_create("certificate"), "wb", buffering=0) as in_memory:
            in_memory.write(content)
            yield f"/proc/self/fd/{in_memory.fileno()}"
    else:
        with tempfile.NamedTemporaryFile(buffering=0) as temporary:
            temporary.write(content)
            yield temporary.name
