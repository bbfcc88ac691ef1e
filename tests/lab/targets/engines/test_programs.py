"""Executables of other engines: lookup, download location and locking."""

import asyncio
import fcntl
import re
from pathlib import Path

import pytest

from retinue.lab.targets.engines import programs
from retinue.lab.targets.engines.programs import ProgramMissing, program


@pytest.fixture(autouse=True)
def nothing_installed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", "")


def test_waiting_for_another_download_can_be_interrupted(tmp_path: Path) -> None:
    (tmp_path / "programs").mkdir()
    with (tmp_path / "programs" / "valkey-server.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        with pytest.raises(TimeoutError):
            asyncio.run(asyncio.wait_for(program("valkey-server", tmp_path), 0.3))


def test_a_place_that_cannot_have_programs_is_named(tmp_path: Path) -> None:
    (tmp_path / "programs").write_text("a file")
    with pytest.raises(ProgramMissing, match=f"valkey-server is not installed, and cannot be put into {tmp_path}"):
        asyncio.run(program("valkey-server", tmp_path))


def test_the_newest_of_debians_versions_is_taken(tmp_path, monkeypatch):
    for version in ("9.6", "15", "10"):
        (tmp_path / version / "bin").mkdir(parents=True)
        (tmp_path / version / "bin" / "postgres").touch(0o755)
    monkeypatch.setattr(programs, "DEBIAN", f"{tmp_path.relative_to('/')}/*/bin")
    assert programs.installed("postgres") == tmp_path / "15" / "bin" / "postgres"


def test_every_fetched_program_is_pinned_to_a_release_series():
    assert [package for package in programs.PACKAGES.values() if not re.fullmatch(r"\S+ [\d.]+\*", package)] == []
