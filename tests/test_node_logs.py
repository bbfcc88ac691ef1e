"""A test fails if one of its nodes stops with a broken invariant."""

from tests.manual import ROOT
from tests.test_ci import run_pytest

DEFECT = """
from retinue.core.replica import Replica
real_handle = Replica.handle

def handle(self, event, now_ms):
    assert type(event).__name__ != "Proposed", "the planted defect"
    return real_handle(self, event, now_ms)

Replica.handle = handle
"""

TESTS = """
import subprocess
from contextlib import suppress

from retinue import Client, LocalCluster
from retinue.plumbing.ports import free_ports
from retinue.plumbing.processes import RETINUE
from retinue.errors import RetinueError
from tests.serving import Host, lone_leader
from tests.waiting import wait_until

def write(url):
    with Client(url, timeout_s=1, retry=False) as client, suppress(RetinueError):
        client.put("key", "value")

def test_in_the_process():
    write(f"http://127.0.0.1:{lone_leader(Host()).http.port}")

def test_with_deleted_logs():
    with LocalCluster(1) as cluster:
        write(cluster.url)

def test_started_by_a_subprocess(tmp_path):
    port, directory = free_ports(1)[0], f"--data-dir={tmp_path / 'data'}"
    subprocess.run([*RETINUE, "start", directory, f"--port={port}", "--follower-count=0"], check=True)
    write(f"http://127.0.0.1:{port}")
    subprocess.run([*RETINUE, "stop", directory], check=True)

def test_with_the_standard_error_of_the_test():
    port = free_ports(1)[0]
    with subprocess.Popen([*RETINUE, "serve", "--memory", f"--port={port}"]) as node:
        try:
            wait_until(lambda: write(f"http://127.0.0.1:{port}") or node.poll() is not None)
        finally:
            node.kill()

def test_before_a_reset(retinue_node):
    pass

def test_after_a_reset(retinue_node):
    write(retinue_node.url)

def test_without_a_write():
    with LocalCluster(1):
        pass
"""


def test_each_test_whose_node_has_stopped_fails_and_no_other(tmp_path_factory):
    folder = tmp_path_factory.mktemp("defect")  # The logs in `tmp_path` would fail this test too.
    (folder / "sitecustomize.py").write_text(DEFECT)
    options = ["-p", "retinue.pytest_plugin", f"--basetemp={folder / 'inner'}"]
    done = run_pytest(folder, TESTS, *options, PYTHONPATH=f"{ROOT}:{folder}")
    assert "7 passed, 5 errors" in done.stdout
    assert "ERROR test_some.py::test_before_a_reset" not in done.stdout
    assert "ERROR test_some.py::test_without_a_write" not in done.stdout
    assert done.stdout.count("in _handle_events") >= 5, "each error quotes the node's traceback"
