"""A start outlasts its timeout while real processes are still starting, as on a busy machine, but not if they hang."""

import os

import pytest

from retinue import LocalCluster
from retinue.cluster.embedded import control
from retinue.cluster.local import sidecars
from retinue.cluster.local.cluster import Cluster
from retinue.dashboard import process
from retinue.errors import ClusterError
from retinue.plumbing.ports import free_ports
from tests.dashboard.test_process import start_apart

TIMEOUT_S = 5

DELAY = f"""
import time
end_s = time.monotonic() + {TIMEOUT_S + 1}
while time.monotonic() < end_s:
    sum(range(2_000_000))
    time.sleep(0.1)
"""


@pytest.fixture
def slow_down(tmp_path, monkeypatch):
    """A function after whose call each new Python process works for longer than `TIMEOUT_S` before its imports."""
    (tmp_path / "sitecustomize.py").write_text(DELAY)
    return lambda: monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)


def test_a_local_cluster(tmp_path, slow_down):
    slow_down()
    cluster = Cluster(tmp_path / "data", free_ports(1))
    try:
        assert cluster.start(timeout_s=TIMEOUT_S) == ["leader"]
    finally:
        cluster.stop()


def test_a_dashboard(tmp_path, monkeypatch, slow_down):
    monkeypatch.setattr(sidecars, "START_TIMEOUT_S", TIMEOUT_S)
    with Cluster(tmp_path / "data", free_ports(1)) as cluster:
        slow_down()
        start_apart(cluster.data_dir)
        assert process.stop(cluster.data_dir)


def test_an_embedded_cluster(monkeypatch, slow_down):
    monkeypatch.setattr(control, "START_TIMEOUT_S", TIMEOUT_S)
    slow_down()
    with LocalCluster() as cluster:
        assert cluster.client().put("color", "blue").committed


def test_a_node_that_hangs_before_it_listens_fails_the_start(tmp_path, monkeypatch):
    monkeypatch.setattr(control, "START_TIMEOUT_S", TIMEOUT_S)
    os.mkfifo(tmp_path / "tokens")
    with pytest.raises(ClusterError, match=r"After \d+ s"):
        LocalCluster(token_file=tmp_path / "tokens").start()
