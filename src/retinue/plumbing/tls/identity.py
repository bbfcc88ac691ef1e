"""How a cluster is recognised: the hash of its CA, and the names in its certificates."""

import hashlib
import re
import ssl

NODE_NAME = "node.retinue.invalid"
"""A name in the certificate of every node. A cluster's CA signs only its nodes, so their addresses need no check."""

CA_ORGANIZATION = "retinue cluster"
"""The organization in the subject of a cluster's CA."""

_CERTIFICATE = re.compile(r"-----BEGIN CERTIFICATE-----[A-Za-z0-9+/=\s]+-----END CERTIFICATE-----")


def split_certificates(pem: str) -> list[str]:
    """The certificates in a PEM text, each as PEM."""
    return [f"{certificate}\n" for certificate in _CERTIFICATE.findall(pem)]


def ca_hash(pem: str) -> str:
    """The SHA-256 fingerprint of one certificate, in hexadecimal. Raises `ValueError` if it is not PEM."""
    return hashlib.sha256(ssl.PEM_cert_to_DER_cert(pem)).hexdigest()


def parse_hashes(text: str) -> tuple[str, ...]:
    """Parse comma-separated fingerprints, which may have the colons that openssl prints. Empty if any is invalid."""
    hashes = tuple(part.strip().replace(":", "").lower() for part in text.split(","))
    return hashes if all(re.fullmatch(r"[0-9a-f]{64}", each) for each in hashes) else ()
