"""Executables of other engines: those installed on this machine, or else downloaded from conda-forge.

Downloads go into the Python environment, so they are removed with it and the system is left untouched.
"""

import os
import re
import shutil
import sys
from pathlib import Path
from typing import Final

from retinue.errors import EXIT_USAGE, RetinueError
from retinue.plumbing.file_locks import flock
from retinue.plumbing.files import make_directory, replace_file, sync_tree
from retinue.plumbing.polling import Polls

PACKAGES: Final = {
    "valkey-server": "valkey-server 9.1.*",
    "redis-server": "redis-server 8.8.*",
    "postgres": "postgresql 18.*",
    "etcd": "etcd 3.4.*",
}
"""The conda-forge package of each program, in the release series that the tests run against."""

DEBIAN: Final = "usr/lib/postgresql/*/bin"
"""The glob pattern, below `/`, of the folders in which Debian keeps PostgreSQL's programs that are not on `PATH`."""

POLL_S = 0.1


class ProgramMissing(RetinueError):
    """A program of another engine that is not installed and cannot be fetched."""

    title = "Program missing"
    exit_code = EXIT_USAGE


async def program(name: str, download_dir: Path | None = None) -> Path:
    """The path of a program in `PACKAGES`. Raises `ProgramMissing`.

    `download_dir`: where to download it, instead of the Python environment.
    """
    found = installed(name)
    if found is not None:
        return found
    mask = os.umask(0o022)  # PostgreSQL may run as another user.
    try:
        return await _fetched(name, (download_dir or Path(sys.prefix)) / "programs" / name)
    finally:
        os.umask(mask)


def installed(name: str) -> Path | None:
    """The newest installed version of a program; `None` if there is none."""
    if found := shutil.which(name):
        return Path(found)
    versions = [path for path in Path("/").glob(f"{DEBIAN}/{name}") if os.access(path, os.X_OK)]
    return max(versions, key=_version, default=None)


def _version(path: Path) -> list[int]:
    """The version in a path such as .../9.6/bin/postgres."""
    return [int(number) for number in re.findall(r"\d+", path.parts[-3])]


async def _fetched(name: str, home: Path) -> Path:
    """The program's path in the folder `home`; download it first if it is missing."""
    try:
        make_directory(home.parent, mode=None)
        lock = os.open(home.with_suffix(".lock"), os.O_RDWR | os.O_CREAT)
    except OSError as error:
        raise ProgramMissing(
            f"{name} is not installed, and cannot be put into {home.parent} ({error.strerror}): install it."
        ) from None
    try:
        await Polls(POLL_S).until(lambda: flock(lock))  # Blocking in a thread would delay Ctrl-C.
        complete = home / "complete"
        if not complete.exists():
            shutil.rmtree(home, ignore_errors=True)
            await _fetch(name, home)
            sync_tree(home)
            replace_file(complete, b"", mode=None)
    finally:
        os.close(lock)
    return home / "bin" / name


async def _fetch(name: str, home: Path) -> None:
    import rattler  # of the extra `engines`

    print(f"Fetching {name} from conda-forge into {home} ...", file=sys.stderr)
    cache = home.with_suffix(".cache")
    try:
        records = await rattler.solve(
            ["conda-forge"], [PACKAGES[name]], rattler.Gateway(cache), virtual_packages=rattler.VirtualPackage.detect()
        )
        await rattler.install(records, home, cache, show_progress=False)
    except Exception as error:  # rattler's errors have nothing else in common
        reason = str(error).splitlines()[0] if str(error) else type(error).__name__
        raise ProgramMissing(
            f"{name} is not installed and cannot be fetched from conda-forge ({reason}): install it, so that it is "
            "on your PATH, or try again."
        ) from error
    finally:
        shutil.rmtree(cache, ignore_errors=True)
