"""`retinue secrets`: a directory of secrets for nodes without a home, and for their clients.

A container mounts single files, which keep their owner and mode. So any user may read the files, and it is their
directory that keeps the other users of the host out.
"""

import os
import re
import shlex
import stat
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

from retinue import tokens
from retinue.cluster.home.files import locked
from retinue.errors import SettingsError
from retinue.plumbing.files import PRIVATE_DIRECTORY, entries, hide_from_git, make_directory, replace_file
from retinue.plumbing.tls.certificates import Authority
from retinue.plumbing.tls.secret_files import CA_FILE, has_only_cluster_cas

SECRET_FILE, HASHES_FILE = "peer-secret", "tokens"
READABLE = 0o644

_CLIENT = re.compile(rf"([A-Za-z0-9][A-Za-z0-9._-]{{0,62}})=({'|'.join(tokens.ROLES)})")


def parse_roles(clients: Iterable[str]) -> dict[str, str]:
    """The role for each name, from words such as `worker=write`. Raises `SettingsError`."""
    roles: dict[str, str] = {}
    for client in clients:
        if not (match := _CLIENT.fullmatch(client)):
            raise SettingsError(
                f"{client[:80]!r} is not NAME=ROLE: give up to 63 letters, digits, dots and dashes, and one of "
                f"{', '.join(tokens.ROLES)}, as in worker=write."
            )
        if roles.setdefault(match[1], match[2]) != match[2]:
            raise SettingsError(f"{match[1]} is given two roles: leave one out.")
    return roles


def create(directory: Path, roles: Mapping[str, str]) -> list[str]:
    """Create the files that are missing, and return their names. No secret is replaced. Raises `RetinueError`."""
    try:
        with _as_owner(directory):
            make_directory(directory)
            with locked(os.open(directory, os.O_RDONLY), f"Another command is writing {directory}: wait for it."):
                _restrict(directory)
                hide_from_git(directory, [SECRET_FILE, HASHES_FILE, CA_FILE, "*.token"])
                return [*_create_for_nodes(directory), *_create_for_clients(directory, roles)]
    except OSError as error:
        raise SettingsError(
            f"The secrets cannot be written to {directory} ({error.strerror}): choose a directory of your own."
        ) from None


@contextmanager
def _as_owner(directory: Path) -> Iterator[None]:
    """For the block, let root act as the directory's owner, so that a container leaves the files to that user."""
    # Unlike Path.exists, this does not raise where root lacks the capability to enter another user's directory.
    place = next(filter(os.path.exists, (directory, *directory.absolute().parents))).stat()
    if os.geteuid() != 0 or place.st_uid == 0:
        yield
        return
    group = os.getegid()
    os.setegid(place.st_gid)
    try:
        os.seteuid(place.st_uid)
        yield
    finally:
        os.seteuid(0)
        os.setegid(group)


def _restrict(directory: Path) -> None:
    if not directory.stat().st_mode & (stat.S_IRWXG | stat.S_IRWXO):
        return
    if entries(directory):
        raise SettingsError(
            f"Other users can access {directory}: run `chmod 700 {shlex.quote(str(directory))}`, or give a new "
            "directory."
        )
    directory.chmod(PRIVATE_DIRECTORY)


def _create_for_nodes(directory: Path) -> Iterator[str]:
    for name, content in (SECRET_FILE, tokens.new_secret() + b"\n"), (HASHES_FILE, b""):
        if not os.path.lexists(directory / name):
            replace_file(directory / name, content, READABLE)
            yield name
    ca_file, pem = directory / CA_FILE, Authority(tokens.read_secret(directory / SECRET_FILE)).pem.encode()
    if not ca_file.exists() or pem not in ca_file.read_bytes():  # A new peer secret has a new CA.
        if ca_file.exists() and not has_only_cluster_cas(ca_file):
            raise SettingsError(f"{ca_file} is not the CA of a cluster: move it away, or give a new directory.")
        replace_file(ca_file, pem, READABLE)
        yield CA_FILE


def _create_for_clients(directory: Path, roles: Mapping[str, str]) -> Iterator[str]:
    """Create the missing token files of the clients, and yield their names.

    A token's file is written after its hash, so a file whose hash is missing has a revoked token.
    """
    hashes = directory / HASHES_FILE
    for name, role in roles.items():
        file = directory / f"{name}.token"
        if not os.path.lexists(file):
            replace_file(file, f"{tokens.create(hashes, role, name)}\n".encode(), READABLE)
            yield file.name
        elif tokens.role_of(tokens.load(hashes), tokens.read_token(file, name)) is not tokens.Role[role.upper()]:
            raise SettingsError(
                f"{hashes} does not give the token in {file.name} the role {role}: to replace that token, delete "
                f"{file.name} and run this again."
            )
