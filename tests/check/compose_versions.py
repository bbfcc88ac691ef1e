"""Versions of Compose from conda-forge, each behind a `docker` command that needs no engine."""

import asyncio
import shlex
import sys
from pathlib import Path
from unittest import mock

from retinue.lab.targets import programs

VERSIONS = ("2.26.1", "2.29.7", "2.33.0", "2.38.2", "2.40.1", "5.0.2", "5.5.1")
NAME = "docker-compose"


def fetched(version):
    """The program, which is downloaded on first use. Raises `ProgramMissing`."""
    with mock.patch.dict(programs.PACKAGES, {NAME: f"{NAME} =={version}"}):
        return asyncio.run(
            programs._fetched(NAME, Path(sys.prefix, "programs", f"compose-{version.replace('.', '-')}"))
        )


def write_docker(folder, version):
    """Put a `docker` into the folder whose only subcommand is this Compose."""
    (folder / "docker").write_text(f'#!/bin/sh\nshift\nexec {shlex.quote(str(fetched(version)))} "$@"\n')
    (folder / "docker").chmod(0o755)
