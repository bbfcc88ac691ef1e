"""Versions of Compose from conda-forge, each behind a `docker` command that needs no engine."""

import shlex

from tests.programs import fetched

VERSIONS = ("2.26.1", "2.29.7", "2.33.0", "2.38.2", "2.40.1", "5.0.2", "5.5.1")
NAME = "docker-compose"


def write_docker(folder, version):
    """Put a `docker` into the folder whose only subcommand is this Compose."""
    (folder / "docker").write_text(f'#!/bin/sh\nshift\nexec {shlex.quote(str(fetched(NAME, NAME, version)))} "$@"\n')
    (folder / "docker").chmod(0o755)
