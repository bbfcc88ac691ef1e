"""Given versions of other programs, from conda-forge."""

import asyncio
import sys
from pathlib import Path
from unittest import mock

from retinue.lab.targets.engines import programs


def fetched(name, package, version):
    """The program of this package, which is downloaded on first use. Raises `ProgramMissing`."""
    home = Path(sys.prefix, "programs", f"{package}-{version.replace('.', '-')}")
    with mock.patch.dict(programs.PACKAGES, {name: f"{package} =={version}"}):
        return asyncio.run(programs._fetched(name, home))
