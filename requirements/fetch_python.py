"""Install Python from conda-forge, for run.sh on a machine that has only an older one. It runs on Python 3.11."""

import asyncio
import ssl
import sys
from pathlib import Path

import rattler


async def fetch(version: str, folder: Path, cache: Path) -> None:
    """Install the newest release of a version, such as 3.14, into a folder."""
    wanted = [f"python {version}.* *_cp{version.replace('.', '')}"]  # not the free-threaded build
    system = rattler.VirtualPackage.detect()
    records = await rattler.solve(["conda-forge"], wanted, rattler.Gateway(cache), virtual_packages=system)
    await rattler.install(records, folder, cache, show_progress=False)


def share_cas(folder: Path) -> None:
    """Let the new Python trust the same CAs as this one, such as that of a company, instead of its own list."""
    if trusted := ssl.get_default_verify_paths().cafile:
        own = folder / "ssl/cert.pem"
        own.unlink()
        own.symlink_to(trusted)


if __name__ == "__main__":
    version, folder, cache = sys.argv[1:]
    asyncio.run(fetch(version, Path(folder), Path(cache)))
    share_cas(Path(folder))
