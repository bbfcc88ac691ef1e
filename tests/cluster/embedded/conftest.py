import pytest

from tests.cluster.embedded.programs import processes_of
from tests.waiting import wait_until


@pytest.fixture
def directory(tmp_path):
    yield tmp_path / "data"
    wait_until(lambda: not processes_of(tmp_path / "data"), "no process is left")
