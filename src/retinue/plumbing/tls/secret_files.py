"""The files of a node's peer secret: the signing secret, a file with both secrets during a rotation, and `ca.pem`.

Several nodes may share these files. Each is replaced atomically, in an order that a crash may interrupt anywhere.
"""

import errno
import ssl
import stat
from pathlib import Path

import msgspec

from retinue.errors import SettingsError
from retinue.plumbing.files import PRIVATE, delete_file, replace_file
from retinue.plumbing.tls.identity import CA_ORGANIZATION, split_certificates

CA_FILE = "ca.pem"


class Rotation(msgspec.Struct, frozen=True):
    """An unfinished change of the peer secret."""

    old: bytes
    new: bytes
    recipients: dict[str, str]
    """The operator's name for each machine that may have got `new`, by node id, or by URL before it is a member."""

    def __repr__(self) -> str:
        return "Rotation(...)"


def read_rotation(secret_file: Path, secret: bytes) -> Rotation | None:
    """The unfinished rotation from or to `secret`, if there is one. Raises `SettingsError`."""
    file = rotation_file(secret_file)
    try:
        rotation = msgspec.json.decode(file.read_bytes(), type=Rotation)
    except FileNotFoundError:
        return None
    except OSError as error:
        raise SettingsError(f"{file} cannot be read: {error.strerror}.") from None
    except msgspec.MsgspecError:
        raise SettingsError(f"{file} is damaged: copy it from another node, or delete it if none has it.") from None
    return rotation if secret in (rotation.old, rotation.new) else None


def trusted_secrets(secret: bytes, rotation: Rotation | None) -> tuple[bytes, ...]:
    """All secrets that a node accepts, the signing one first."""
    return (secret,) if rotation is None else tuple(dict.fromkeys((secret, rotation.old, rotation.new)))


def save(secret_file: Path, secret: bytes, rotation: Rotation | None) -> None:
    """Make the signing secret and the rotation durable. Raises `SettingsError`.

    An unchanged secret is written too, so that a file that cannot be replaced stops a rotation at its first step.
    """
    if rotation is not None:
        _replace(rotation_file(secret_file), msgspec.json.encode(rotation))
    _replace(secret_file, secret + b"\n")
    if rotation is None:
        _replace(rotation_file(secret_file), None)


def save_ca(secret_file: Path, trusted: tuple[bytes, ...]) -> None:
    """Rewrite the `ca.pem` beside the secret, unless it is missing or another CA's. Raises `SettingsError`."""
    from retinue.plumbing.tls.certificates import Authority

    file = secret_file.with_name(CA_FILE)
    if has_only_cluster_cas(file):
        _replace(file, "".join(Authority(secret).pem for secret in trusted).encode())


def has_only_cluster_cas(file: Path) -> bool:
    """Whether a file can be read, and is empty or has the certificates of clusters' CAs and of no other."""
    try:
        text = file.read_text("latin-1")
        present = [ssl.PEM_cert_to_DER_cert(pem) for pem in split_certificates(text)]
    except OSError, ValueError:
        return False
    if not present:
        return not text.strip()
    return all(CA_ORGANIZATION.encode() in certificate for certificate in present)


def rotation_file(secret_file: Path) -> Path:
    """The file that holds both secrets during a rotation."""
    return secret_file.with_name(f"{secret_file.name}.rotation")


def _replace(file: Path, content: bytes | None) -> None:
    """Replace or, without content, delete a file durably. It keeps its mode; a new one is private."""
    target = file.resolve()
    try:
        if content is None:
            delete_file(target)
        else:
            replace_file(target, content, stat.S_IMODE(target.stat().st_mode) if target.exists() else PRIVATE)
    except OSError as error:
        cure = "free some space" if error.errno in (errno.ENOSPC, errno.EDQUOT) else "let the node replace files"
        raise SettingsError(f"{file} cannot be written ({error.strerror}): {cure} in {target.parent}.") from None
