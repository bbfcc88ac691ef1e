"""Programs that open a directory, and the processes of its store."""

import os
import shutil
import signal
import subprocess
import sys
import venv
from contextlib import contextmanager
from pathlib import Path

import psutil

import retinue
from retinue.plumbing import processes
from tests.waiting import wait_until

PACKAGE = Path(retinue.__file__).parent

HOLDER = """
import sys, retinue
store = retinue.LocalCluster(directory=sys.argv[1]).start()
print(store.redis_url, flush=True)
sys.stdin.read()
"""


def processes_of(directory):
    """The nodes, the supervisor and the proxy, which have the directory as an argument.

    An exiting process loses its arguments before its ports. A test that needs the ports waits with `processes.alive`.
    """
    found = psutil.process_iter(["cmdline"])
    return [each for each in found if {"-Pm", str(directory)} <= {*(each.info["cmdline"] or ())}]


@contextmanager
def program(directory, code=HOLDER, python=sys.executable, **options):
    """It ends when its input is closed."""
    options |= {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen([python, "-c", code, directory], **options) as started:
        yield started


def install(release, package=PACKAGE):
    """An environment with its own copy of a package. Returns its Python."""
    venv.create(release, symlinks=True)
    (packages,) = release.glob("lib/*/site-packages")
    shutil.copytree(package, packages / "retinue")
    (packages / "dependencies.pth").write_text(str(Path(psutil.__file__).parents[1]))
    return release / "bin/python"


def run_subcommand(directory, *arguments):
    environment = os.environ | {"DATA_DIR": str(directory)}
    subprocess.run([*processes.RETINUE, *arguments], env=environment, check=True, capture_output=True)


def crash(node):
    """Kill a node from outside, and wait until the supervisor has spawned its next process."""
    os.kill(pid := node.pid, signal.SIGKILL)
    wait_until(lambda: node.pid not in (None, pid), f"{node.name} runs again")
