"""Every verb, flag, setting, route, field, metric, Redis command and public Python name of a release is still there."""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.releases.recorded import HERE, RELEASES
from tests.releases.workload import consecutive_ports


@pytest.fixture(scope="module")
def offered(tmp_path_factory: pytest.TempPathFactory) -> set[str]:
    command = [sys.executable, "-P", HERE / "interface.py", str(consecutive_ports(2))]
    return set(subprocess.check_output(command, cwd=tmp_path_factory.mktemp("interface"), text=True).splitlines())


@pytest.mark.parametrize("release", RELEASES)
def test_nothing_that_a_release_offered_is_gone(offered: set[str], release: str) -> None:
    recorded = (HERE / release / "interface.txt").read_text().splitlines()
    assert len(recorded) > 1000
    assert [name for name in recorded if name not in offered] == []
