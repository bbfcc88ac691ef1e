"""Install Python from conda-forge, for run.sh on a machine that has only an older one. It runs on Python 3.11."""

import asyncio
import sys
from pathlib import Path

import rattler


async def fetch(version: str, folder: Path, cache: Path) -> None:
    """Install the newest release of a version, such as 3.14, into a folder."""
    wanted = [f"python {version}.* *_cp{version.replace('.', '')}"]  # not the free-threaded build
    system = rattler.VirtualPackage.detect()
    records = await rattler.solve(["conda-forge"], wanted, rattler.Gateway(cache), virtual_packages=system)
    await rattler.install(records, folder, cache, show_progress=False)


if __name__ == "__main__":
    asyncio.run(fetch(sys.argv[1], Path(sys.argv[2]), Path(sys.argv[3])))
