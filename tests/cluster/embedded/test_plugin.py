"""The pytest plugin, in a new project that has the package installed from its wheel."""

import os
import shutil
import signal
import subprocess
import sys
import zipfile
from contextlib import chdir
from pathlib import Path

import psutil
import pytest
from hatchling.builders.wheel import WheelBuilder

from retinue.plumbing import processes
from tests.cluster.embedded.test_page import program
from tests.waiting import wait_until

ROOT = Path(__file__).parents[3]


@pytest.fixture(scope="module")
def installed(tmp_path_factory):
    """The wheel's metadata. The code stays that of the checkout, which is compiled already; `whole` has both."""
    folder = tmp_path_factory.mktemp("installed")
    with chdir(ROOT):
        (wheel,) = WheelBuilder(str(ROOT)).build(directory=str(folder), versions=["standard"])
    with zipfile.ZipFile(wheel) as opened:
        assert "retinue/pytest_plugin.py" in opened.namelist()
        opened.extractall(folder, [name for name in opened.namelist() if name.endswith(("METADATA", "points.txt"))])
        opened.extractall(folder / "whole")
    return folder


@pytest.fixture
def run_pytest(installed, tmp_path):
    (tmp_path / "tmp").mkdir()
    environment = {name: text for name, text in os.environ.items() if not name.startswith("PYTEST_")}
    environment |= {
        "PYTHONPATH": str(installed),
        "TMPDIR": str(tmp_path / "tmp"),
        "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
    }

    def start(*arguments):
        # Of all installed plugins, only these entry points: the others would take a second.
        command = [sys.executable, "-m", "pytest", "-p", "retinue", "-p", "xdist", "--strict-markers", *arguments]
        options = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "start_new_session": True}
        return subprocess.Popen(command, cwd=tmp_path, env=environment, text=True, **options)

    yield start
    wait_until(lambda: not list((tmp_path / "tmp").glob("retinue-*")), "no directory is left")


SUITE = """
import sys
import pytest

pids = []

def test_nothing_heavy_is_imported():
    ours = {name for name in sys.modules if name.startswith("retinue")}
    assert ours == {"retinue", "retinue._version", "retinue.pytest_plugin"}

@pytest.mark.parametrize("attempt", range(3))
def test_each_gets_an_empty_node(retinue_node, attempt):
    pids.append(retinue_node.leader.pid)
    assert len(set(pids)) == 1
    retinue_node.client().put("a", attempt, if_absent=True)

def test_fails(retinue_node):
    retinue_node.proxy_url
    retinue_node.leader.kill()
    assert False

@pytest.mark.retinue(3)
def test_a_bad_marker(retinue_node):
    pass

@pytest.mark.retinue(value_limit_bytes=7)
class TestMarked:
    @pytest.mark.retinue(batch_limit=5)
    def test_settings(self, retinue_node):
        config = retinue_node.client().request("GET", "/config")
        assert (config["value_limit_bytes"], config["batch_limit"]) == (7, 5)

def test_after_the_kill(retinue_node):
    assert retinue_node.client().get("a") is None

@pytest.fixture(scope="session")
def application(retinue_session_node):
    return retinue_session_node.client()

@pytest.mark.parametrize("attempt", range(2))
def test_an_application_that_is_built_once(application, retinue_node, attempt):
    application.put("a", attempt, if_absent=True)
    assert retinue_node.client().get("a").value == attempt

def create_app(redis_url):
    import flask, redis
    app, connection = flask.Flask("visits"), redis.from_url(redis_url)
    app.get("/visits")(lambda: str(connection.incr("visits")))
    return app

"""


def test_the_fixture_the_marker_and_the_logs(run_pytest, tmp_path):
    (tmp_path / "test_suite.py").write_text(SUITE + program("docs/reference/python.md", "session-fixture"))
    output, _ = run_pytest().communicate()
    assert "1 failed, 9 passed, 1 error" in output
    assert "The marker retinue takes keywords" in output
    assert "Log of retinue_node: leader" in output
    assert "Log of retinue_node: proxy" in output
    assert output.count("it created the cluster") == 1, "only the log of the failed test"


BUILT_ONCE = """
import pytest, redis

def test_a_late_request_empties_nothing(retinue_node, request):
    retinue_node.client().put("a", 1)
    assert request.getfixturevalue("retinue_session_node").client().get("a").value == 1

@pytest.fixture(scope="session")
def urls(retinue_session_node):
    return retinue_session_node.redis_url, retinue_session_node.proxy_url

@pytest.mark.parametrize("fault", ["nodes[0].kill()", None, "stop()", None, "kill_proxy()", None])
def test_the_addresses_work_after_any_fault(urls, request, fault):
    if fault:
        eval(f"request.getfixturevalue('retinue_node').{fault}")
    else:
        assert [redis.from_url(url).incr("visits") for url in urls] == [1, 2]
"""


@pytest.mark.slow
def test_a_session_fixture_outlasts_the_faults_of_its_tests(run_pytest, tmp_path):
    (tmp_path / "test_suite.py").write_text(BUILT_ONCE)
    output, _ = run_pytest().communicate()
    assert " 7 passed in " in output, output


OWN_PLUGIN = """
import pytest

@pytest.fixture(scope="session")
def retinue_cluster():
    return "their own"
"""

OWN_FIXTURES = """
import psutil, pytest
from retinue import LocalCluster

@pytest.fixture
def retinue_node():
    return psutil.Process()

def test_fails(retinue_node):
    assert False

def test_passes(retinue_cluster, pytestconfig):
    assert pytestconfig.pluginmanager.has_plugin("retinue")
    assert retinue_cluster == "their own"
"""


def test_a_suite_that_never_asked_for_the_plugin_is_not_disturbed(installed, tmp_path):
    (tmp_path / "own_plugin.py").write_text(OWN_PLUGIN)
    (tmp_path / "test_suite.py").write_text(OWN_FIXTURES)
    (tmp_path / "pytest.ini").write_text("[pytest]\nfilterwarnings = error\naddopts = -p own_plugin -p no:schemathesis")
    command = [sys.executable, "-c", "import retinue.errors, pytest; pytest.main()"]
    environment = {"PYTHONPATH": str(installed / "whole")}
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True)
    assert "1 failed, 1 passed" in done.stdout, done.stdout + done.stderr


WAITING = """
import pathlib, time

def test_waits(retinue_node):
    retinue_node.leader.pause()
    pathlib.Path("ready").touch()
    time.sleep(100)
"""


@pytest.mark.slow(unless=["SIGINT-0"])
@pytest.mark.parametrize("workers", [0, 2])
@pytest.mark.parametrize("name", ["SIGINT", "SIGKILL"])
def test_nothing_is_left_when_pytest_is_ended(run_pytest, tmp_path, name, workers):
    (tmp_path / "test_waiting.py").write_text(WAITING)
    with run_pytest("-n", str(workers)) as running:
        wait_until((tmp_path / "ready").exists, "the test runs", 60)
        descendants = psutil.Process(running.pid).children(recursive=True)
        (os.killpg if name == "SIGINT" else os.kill)(running.pid, signal.Signals[name])
        assert len(descendants) >= 2
        wait_until(lambda: not any(map(processes.alive, descendants)), "no process is left", 60)
        running.communicate()


@pytest.mark.long
@pytest.mark.timeout(900)
def test_the_examples_pass_in_parallel_every_time(run_pytest, tmp_path):
    for example in (ROOT / "examples").glob("test_*.py"):
        shutil.copy(example, tmp_path)
    for _ in range(20):
        output, _ = run_pytest("-n", "4").communicate()
        assert " 4 passed in " in output, output
