"""Authentication: client tokens and the peer secret.

The token file has a line for each token, with its role and SHA-256; the tokens themselves are never stored. The peer
secret, with which nodes authenticate each other, has its own file.
"""

from __future__ import annotations

import enum
import errno
import hashlib
import hmac
import logging
import os
import secrets
import stat
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from retinue.errors import SettingsError
from retinue.parsing import unquoted
from retinue.platforms import file_system_type

log = logging.getLogger("retinue.tokens")

RECHECK_INTERVAL_S = 1.0

ROLES = ("read", "write", "admin")
"""The names of the roles that a token can have."""


class Role(enum.IntEnum):
    """An access level. Each role includes the ones before it."""

    PUBLIC = 0
    """An unauthenticated client."""
    READ = 1
    WRITE = 2
    ADMIN = 3
    PEER = 4
    """Another node of the cluster, authenticated by the peer secret."""


TOKEN_BYTES = 32
MIN_SECRET_BYTES = 32

_WINDOWS_DRIVES = ("9p", "drvfs", "virtiofs")
"""The file system types under which WSL mounts the drives of Windows."""


def from_environment() -> str:
    """The token in `RETINUE_TOKEN`; empty if unset. Raises `SettingsError` as `checked` does."""
    return checked(unquoted(os.environ.get("RETINUE_TOKEN", "")))


def checked(token: str) -> str:
    """Return the token unchanged. Raises `SettingsError` if it is not a valid header value."""
    if not token.isascii() or not token.isprintable():
        raise SettingsError("The token has characters that HTTP does not allow: correct RETINUE_TOKEN.")
    return token


@dataclass(frozen=True)
class TokenHash:
    """One line of the file."""

    role: Role
    sha256: bytes


def create(file: Path, role: str) -> str:
    """Create a token, append its hash to `file` (created with mode 0600), and return the token.

    Raises `SettingsError` if the file cannot be written, or other users can access it.
    """
    token = secrets.token_urlsafe(TOKEN_BYTES)
    line = f"{role} {hashlib.sha256(token.encode()).hexdigest()}\n"
    try:
        descriptor = os.open(file, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
        with os.fdopen(descriptor, "ab", buffering=0) as lines:
            _check_private(file, descriptor)
            if (written := lines.write(line.encode())) < len(line):  # Half a line would make the whole file unusable.
                lines.truncate(lines.tell() - written)
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
    except OSError as error:
        raise SettingsError(f"The token file {file} cannot be written: {error.strerror}.") from None
    return token


def new_secret() -> bytes:
    """A random peer secret."""
    return secrets.token_urlsafe(TOKEN_BYTES).encode()


def create_secret(file: Path) -> None:
    """Create a peer secret in `file` with mode 0600, unless the file exists. Raises `SettingsError`."""
    if file.exists():
        return
    new = file.with_name(f"{file.name}.new")
    try:
        new.touch(0o600)
        new.write_bytes(new_secret() + b"\n")
        new.replace(file)
    except OSError as error:
        with suppress(OSError):
            new.unlink()
        raise SettingsError(f"The peer secret {file} cannot be written: {error.strerror}.") from None


def read_secret(file: Path) -> bytes:
    """Read the peer secret. Raises `SettingsError` if the file is unreadable or the secret is too short."""
    try:
        secret = file.read_bytes().strip()
    except OSError as error:
        raise SettingsError(f"peer_secret_file={file} cannot be read: {error.strerror}.") from None
    if len(secret) < MIN_SECRET_BYTES:
        raise SettingsError(f"peer_secret_file={file} holds fewer than {MIN_SECRET_BYTES} bytes: use a longer secret.")
    return secret


def operator_token(secret: bytes) -> str:
    """The admin token that follows from a peer secret. It does not reveal the secret."""
    return hmac.digest(secret, b"retinue operator token 1", "sha256").hex()


def load(file: Path) -> tuple[TokenHash, ...]:
    """Read a token file, skipping empty lines and lines that start with `#`.

    Raises `SettingsError` if the file is unreadable, malformed, or accessible to other users.
    """
    try:
        with file.open(encoding="ascii") as opened:
            _check_private(file, opened.fileno())
            lines = opened.read().splitlines()
    except OSError as error:
        raise SettingsError(f"The token file {file} cannot be read: {error.strerror}.") from None
    except UnicodeDecodeError:
        raise SettingsError(f"{file} is not a token file: create one with `retinue token create`.") from None
    return tuple(_parsed(file, number, line) for number, line in enumerate(lines, 1) if line and line[0] != "#")


def role_of(tokens: tuple[TokenHash, ...], token: str) -> Role | None:
    """The role of a client's token; `None` if it is unknown. Runs in constant time."""
    digest = hashlib.sha256(token.encode("utf-8", "surrogateescape")).digest()
    role = None
    for known in tokens:
        if hmac.compare_digest(known.sha256, digest):
            role = known.role
    return role


def _parsed(file: Path, number: int, line: str) -> TokenHash:
    role, _, digest = line.partition(" ")
    try:
        sha256 = bytes.fromhex(digest)
    except ValueError:
        sha256 = b""
    if role not in ROLES or len(sha256) != hashlib.sha256().digest_size:
        raise SettingsError(f"Line {number} of {file} is not a role and a hash: create it with `retinue token create`.")
    return TokenHash(Role[role.upper()], sha256)


def _check_private(file: Path, descriptor: int) -> None:
    if not stat.S_IMODE(os.fstat(descriptor).st_mode) & 0o077:
        return
    cure = f"run `chmod 600 {file}`."
    if file_system_type(file) in _WINDOWS_DRIVES:
        cure += (
            " On a Windows drive in WSL, such as /mnt/c, that has no effect by default: move the file to your Linux"
            " home directory first."
        )
    raise SettingsError(f"The token file {file} is accessible to other users: {cure}")


class TokenFile:
    """The valid client tokens, reloaded when their file changes.

    An unusable file raises `SettingsError` at startup. On a later reload, the previous tokens stay valid.
    """

    def __init__(self, path: Path, recheck_interval_s: float = RECHECK_INTERVAL_S) -> None:
        self._path = path
        self._recheck_interval_s = recheck_interval_s
        self._checked_at_s = time.monotonic()
        self._stamp = _stamp(path)
        self._tokens = load(path)

    def role_of(self, token: bytes) -> Role | None:
        """The role of `token`, or `None` for a token that is not in the file."""
        self._reload_if_changed()
        return role_of(self._tokens, token.decode("utf-8", "surrogateescape"))

    def _reload_if_changed(self) -> None:
        now_s = time.monotonic()
        if now_s - self._checked_at_s < self._recheck_interval_s:
            return
        self._checked_at_s = now_s
        stamp = _stamp(self._path)
        if stamp == self._stamp:
            return
        self._stamp = stamp
        try:
            self._tokens = load(self._path)
            log.info("Reloaded the token file: %d tokens.", len(self._tokens))
        except SettingsError as error:
            log.warning("Cannot reload the token file; keeping the previous tokens: %s", error.detail)


class Authenticator:
    """The tokens that need no log: those of a token file, and the operator token of each trusted peer secret.

    Raises `SettingsError` for an unusable token file.
    """

    def __init__(self, file: Path | None, trusted: Callable[[], tuple[bytes, ...]] = tuple) -> None:
        self._file = None if file is None else TokenFile(file)
        self._trusted = trusted

    def role_of(self, token: bytes) -> Role | None:
        """The role of `token`; `None` if it is not valid."""
        role = None if self._file is None else self._file.role_of(token)
        if role is None and any(hmac.compare_digest(token, operator_token(each).encode()) for each in self._trusted()):
            return Role.ADMIN
        return role


def _stamp(path: Path) -> tuple[int, int, int]:
    """A fingerprint that changes with the file; zeros if it does not exist."""
    try:
        status = path.stat()
    except OSError:
        return 0, 0, 0
    return status.st_mtime_ns, status.st_size, status.st_ino
