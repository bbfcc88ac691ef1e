"""A checkout of a student who has only Docker: an ordinary user, Git's setting for Windows, and no Python on PATH."""

import os
import shutil
import subprocess
import tempfile
from contextlib import contextmanager
from pathlib import Path

from retinue.plumbing.ports import free_ports
from tests.containers.compose import Project, docker
from tests.containers.engine import ROOT
from tests.test_docs_commands import Terminal

OTHER_USER = 54321


def copy_checkout(checkout):
    """Check out the files as they are now, committed or not."""
    index = checkout.with_name("index")
    options = {"cwd": ROOT, "env": os.environ | {"GIT_INDEX_FILE": str(index)}, "check": True}
    subprocess.run(["git", "add", "--all"], **options)
    subprocess.run(["git", "-c", "core.autocrlf=true", "checkout-index", "--all", f"--prefix={checkout}/"], **options)


@contextmanager
def student_checkout():
    """Yield the student's terminal, and the Compose project that its commands control."""
    with tempfile.TemporaryDirectory() as folder:
        home, name = Path(folder), f"retinue-student-{os.getpid()}"
        terminal = Terminal(home / "my retinue")
        copy_checkout(terminal.directory)
        (home / "bin").mkdir()
        for program in "bash", "curl", "docker", "rm":
            (home / "bin" / program).symlink_to(shutil.which(program))
        ports = range(terminal.port, terminal.port + 6)
        project = Project(name, name, ports, DASHBOARD_PORT=str(free_ports(1)[0]))
        project.file = terminal.directory / "docker-compose.yml"
        terminal.variables = project.environ | {"COMPOSE_PROJECT_NAME": name, "PATH": str(home / "bin")}
        subprocess.run(["chmod", "-R", "go=", terminal.directory], check=True)  # as under the strictest umask
        if os.geteuid() == 0:  # Become a member of the group that may use the engine.
            subprocess.run(["chown", "-Rh", f"{OTHER_USER}:{OTHER_USER}", home], check=True)
            group = Path("/var/run/docker.sock").stat().st_gid
            terminal.user = {"user": OTHER_USER, "group": OTHER_USER, "extra_groups": [group]}
            terminal.variables["HOME"] = folder
        terminal.timeout_s = 900  # for building images
        try:
            yield terminal, project
        finally:
            project.remove()
            docker("image", "rm", "--force", name, *(f"{name}-{tool}" for tool in ("test", "perf", "retinue")))
