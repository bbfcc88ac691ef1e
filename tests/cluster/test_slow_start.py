"""A start outlasts its timeout while real processes are still starting, as on a busy machine, but not if they hang."""

import os
import sys

import pytest

from retinue import LocalCluster, cli
from retinue.client.exchange import START_REMEDY
from retinue.cluster.embedded import control
from retinue.cluster.local import sidecars
from retinue.cluster.local.cluster import Cluster
from retinue.cluster.local.proxy import PROXY, start_proxy
from retinue.dashboard import process
from retinue.errors import ClusterError
from retinue.plumbing import starting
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
    monkeypatch.setattr(starting, "REMINDER_S", 1)
    return lambda: monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)


def test_a_local_cluster(tmp_path, slow_down, caplog):
    slow_down()
    cluster = Cluster(tmp_path / "data", free_ports(1))
    try:
        assert cluster.start(timeout_s=TIMEOUT_S) == ["leader"]
    finally:
        cluster.stop()
    assert "Waiting for leader, " in caplog.text
    assert f"leader accepts no connections at {cluster.url('leader')} yet." in caplog.text


@pytest.mark.parametrize("sidecar", [process.DASHBOARD, PROXY], ids=["dashboard", "proxy"])
def test_a_sidecar(tmp_path, monkeypatch, slow_down, caplog, sidecar):
    monkeypatch.setattr(sidecars, "START_TIMEOUT_S", TIMEOUT_S)
    with Cluster(tmp_path / "data", free_ports(1)) as cluster:
        slow_down()
        if sidecar is PROXY:
            start_proxy(cluster)
        else:
            start_apart(cluster.data_dir)
        assert sidecar.stop(cluster.data_dir)
    assert f"Waiting for the {sidecar.name}, " in caplog.text


@pytest.mark.parametrize(
    ("program", "timeout_s", "reason"),
    [("import signal; signal.pause()", 0, "it made no progress"), ("", 60, "it has exited .* and logged nothing")],
    ids=["hangs", "exits"],
)
def test_the_error_of_a_silent_sidecar_does_not_refer_to_its_log(tmp_path, monkeypatch, program, timeout_s, reason):
    monkeypatch.setattr(sidecars, "START_TIMEOUT_S", timeout_s)
    with pytest.raises(ClusterError, match=f"The proxy did not start: {reason}"):
        PROXY.start(tmp_path, [sys.executable, "-c", program])


def test_a_start_that_gives_up_advises_a_repeat(tmp_path, monkeypatch, slow_down, capsys):
    slow_down()
    monkeypatch.setattr(Cluster.start, "__defaults__", (None, 0))
    place = ["--data-dir", str(tmp_path / "data")]
    try:
        assert cli.main(["start", *place, "--port", str(free_ports(1)[0]), "--follower-count", "0"]) == 1
        message = capsys.readouterr().err
        assert "`retinue start` goes on waiting" in message
        assert START_REMEDY not in message
    finally:
        cli.main(["stop", *place])


def test_an_embedded_cluster(monkeypatch, slow_down, caplog):
    monkeypatch.setattr(control, "START_TIMEOUT_S", TIMEOUT_S)
    slow_down()
    with LocalCluster() as cluster:
        assert cluster.client().put("color", "blue").committed
    assert "Waiting for the cluster in " in caplog.text


def test_a_node_that_hangs_before_it_listens_fails_the_start(tmp_path, monkeypatch):
    monkeypatch.setattr(control, "START_TIMEOUT_S", TIMEOUT_S)
    os.mkfifo(tmp_path / "tokens")
    with pytest.raises(ClusterError, match=r"After \d+ s"):
        LocalCluster(token_file=tmp_path / "tokens").start()
