"""Certificates: the CA that a peer secret determines, and the node certificates that it signs.

Every byte of the CA certificate follows from the secret, so all nodes have the same one without exchanging it. Clients
pin its hash: never change how it is built. `x509` is slow to import, so import this module only with TLS on.
"""

import ipaddress
from collections.abc import Iterable
from datetime import UTC, datetime, timedelta

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from retinue.errors import SettingsError
from retinue.plumbing.tls.identity import CA_ORGANIZATION

LIFETIME = timedelta(days=90)
BACKDATING = timedelta(days=1)
"""A new certificate is also valid for a machine whose clock is this far behind."""

_P256_ORDER = 0xFFFFFFFF00000000FFFFFFFFFFFFFFFFBCE6FAADA7179E84F3B9CAC2FC632551
_CA_NOT_BEFORE = datetime(2020, 1, 1, tzinfo=UTC)
_NO_EXPIRY = datetime(9999, 12, 31, 23, 59, 59, tzinfo=UTC)  # RFC 5280, 4.1.2.5
_PEM = serialization.Encoding.PEM


class Authority:
    """The CA of the cluster that has this peer secret. `pem` is its certificate."""

    def __init__(self, secret: bytes) -> None:
        # The seed has 128 bits more than the curve's order, which makes the bias of the remainder negligible.
        seed = HKDF(hashes.SHA256(), length=48, salt=None, info=b"retinue certificate authority 1").derive(secret)
        self._key = ec.derive_private_key(int.from_bytes(seed) % (_P256_ORDER - 1) + 1, ec.SECP256R1())
        public_key = self._key.public_key()
        key_id = x509.SubjectKeyIdentifier.from_public_key(public_key)
        self._name = x509.Name(
            [
                x509.NameAttribute(NameOID.ORGANIZATION_NAME, CA_ORGANIZATION),
                x509.NameAttribute(NameOID.COMMON_NAME, f"retinue CA {key_id.digest.hex()[:16]}"),
            ]
        )
        builder = (
            x509.CertificateBuilder(self._name, self._name, public_key, 1, _CA_NOT_BEFORE, _NO_EXPIRY)
            .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
            .add_extension(_key_usage(is_ca=True), critical=True)
            .add_extension(key_id, critical=False)
        )
        try:
            certificate = builder.sign(self._key, hashes.SHA256(), ecdsa_deterministic=True)
        except UnsupportedAlgorithm:
            raise SettingsError(
                "tls needs deterministic signatures, and this build of cryptography has an OpenSSL before 3.2, or one "
                "in FIPS mode. Install its wheel: `pip install --force-reinstall --only-binary :all: cryptography`."
            ) from None
        self.pem = certificate.public_bytes(_PEM).decode()

    def issue(self, names: Iterable[str], now_s: float, password: bytes) -> bytes:
        """A certificate for these host names and addresses, and its new key, encrypted with `password`, as PEM."""
        key, now = ec.generate_private_key(ec.SECP256R1()), datetime.fromtimestamp(now_s, UTC)
        subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "retinue node")])
        purposes = [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
        serial = x509.random_serial_number()
        certificate = (
            x509.CertificateBuilder(self._name, subject, key.public_key(), serial, now - BACKDATING, now + LIFETIME)
            .add_extension(x509.SubjectAlternativeName(map(_general_name, names)), critical=False)
            .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .add_extension(_key_usage(is_ca=False), critical=True)
            .add_extension(x509.ExtendedKeyUsage(purposes), critical=False)
            # Strict verification, which is the default in Python, requires this extension.
            .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key()), critical=False)
            .sign(self._key, hashes.SHA256())
        )
        encryption = serialization.BestAvailableEncryption(password)
        return certificate.public_bytes(_PEM) + key.private_bytes(_PEM, serialization.PrivateFormat.PKCS8, encryption)


def expiry_s(pem: bytes) -> float:
    """When the first certificate in a PEM file expires, in seconds since 1970. Raises `ValueError`."""
    return x509.load_pem_x509_certificates(pem)[0].not_valid_after_utc.timestamp()


def _general_name(name: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(name.partition("%")[0]))
    except ValueError:
        return x509.DNSName(name if name.isascii() else name.encode("idna").decode())


def _key_usage(*, is_ca: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not is_ca,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=is_ca,
        crl_sign=False,
        encipher_only=False,
        decipher_only=False,
    )
