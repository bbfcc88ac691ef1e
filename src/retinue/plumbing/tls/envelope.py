"""Encryption of peer secrets: of a new secret for one member, and of former secrets for all who know the current one.

Knowing the old secret and reading the link does not reveal the new one, because both ends make an X25519 key for this
one message. The link's secret is mixed into the key, so that without TLS a man in the middle cannot substitute a key.
"""

import secrets

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

_KEY_BYTES = 32
_NONCE = bytes(12)  # Each key encrypts one message.


class Recipient:
    """A key pair that can open the envelopes made for its `public_key`."""

    def __init__(self) -> None:
        self._key = X25519PrivateKey.generate()
        self.public_key = self._key.public_key().public_bytes_raw()

    def open(self, envelope: bytes, link_secret: bytes) -> bytes:
        """The content of an envelope. Raises `ValueError`."""
        try:
            return _cipher(self._key, envelope[:_KEY_BYTES], link_secret).decrypt(_NONCE, envelope[_KEY_BYTES:], None)
        except InvalidTag:
            raise ValueError("the envelope is for another key") from None


def enclose(content: bytes, public_key: bytes, link_secret: bytes) -> bytes:
    """An envelope that only the owner of `public_key` can open. Raises `ValueError` for an invalid key."""
    key = X25519PrivateKey.generate()
    return key.public_key().public_bytes_raw() + _cipher(key, public_key, link_secret).encrypt(_NONCE, content, None)


def encrypt(content: bytes, secret: bytes) -> bytes:
    """Encrypt for every node that has this peer secret."""
    salt = secrets.token_bytes(_KEY_BYTES)
    return salt + _shared_cipher(secret, salt).encrypt(_NONCE, content, None)


def decrypt(encrypted: bytes, secret: bytes) -> bytes:
    """Decrypt what `encrypt` has encrypted with this peer secret. Raises `ValueError` for any other secret."""
    try:
        return _shared_cipher(secret, encrypted[:_KEY_BYTES]).decrypt(_NONCE, encrypted[_KEY_BYTES:], None)
    except InvalidTag:
        raise ValueError("it was encrypted with another secret") from None


def _shared_cipher(secret: bytes, salt: bytes) -> ChaCha20Poly1305:
    return ChaCha20Poly1305(HKDF(hashes.SHA256(), _KEY_BYTES, salt, b"retinue former secrets 1").derive(secret))


def _cipher(own: X25519PrivateKey, other: bytes, link_secret: bytes) -> ChaCha20Poly1305:
    shared = own.exchange(X25519PublicKey.from_public_bytes(other))
    return ChaCha20Poly1305(HKDF(hashes.SHA256(), _KEY_BYTES, link_secret, b"retinue envelope 1").derive(shared))
