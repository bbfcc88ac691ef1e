"""The peer secrets of the clusters that `retinue recover` has replaced by this one.

The members of those clusters believe only a node that knows their secret. So a rotation keeps these secrets, for the
one purpose of proving to such a member that it is superseded (`node/links/inquiry.py`). They are in the metadata, where
later members find them too, encrypted with the new secret: the log reveals none, and no secret leads to a later one.
"""

import base64
from contextlib import suppress

import msgspec

from retinue.core.origin import base_version
from retinue.node.admin.keyring import fingerprint
from retinue.node.driver.driver import Driver
from retinue.plumbing.tls.envelope import decrypt, encrypt

_PREFIX = "former-secrets/"


class _Record(msgspec.Struct, frozen=True):
    cluster_id: str
    """The id of the cluster that wrote this record. `secrets` has the secrets of all clusters that it has replaced."""
    secrets: tuple[bytes, ...]


class FormerSecrets:
    """The peer secrets of the clusters that a recovery has replaced by this one, as far as one node can read them."""

    def __init__(self, driver: Driver) -> None:
        self._replica = driver.replica
        self._credentials = driver.peers.credentials
        self._credentials.former = lambda: _secrets(self._records(self._replica.trusted_configuration.metadata))

    def are_kept_for(self, new: bytes) -> bool:
        """Whether a node that has only the peer secret `new` could read the secrets of all replaced clusters."""
        cluster_id, record = self._replica.cluster_id, _read(self._replica.trusted_configuration.metadata, new)
        return not base_version(cluster_id) or (record is not None and record.cluster_id == cluster_id)

    def keep_for(self, new: bytes, metadata: dict[str, str]) -> dict[str, str]:
        """Return `metadata` with the secrets of the replaced clusters added, encrypted with the peer secret `new`.

        The records that are encrypted with secrets which are out of use are dropped.
        """
        cluster_id, trusted, records = self._replica.cluster_id, self._credentials.trusted, self._records(metadata)
        if all(record.cluster_id != cluster_id for record in records):  # This is the first rotation since a recovery.
            records.insert(0, _Record(cluster_id, trusted))
        encrypted = encrypt(msgspec.json.encode(_Record(cluster_id, _secrets(records))), new)
        in_use = set(map(_key, trusted))
        kept = {key: text for key, text in metadata.items() if key in in_use or not key.startswith(_PREFIX)}
        return kept | {_key(new): base64.b64encode(encrypted).decode()}

    def _records(self, metadata: dict[str, str]) -> list[_Record]:
        return [record for secret in self._credentials.trusted if (record := _read(metadata, secret)) is not None]


def _key(secret: bytes) -> str:
    return _PREFIX + fingerprint(secret).hex()


def _read(metadata: dict[str, str], secret: bytes) -> _Record | None:
    if text := metadata.get(_key(secret)):
        with suppress(ValueError, msgspec.MsgspecError):
            return msgspec.json.decode(decrypt(base64.b64decode(text), secret), type=_Record)
    return None


def _secrets(records: list[_Record]) -> tuple[bytes, ...]:
    return tuple(dict.fromkeys(secret for record in records for secret in record.secrets))
