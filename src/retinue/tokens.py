"""Authentication: client tokens and the peer secret.

The token file has a line for each token, with its role and SHA-256; the tokens themselves are never stored. The peer
secret, with which nodes authenticate each other, has its own file.
"""

import enum
import errno
import hashlib
import hmac
import json
import logging
import os
import re
import secrets
import stat
from codecs import BOM_UTF8, BOM_UTF16_BE, BOM_UTF16_LE
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path

from retinue.errors import SettingsError
from retinue.plumbing import clock
from retinue.plumbing.files import read_at_most, replace_file, sync_directory, sync_stream
from retinue.plumbing.parsing import unquoted
from retinue.plumbing.platforms import IS_WINDOWS, file_system_type
from retinue.plumbing.redaction import tokens_from_files

log = logging.getLogger(__name__)

RECHECK_INTERVAL_S = 1.0

CLIENT_FILE_VARIABLE = "RETINUE_CLIENT_TOKEN_FILE"
"""The variable that names a file with a client's token. `RETINUE_TOKEN_FILE` is taken: it is a node's setting."""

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
TOKEN_LENGTH = 43
"""The length of a token, which is `TOKEN_BYTES` in Base64."""

MIN_SECRET_BYTES = 32

_LINE = re.compile(rf"({'|'.join(ROLES)})\s+([0-9A-Fa-f]{{64}})")

_HEX_TOKENS = re.compile(rb"(?=([0-9a-f]{64}))")
"""Matches, anywhere in a text, what may be an operator token or a token from `openssl rand -hex 32`."""

_CREATED_TOKENS = re.compile(rb"(?=([\w-]{%d}[AEIMQUYcgkosw048]))" % (TOKEN_LENGTH - 1))
"""Matches, anywhere in a text, what may be a token from `create`. Its last character carries only four bits."""

_OTHER_TOKENS = re.compile(rb"[\w-]{%d,64}" % TOKEN_LENGTH)
"""Matches a whole word that may be a token of another origin."""

_WINDOWS_DRIVES = ("9p", "drvfs", "virtiofs")
"""The file system types under which WSL mounts the drives of Windows."""


def from_environment() -> str:
    """The token in `RETINUE_TOKEN`, else in the file of `CLIENT_FILE_VARIABLE`, else empty. Raises `SettingsError`."""
    if token := unquoted(os.environ.get("RETINUE_TOKEN", "")):
        return checked(token)
    name = unquoted(os.environ.get(CLIENT_FILE_VARIABLE, ""))
    return read_token(Path(os.path.expanduser(name)), CLIENT_FILE_VARIABLE) if name else ""  # noqa: PTH111 - never raises


def read_token(file: Path, source: str) -> str:
    """Read a file that holds one token. Raises `SettingsError`."""
    try:
        with file.open("rb") as opened:
            content = read_at_most(opened)
    except FileNotFoundError:  # The file's name is not shown, because it may be a misplaced token.
        raise SettingsError(f"{source} names no file: give the path of a file that holds a token.") from None
    except OSError as error:
        raise SettingsError(f"{source}={file} cannot be read: {_why_unreadable(error)}.") from None
    token = content.decode(json.detect_encoding(content), "replace").strip()
    if not re.fullmatch(r"[!-~]+", token):
        raise SettingsError(f"{source}={file} does not hold one token: give a file with only that, and no hashes.")
    tokens_from_files.add(token)
    return token


def _why_unreadable(error: OSError) -> str:
    """The reason why a file cannot be read, with the user and group that need access if permission was denied.

    A mounted file keeps the owner that it has on the host, who is seldom the user of the container.
    """
    if isinstance(error, PermissionError) and not IS_WINDOWS:
        return f"{error.strerror}. Let user {os.geteuid()} or group {os.getegid()} read it"
    return str(error.strerror)


def checked(token: str) -> str:
    """Return the token unchanged. Raises `SettingsError` if it is not a valid header value."""
    if not token.isascii() or not token.isprintable():
        raise SettingsError("The token has characters that HTTP does not allow: correct RETINUE_TOKEN.")
    return token


@dataclass(frozen=True)
class TokenHash:
    """One line of a token file: a token's role and hash."""

    role: Role
    sha256: bytes
    line: int = field(default=0, compare=False)


def create(file: Path, role: str, name: str = "") -> str:
    """Create a token, append its hash to `file` (created with mode 0600), and return the token.

    A `name` becomes the comment of its line, and an earlier token with that comment is revoked.
    The file is not replaced, because a container that has it mounted would go on reading the old one.
    Raises `SettingsError` if the file cannot be written, is malformed, or other users can write to it.
    """
    token = secrets.token_urlsafe(TOKEN_BYTES)
    comment = f" # {name}" if name else ""
    line = f"{role} {hashlib.sha256(token.encode()).hexdigest()}{comment}\n"
    is_new = not os.path.lexists(file)
    try:
        with os.fdopen(os.open(file, os.O_RDWR | os.O_APPEND | os.O_CREAT, 0o600), "r+b", buffering=0) as lines:
            content = read_at_most(lines)
            if problem := _parsed(file, lines.fileno(), content)[1]:
                raise SettingsError(problem)
            edited = _edited(content, line, comment)
            _overwrite(file, content, edited)
            added = edited[len(content) :]
            if (written := lines.write(added)) < len(added):  # Half a line would make the whole file unusable.
                lines.truncate(lines.tell() - written)
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
            sync_stream(lines)
        if not content:
            sync_directory(file.resolve().parent)
    except OSError as error:
        raise SettingsError(f"The token file {file} cannot be written: {error.strerror}.") from None
    except UnicodeError as error:
        raise SettingsError(f"The token file {file} is not valid text: {error}. Save it as UTF-8.") from None
    finally:
        with suppress(OSError):
            if is_new and not file.stat().st_size:
                file.unlink()
    return token


def _edited(content: bytes, line: str, comment: str) -> bytes:
    """A token file with one more line, in its own encoding. Earlier tokens with that line's comment are revoked.

    A revoked token becomes a comment of the same size, so that no other line moves.
    """
    # The codec "utf-16" would change the order of all bytes in such a file.
    encoding = "utf-16-be" if content.startswith(BOM_UTF16_BE) else json.detect_encoding(content)
    text = content.decode(encoding, "surrogateescape")
    if comment:
        named = rf"{_LINE.pattern}(?={re.escape(comment)}(?![^\r\n]))"
        text = re.sub(named, lambda match: "# revoked".ljust(len(match[0])), text)
    if text and not text.endswith("\n"):
        text += "\n"
    return (text + line).encode(encoding, "surrogateescape")


def _overwrite(file: Path, content: bytes, edited: bytes) -> None:
    """Write the part of a file's `content` that differs in `edited`, and leave the rest untouched."""
    changed = [offset for offset, byte in enumerate(content) if byte != edited[offset]]
    if changed:
        with file.open("r+b", buffering=0) as opened:
            opened.seek(changed[0])
            opened.write(edited[changed[0] : changed[-1] + 1])


def new_secret() -> bytes:
    """A random peer secret."""
    return secrets.token_urlsafe(TOKEN_BYTES).encode()


def create_secret(file: Path) -> None:
    """Create a peer secret in `file` with mode 0600, unless the file exists. Raises `SettingsError`."""
    if file.exists():
        return
    try:
        replace_file(file, new_secret() + b"\n")
    except OSError as error:
        raise SettingsError(f"The peer secret {file} cannot be written: {error.strerror}.") from None


def read_secret(file: Path) -> bytes:
    """Read the peer secret. Raises `SettingsError` if the file is unreadable or the secret is too short."""
    try:
        with file.open("rb") as opened:
            secret = read_at_most(opened).strip()
    except OSError as error:
        raise SettingsError(f"peer_secret_file={file} cannot be read: {_why_unreadable(error)}.") from None
    if len(secret) < MIN_SECRET_BYTES:
        raise SettingsError(f"peer_secret_file={file} holds fewer than {MIN_SECRET_BYTES} bytes: use a longer secret.")
    if secret.startswith((BOM_UTF8, BOM_UTF16_BE, BOM_UTF16_LE)):
        _warn_once_of_byte_order_mark(file)
    return secret


@cache
def _warn_once_of_byte_order_mark(file: Path) -> None:
    """Warn that a secret file begins with a byte order mark.

    The mark stays part of the secret, because the operator token and the CA of existing clusters are derived from it.
    """
    log.warning(
        "peer_secret_file=%s begins with a byte order mark, which is part of the secret. The same text without the "
        "mark is another secret, so give all nodes exact copies of one file.",
        file,
    )


def operator_token(secret: bytes) -> str:
    """The admin token that follows from a peer secret. It does not reveal the secret."""
    return hmac.digest(secret, b"retinue operator token 1", "sha256").hex()


def load(file: Path) -> tuple[TokenHash, ...]:
    """Read a token file, skipping blank lines and what follows a `#`.

    Raises `SettingsError` if the file is unreadable, malformed, or writable by other users.
    """
    tokens, problem = _read(file)
    if problem:
        raise SettingsError(problem)
    return tokens


def _read(file: Path) -> tuple[tuple[TokenHash, ...], str]:
    try:
        with file.open("rb") as opened:
            return _parsed(file, opened.fileno(), read_at_most(opened))
    except OSError as error:
        raise SettingsError(f"The token file {file} cannot be read: {_why_unreadable(error)}.") from None


def role_of(tokens: tuple[TokenHash, ...], token: str) -> Role | None:
    """The role of a client's token; `None` if it is unknown. Runs in constant time."""
    digest = hashlib.sha256(token.encode("utf-8", "surrogateescape")).digest()
    role = None
    for known in tokens:
        if hmac.compare_digest(known.sha256, digest):
            role = known.role
    return role


def _parsed(file: Path, descriptor: int, content: bytes) -> tuple[tuple[TokenHash, ...], str]:
    """The tokens on the valid lines of an open file, and its first problem, if it has one."""
    tokens, problem = [], _writable_by_others(file, descriptor)
    lines = re.split(r"\r\n?|\n", content.decode(json.detect_encoding(content), "replace"))
    for number, line in enumerate(lines, 1):
        if match := _LINE.fullmatch(text := line.partition("#")[0].strip()):
            tokens.append(TokenHash(Role[match[1].upper()], bytes.fromhex(match[2]), number))
        elif text and not problem:
            problem = (
                f"Line {number} of {file} is not a role and a hash: delete it, or put a # before it. "
                "`retinue token create` adds tokens."
            )
    return tuple(tokens), problem


def _writable_by_others(file: Path, descriptor: int) -> str:
    """An error message if other users can write to the token file; otherwise empty.

    A user who can write to the file can grant any role. Reading it reveals only hashes.
    """
    if not os.fstat(descriptor).st_mode & (stat.S_IWGRP | stat.S_IWOTH):
        return ""
    cure = f"run `chmod 600 {file}`, or `chmod 644` if another user runs the node."
    if file_system_type(file) in _WINDOWS_DRIVES:
        cure += (
            " On a Windows drive in WSL, such as /mnt/c, that has no effect by default: move the file to your Linux"
            " home directory first."
        )
    return f"Other users can write to the token file {file}: {cure}"


class TokenFile:
    """The valid client tokens, reloaded when their file changes.

    An unusable file raises `SettingsError` at startup. Later, a file with a problem can only revoke tokens, and one
    that cannot be read changes nothing.
    """

    def __init__(self, path: Path, recheck_interval_s: float = RECHECK_INTERVAL_S) -> None:
        self._path = path
        self._recheck_interval_s = recheck_interval_s
        self._checked_at_s = clock.node_s()
        self._stamp = _stamp(path)
        self._tokens = self._accepted = load(path)

    def role_of(self, token: bytes) -> Role | None:
        """The role of `token`, or `None` for a token that is not in the file."""
        self._reload_if_changed()
        return role_of(self._tokens, token.decode("utf-8", "surrogateescape"))

    def line_of(self, token: bytes) -> int:
        """The number of the line of a valid token; 0 for any other."""
        digest = hashlib.sha256(token).digest()
        return max((known.line for known in self._tokens if known.sha256 == digest), default=0)

    def occur_in(self, text: bytes) -> bool:
        """Whether any token of this file occurs in `text`, which should be short."""
        self._reload_if_changed()
        candidates = _CREATED_TOKENS.findall(text) + _HEX_TOKENS.findall(text) + _OTHER_TOKENS.findall(text)
        digests = {hashlib.sha256(each).digest() for each in candidates}
        return any(known.sha256 in digests for known in self._tokens)

    def _reload_if_changed(self) -> None:
        now_s = clock.node_s()
        if now_s - self._checked_at_s < self._recheck_interval_s:
            return
        self._checked_at_s = now_s
        stamp = _stamp(self._path)
        if stamp == self._stamp:
            return
        self._stamp = stamp
        try:
            listed, problem = _read(self._path)
        except SettingsError as error:
            log.warning("Cannot reload the token file; keeping the previous tokens: %s", error.detail)
            return
        if problem:
            self._tokens = tuple(set(self._accepted).intersection(listed))
            log.warning("Tokens whose line is gone are revoked, but none is added until this is corrected. %s", problem)
        else:
            self._tokens = self._accepted = listed
            log.info("Reloaded the token file: %d tokens.", len(listed))


class Authenticator:
    """Checks the tokens that are not in the replicated log: a token file's, and each trusted secret's operator token.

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

    def name_of(self, token: bytes) -> str:
        """A name for a valid token, `file:<line>` or `secret:operator`; empty for an invalid token.

        These names cannot collide with those of the cluster's tokens, which have no colon.
        """
        if self._file is not None and (line := self._file.line_of(token)):
            return f"file:{line}"
        return "secret:operator" if self.role_of(token) else ""

    def occur_in(self, text: bytes) -> bool:
        """Whether a token of the token file, or an operator token, occurs in `text`, which should be short."""
        if len(text) < TOKEN_LENGTH:
            return False
        if self._file is not None and self._file.occur_in(text):
            return True
        operators = [operator_token(secret).encode() for secret in self._trusted()]
        return any(hmac.compare_digest(each, token) for each in _HEX_TOKENS.findall(text) for token in operators)


def _stamp(path: Path) -> tuple[int, ...]:
    """A fingerprint that changes with the file; empty if it does not exist."""
    try:
        status = path.stat()
    except OSError:
        return ()
    return status.st_mtime_ns, status.st_size, status.st_ino, status.st_mode
