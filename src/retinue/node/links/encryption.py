"""TLS on links: wraps both ends, and explains a failed TLS handshake to the operator."""

import asyncio
import ssl

from retinue.node.links.frames import encode_frame
from retinue.node.links.handshake import SECRETS_DIFFER, Refusal
from retinue.plumbing.tls.credentials import Credentials
from retinue.plumbing.tls.layer import NotTls, TlsLayer, TlsPort

SILENCE_S = 2.0
"""How long an acceptor waits for a TLS hello. A dialer that stays silent expects a challenge in plain text."""

TLS_HELLO = b"\x16\x03"
"""The first bytes that a dialer with TLS sends. As the length of a frame, they would be far above the limit."""

ONLY_REMOTE_HAS_TLS = "The remote node uses TLS and this one does not: set tls=true on all nodes, or on none."
_ONLY_LOCAL_HAS_TLS = "This node uses TLS and the remote one does not: set tls=true on all nodes, or on none."
_OUTSIDE_VALIDITY = (9, 10)  # OpenSSL's codes for "not yet valid" and "expired"


class LinkEncryption:
    """Wraps the links of a node in TLS, if its credentials have it.

    After a recovery and a rotation, a node has a certificate for each former secret too, and a dialer's server name
    says which one it can verify. No certificate grants a link: that takes the proof of a trusted secret in the
    handshake.
    """

    def __init__(self, credentials: Credentials) -> None:
        self._credentials = credentials
        # The dialer shows this text, so it has the dialer's point of view.
        self._port = TlsPort(credentials.for_accepting, encode_frame(Refusal(ONLY_REMOTE_HAS_TLS)), SILENCE_S)

    def accept(self, link: asyncio.Protocol) -> asyncio.Protocol:
        """The socket's protocol for an inbound link."""
        return self._port.accept(link) if self._credentials.tls else link

    def dial(self, link: asyncio.Protocol) -> asyncio.Protocol:
        """The socket's protocol for an outbound link."""
        credentials = self._credentials
        return TlsLayer(link, credentials.for_dialing(), server_name=credentials.link_name) if credentials.tls else link


def tls_refusal(error: Exception | None) -> str:
    """Why TLS refused a link that ended with `error`; empty if it did not."""
    if isinstance(error, NotTls):
        return _ONLY_LOCAL_HAS_TLS
    if not isinstance(error, ssl.SSLError):
        return ""
    reason = error.reason or ""
    is_invalid = isinstance(error, ssl.SSLCertVerificationError)
    if getattr(error, "verify_code", None) in _OUTSIDE_VALIDITY or reason.endswith(
        ("ALERT_CERTIFICATE_EXPIRED", "ALERT_BAD_CERTIFICATE")
    ):
        return "A node's certificate is not valid at the other's time: their clocks differ by over a day. Correct them."
    if is_invalid or reason.endswith("ALERT_UNKNOWN_CA"):
        return SECRETS_DIFFER
    return f"The TLS handshake failed ({reason or error}): only nodes of this cluster can use the peer port."
