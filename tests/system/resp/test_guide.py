"""docs/redis.md as a reader follows it: one cluster, from its start through Django and Celery to a failover."""

import os
import re
import shlex
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from retinue.plumbing.processes import RETINUE
from tests.manual import FENCE, marked_part, shows
from tests.serving import ports_in_a_row

PAGE = "docs/redis.md"
RUNSERVER_PORT = 8000


class Reader:
    """Appends each Python block to the file that its first line names, types the sh blocks, and checks the output."""

    def __init__(self, folder):
        self.folder = folder
        self.workers = []
        self.port = ports_in_a_row(3)
        """Stands for the port of the guide, which may be in use on this machine."""
        self._output = ""
        self._environment = {
            "HOME": str(folder),
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            "PYTHONPATH": str(Path(__file__).parents[3] / "src"),
            # Here retinue is not installed as a package, so pytest would not find its plugin.
            "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
            "PYTEST_PLUGINS": "retinue.pytest_plugin",
        }

    def follow(self, part):
        blocks = FENCE.findall(marked_part(PAGE, part))
        assert blocks
        output = ""
        for language, code in blocks:
            if language == "python":
                with (self.folder / code.split()[1]).open("a") as file:
                    file.write(code)
            elif language == "text":
                assert shows(output, code), output
            else:
                output = "".join(map(self.type, code.splitlines()))

    def type(self, command):
        """Run a command, and return what it prints."""
        if command.startswith(("pip install", "mkdir")):
            return ""  # The test has its packages and its folder.
        if exported := re.fullmatch(r"export (\w+)=\$\((.*)\)", command):
            self.type(exported[2])
            self._environment[exported[1]] = self._output.strip()
            return ""
        if "PID" in command:
            (pid,) = re.findall(r"(?m)^ *\S+ +leader +\S+ +(\d+) ", self._output)
            command = command.replace("PID", pid)
        command = re.sub(r"--port \d+", f"--port {self.port}", command)
        words = ["bash", "-c", re.sub(r"^retinue", shlex.join(RETINUE), command).removesuffix("&")]
        options = {"cwd": self.folder, "env": self._environment, "text": True}
        if command.endswith("&"):
            self.workers.append(subprocess.Popen(words, start_new_session=True, **options))
            return ""
        done = subprocess.run(words, capture_output=True, timeout=100, check=False, **options)
        assert done.returncode == 0, f"{command}\n{done.stdout}{done.stderr}"
        self._output = done.stdout
        return done.stdout


@pytest.fixture
def reader(tmp_path):
    reader = Reader(tmp_path)
    yield reader
    for worker in reader.workers:
        with suppress(ProcessLookupError):
            os.killpg(worker.pid, signal.SIGKILL)
        worker.wait()
    reader.type("retinue stop")


def test_the_cluster_leaves_the_port_of_runserver_free():
    (port,) = map(int, re.findall(r"(?m)^retinue start .*--port (\d+)", marked_part(PAGE, "start")))
    assert RUNSERVER_PORT not in range(port, port + 3)


@pytest.mark.slow
@pytest.mark.timeout(180)
def test_django_and_celery_from_the_start_to_a_failover(reader):
    for part in ("start", "django", "celery", "failover", "pytest"):
        reader.follow(part)
    assert f"127.0.0.1:{reader.port}" in reader.type("retinue nodes")
    assert "Traceback" not in (reader.folder / "worker.log").read_text()
    (reader.folder / "test_alone.py").write_text("def test_that_imports_nothing_of_the_project(): ...\n")
    reader.type("python -m pytest test_alone.py")
    session_outlasts_clear = (
        "from django.core.cache import cache; from django.test import Client; "
        "session = Client().session; cache.clear(); print(session.exists(session.session_key))"
    )
    assert shows(reader.type(f"python manage.py shell -c '{session_outlasts_clear}'"), "True")


@pytest.mark.slow
@pytest.mark.timeout(180)
def test_celery_takes_the_advised_timeout_in_each_url_but_that_of_its_broker(reader):
    paragraphs = (Path(__file__).parents[3] / PAGE).read_text().split("\n\n")
    (advice,) = [each for each in paragraphs if "?socket_timeout" in each]
    assert "Celery's broker" in advice
    query = re.search(r"`(\?socket_timeout=\d+)`", advice)[1]
    for part in ("start", "django", "celery"):
        reader.follow(part)
    job = "python -c 'from shop.celery import greet; print(greet.delay(1).get(timeout=30))'"
    assert shows(reader.type(f'CELERY_RESULT_BACKEND="$PROXY_URL/3{query}" {job}'), "Hello, 1")
    assert "TypeError" in reader.type(f'! CELERY_BROKER_URL="$PROXY_URL/3{query}" {job} 2>&1')


@pytest.mark.slow
@pytest.mark.timeout(180)
def test_rq_and_dramatiq(reader):
    for part in ("start", "rq", "dramatiq"):
        reader.follow(part)
