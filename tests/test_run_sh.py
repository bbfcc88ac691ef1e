"""run.sh as a user calls it: from any directory, configured only by the environment."""

import hashlib
import html
import json
import os
import platform
import re
import secrets
import shutil
import signal
import subprocess
import sys
import zipfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.request import urlopen

import psutil
import pytest
import redis

from retinue import Client
from retinue.cluster.local.proxy import PROXY, ProxyRecord
from retinue.dashboard.process import DashboardRecord, write
from retinue.plumbing.ports import free_ports
from tests.programs import fetched
from tests.serving import ports_in_a_row

ROOT = Path(__file__).parents[1]


class Shell:
    """Calls run.sh with an environment that holds no setting but those given."""

    def __init__(self, script: Path, directory: Path, **settings: object) -> None:
        self.script = script
        self.directory = directory
        self.environment = {"HOME": os.environ["HOME"], "PATH": os.environ["PATH"]}
        self.environment |= {name: str(value) for name, value in settings.items()}

    def __call__(self, *arguments: str, **settings: object) -> subprocess.CompletedProcess[str]:
        environment = self.environment | {name: str(value) for name, value in settings.items()}
        command = [str(self.script), *arguments]
        return subprocess.run(
            command, env=environment, cwd=self.directory, text=True, capture_output=True, timeout=110, check=False
        )

    def status(self) -> dict[str, Any]:
        document: dict[str, Any] = json.loads(self("status", "--json").stdout)
        assert list(document) == ["nodes", "dashboard", "proxy", "summary", "other_cluster"]
        return document

    def nodes(self) -> dict[str, dict[str, object]]:
        return {node["name"]: node for node in self.status()["nodes"]}


def plant_module(directory: Path) -> None:
    """Plant a module that would shadow the standard library if the current directory were on `sys.path`."""
    (directory / "logging.py").write_text("raise SystemExit('imported from the current directory')")


@pytest.fixture
def shell(tmp_path: Path) -> Iterator[Shell]:
    plant_module(tmp_path)
    made = Shell(ROOT / "run.sh", tmp_path, PORT=ports_in_a_row(6), DATA_DIR=tmp_path / "data")
    yield made
    assert made("stop").returncode == 0


def alive(pid: object) -> bool:
    """Whether a process is running; a zombie is not."""
    try:
        return psutil.Process(int(str(pid))).status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


def test_the_local_cluster_from_start_to_stop(shell: Shell) -> None:
    port = int(shell.environment["PORT"])
    # Private ports: during the restart, the dashboard or proxy of another test could take the default ones.
    data_dir = Path(shell.environment["DATA_DIR"])
    data_dir.mkdir(0o700)
    write(data_dir, DashboardRecord(free_ports(1)[0], secrets.token_urlsafe()))
    PROXY.write(data_dir, proxy := ProxyRecord(free_ports(1)[0]))
    started = shell("start", WRITE_QUORUM=2)
    assert started.returncode == 0, started.stderr
    assert f"curl -X PUT http://127.0.0.1:{port}/kv/color" in started.stdout
    dashboard = shell.status()["dashboard"]
    assert started.stdout.splitlines()[0] == f"Watch it in a browser: {dashboard['address']}"
    assert f"Proxy for Redis clients: {proxy.url()}\n" in started.stdout
    shown = shell("status").stdout
    assert dashboard["address"] in shown
    assert proxy.url() in shown
    assert f"redis-cli -u {proxy.url()} get color" in started.stdout
    summary = "\n".join(shell.status()["summary"]["lines"])
    assert "write quorum: 2 of 5 followers" in summary
    assert summary in started.stdout
    assert summary in shown
    nodes = shell.nodes()
    assert list(nodes) == ["leader", "follower1", "follower2", "follower3", "follower4", "follower5"]
    for number, (name, node) in enumerate(nodes.items()):
        assert list(node) == ["name", "role", "url", "pid", "data_dir", "healthy"]
        assert node["url"] == f"http://127.0.0.1:{port + number}"
        assert node["data_dir"] == f"{shell.environment['DATA_DIR']}/{name}"
        assert (node["healthy"], node["role"]) == (True, "leader" if name == "leader" else "follower")
    url = nodes["leader"]["url"]
    client = Client(str(url))
    client.put("color", "blue")

    # A stopped node stays down until it is started.
    os.kill(int(str(nodes["follower1"]["pid"])), signal.SIGKILL)
    assert "Stopped follower2." in shell("stop", "follower2").stdout
    down = shell.nodes()
    assert [name for name, node in down.items() if not node["healthy"]] == ["follower1", "follower2"]
    assert "Started follower1, follower2." in shell("start").stdout
    assert shell.status()["dashboard"] == dashboard

    # A restart keeps the data, and the settings that are not overridden.
    refused = shell("start", WRITE_QUORUM=3)
    assert (refused.returncode, refused.stderr.count("\n")) == (2, 1)
    restarted = shell("restart", MAX_DELAY=1.5)
    assert restarted.returncode == 0
    assert "simulated delay: 0 to 1.5 ms" in restarted.stdout
    config = client.request("GET", "/config")
    assert (config["write_quorum"], config["max_delay_ms"]) == (2, 1.5)
    assert client.request("GET", "/kv/color")["value"] == "blue"
    client.close()
    with urlopen(f"{url}/docs/swagger-ui-bundle.js", timeout=60) as response:
        assert b"SwaggerUIBundle" in response.read()
    assert "follower3: " in shell("logs").stdout

    status = shell.status()
    assert status["dashboard"]["address"] == dashboard["address"], "open pages keep working"
    assert status["dashboard"]["pid"] != dashboard["pid"]
    assert status["proxy"]["url"] == proxy.url()
    with redis.from_url(proxy.url()) as connection:
        assert connection.get("color") == b"blue"
    assert "Stopped leader" in shell("stop").stdout
    assert not any(alive(process["pid"]) for process in (status["dashboard"], status["proxy"], *status["nodes"]))
    assert "Nothing was running." in shell("stop").stdout


@pytest.mark.main
def test_perf_measures_a_cluster_of_its_own(tmp_path: Path) -> None:
    done = Shell(ROOT / "run.sh", tmp_path)("perf", "--quorums=1,5", "--writes=20", MAX_DELAY=100)
    assert done.returncode == 0, done.stderr
    (folder,) = (tmp_path / "results").iterdir()
    record = json.loads((folder / "results.json").read_text())
    assert (record["state"], record["settings"]["quorums"]) == ("complete", [1, 5])
    assert (folder / "latency.png").read_bytes().startswith(b"\x89PNG")
    assert done.stdout.endswith(f"{folder.name}/report.html\n")
    page = (folder / "report.html").read_text()
    repeat, rebuild = map(html.unescape, re.findall("<pre>(.*)</pre>", page))
    assert repeat.startswith(f"{ROOT / 'run.sh'} retinue lab quorum ")
    (folder / "report.html").unlink()
    subprocess.run(["bash", "-c", rebuild], cwd=tmp_path, check=True)
    assert (folder / "report.html").read_text() == page


@pytest.mark.slow
def test_the_other_subcommands(shell: Shell, tmp_path: Path) -> None:
    usage = shell("help").stdout
    assert "restart [NODE]" in usage
    assert shell().stdout == usage
    assert shell("fly").returncode == 2
    assert shell("retinue", "version").stdout.startswith("retinue ")
    refused = shell("start", WRITE_QUORUM=1, QUORUM_SIZE=2)
    assert (refused.returncode, refused.stdout, refused.stderr.count("\n")) == (2, "", 1)
    assert shell("analyze", "--help").stdout.startswith("usage: retinue lab quorum")
    done = shell("perf", "--simulated", "--quorums", "1,5", "--out", str(tmp_path / "perf"))
    assert done.returncode == 0, done.stderr
    (folder,) = (tmp_path / "perf").iterdir()
    assert folder.name.endswith("-quorum-classic")
    assert (folder / "report.html").is_file()


def test_sh_runs_the_script_and_other_subcommands_reach_retinue(tmp_path: Path) -> None:
    shell = Shell(Path("sh"), tmp_path)
    done = shell(str(ROOT / "run.sh"), "verify", "--help")
    assert (done.returncode, done.stdout.split()[:3]) == (0, ["usage:", "retinue", "verify"]), done.stderr


def test_a_data_directory_after_the_subcommand_replaces_the_default(tmp_path: Path) -> None:
    words = f"RETINUE_DATA_DIR={tmp_path / 'other'}", "FOLLOWER_COUNT=x"
    done = Shell(ROOT / "run.sh", tmp_path)("restart", *words)
    assert "FOLLOWER_COUNT=x is not allowed" in done.stderr


def tools_without_python(directory: Path) -> Path:
    """A directory with what run.sh calls, for a PATH without any Python."""
    for tool in ("bash", "cat", "cksum", "dirname", "readlink", "rm"):
        (directory / tool).symlink_to(shutil.which(tool) or "/nonexistent")
    return directory


def test_a_missing_or_old_python_is_reported_clearly(tmp_path: Path) -> None:
    checkout = small_checkout(tmp_path / "copy")
    (tmp_path / "bin").mkdir()
    tools = tools_without_python(tmp_path / "bin")
    shell = Shell(checkout / "run.sh", tmp_path)
    refused = shell("status", PATH=tools)
    assert (refused.returncode, refused.stdout) == (2, "")
    problem, with_uv, with_docker = refused.stderr.splitlines()
    assert problem == "run.sh: Python 3.14 or 3.15 is needed: install one, or set PYTHON to its path."
    assert "uv python install" in with_uv
    assert f"`{with_docker.rpartition(': ')[2]}`" in (ROOT / "README.md").read_text()
    without_venv = tools / "python3"
    without_venv.write_text("#!/bin/bash\n[[ $2 != *venv* ]]\n")
    without_venv.chmod(0o755)
    refused = shell("status", PATH=tools)
    assert refused.returncode == 2
    problem = "run.sh: python3 has no venv module: install it (on Debian: apt install python3-venv)."
    assert refused.stderr.splitlines() == [problem, with_uv, with_docker]
    assert not (checkout / ".venv").exists()


def test_a_python_without_wheels_is_the_last_resort(tmp_path: Path) -> None:
    checkout = small_checkout(tmp_path / "copy")
    (tmp_path / "bin").mkdir()
    tools = tools_without_python(tmp_path / "bin")
    plain = tmp_path / "plain"
    plain.mkdir()
    for name in ("mkdir", "mv", "cp", "rm"):
        (plain / name).symlink_to(shutil.which(name))
    for name, is_later in (("python3", 1), ("python3.14", 0)):
        (tools / name).write_text(f"""#!/bin/bash
            [[ $2 == *'(3, 16)'* ]] && exit {is_later}
            [[ $2 == venv ]] && mkdir "$3/bin" && cp "$0" "$3/bin/python"
            [[ $2 == pip ]] && echo no packages for {name} && exit 1
            exit 0""")
        (tools / name).chmod(0o755)
        refused = Shell(checkout / "run.sh", tmp_path)("status", PATH=f"{tools}:{plain}")
        assert f"no packages for {name}\n" in refused.stderr
        assert ("install Python 3.14 or 3.15" in refused.stderr) == is_later


def small_checkout(place: Path) -> Path:
    """A checkout that is set up in seconds: run.sh, one small locked package, and a program that prints hello."""
    (place / "src" / "retinue").mkdir(parents=True)
    (place / "src" / "retinue" / "__main__.py").write_text("import shtab\nprint('hello')\n")
    shutil.copy(ROOT / "run.sh", place)
    (entry,) = re.findall(r"^shtab==(?:.*\\\n)+.*\n", (ROOT / "requirements/runtime.txt").read_text(), re.MULTILINE)
    (place / "requirements").mkdir()
    (place / "requirements/runtime.txt").write_text(entry)
    shutil.copy(ROOT / "requirements/swagger-ui.txt", place / "requirements")
    return place


@pytest.mark.slow
def test_verify_installs_nothing_beyond_the_packages_of_a_node(tmp_path: Path) -> None:
    done = Shell(small_checkout(tmp_path / "copy") / "run.sh", tmp_path)("retinue", "verify")
    assert done.stdout == "hello\n", done.stderr


@pytest.mark.slow
def test_foreign_environments_and_variables_neither_break_setup_nor_are_modified(tmp_path: Path) -> None:
    checkout = small_checkout(tmp_path / "copy")
    another = tmp_path / "another project"
    for project in (checkout, another):
        (project / ".venv").mkdir(parents=True)
        (project / ".venv" / "mine").write_text("precious")
    (another / "retinue").symlink_to(checkout / "run.sh")
    (tmp_path / "elsewhere" / another.name).mkdir(parents=True)
    # What pip.conf, a shell profile, a container image or a linter may have set.
    hostile = {
        "CDPATH": str(tmp_path / "elsewhere"),
        "PIP_USER": "1",
        "PIP_TARGET": str(tmp_path / "target"),
        "PIP_REQUIRE_VIRTUALENV": "1",
        "PIP_CONSTRAINT": str(tmp_path / "nothing.txt"),
        "PYTHONHOME": str(tmp_path),
        "PYTHONOPTIMIZE": "2",
        "PYTHONWARNINGS": "error",
        "VIRTUAL_ENV": str(another / ".venv"),
    }
    plant_module(tmp_path)
    shell = Shell(Path(another.name) / "retinue", tmp_path, **hostile)
    done = shell("retinue")
    assert (done.returncode, done.stdout) == (0, "hello\n"), done.stderr
    assert shell("retinue").stderr == ""
    for project in (checkout, another):
        assert [file.name for file in (project / ".venv").iterdir()] == ["mine"]
    assert not (tmp_path / "target").exists()


def write_wheel(directory: Path, name: str, *metadata: str) -> str:
    """Make an empty package of version 1, and return its line of a locked list."""
    file = directory / f"{name}-1-py3-none-any.whl"
    with zipfile.ZipFile(file, "w") as wheel:
        info = f"{name}-1.dist-info"
        lines = ["Metadata-Version: 2.1", f"Name: {name}", "Version: 1", *metadata]
        wheel.writestr(f"{info}/METADATA", "\n".join(lines))
        wheel.writestr(f"{info}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
        wheel.writestr(f"{info}/RECORD", "")
    return f"{name}==1 --hash=sha256:{hashlib.sha256(file.read_bytes()).hexdigest()}\n"


@pytest.mark.slow
def test_a_lock_file_installs_even_if_its_packages_gained_dependencies(tmp_path: Path) -> None:
    """An extra of a locked package needs an unlisted one, so resolving the lock file again would fail."""
    checkout = small_checkout(tmp_path / "copy")
    (checkout / "src" / "retinue" / "__main__.py").write_text("print('hello')\n")
    library = write_wheel(tmp_path, "library", "Provides-Extra: more", "Requires-Dist: novelty; extra == 'more'")
    dependent = write_wheel(tmp_path, "dependent", "Requires-Dist: library[more]")
    (checkout / "requirements/swagger-ui.txt").write_text(write_wheel(tmp_path, "pages", "Requires-Dist: flask"))
    packages = {"PIP_NO_INDEX": "1", "PIP_FIND_LINKS": str(tmp_path)}
    (checkout / "requirements/runtime.txt").write_text(dependent + library)
    done = Shell(checkout / "run.sh", tmp_path, **packages)("retinue")
    assert (done.returncode, done.stdout) == (0, "hello\n"), done.stderr

    hungry = write_wheel(tmp_path, "hungry", "Requires-Dist: forgotten")
    (checkout / "requirements/runtime.txt").write_text(dependent + library + hungry)
    refused = Shell(checkout / "run.sh", tmp_path, **packages)("retinue")
    assert refused.returncode == 1
    assert "requirements/runtime.txt is not complete for this Python: hungry 1 requires forgotten" in refused.stderr


@pytest.mark.slow
def test_a_python_that_uv_has_installed_is_found(tmp_path: Path) -> None:
    """The real uv finds this Python where `uv python install` would put it."""
    checkout, tools = small_checkout(tmp_path / "copy"), tmp_path / "bin"
    tools.mkdir()
    tools_without_python(tools)
    for program in shutil.which("mkdir"), shutil.which("mv"), fetched("uv", "uv", "0.12.21"):
        (tools / Path(program).name).symlink_to(program)
    shell = Shell(checkout / "run.sh", tmp_path, PATH=tools, UV_PYTHON_INSTALL_DIR=tmp_path / "pythons")
    assert "uv python install" in shell("retinue").stderr
    installed = tmp_path / f"pythons/cpython-{platform.python_version()}-linux-{platform.machine()}-gnu/bin"
    installed.mkdir(parents=True)
    (installed / f"python3.{sys.version_info.minor}").symlink_to(Path(sys.executable).resolve())
    done = shell("retinue")
    assert done.stdout == "hello\n", done.stderr


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_the_integration_test_installs_only_pytest_and_prints_its_tests(tmp_path: Path) -> None:
    checkout = tmp_path / "a copy"
    (checkout / "tests").mkdir(parents=True)
    for name in "run.sh", "pyproject.toml", "tests/test_integration.py", "tests/conftest.py":
        shutil.copy(ROOT / name, checkout / name)
    for name in "src", "requirements":
        (checkout / name).symlink_to(ROOT / name)
    done = Shell(checkout / "run.sh", tmp_path)("test", "-x", "./tests/test_integration.py")
    assert len(re.findall(r"::test_\w+ PASSED", done.stdout)) == 8, done.stdout + done.stderr
    assert re.findall(r"from requirements/(\w+)", done.stderr) == ["runtime", "integration"]


@pytest.mark.slow
def test_the_integration_test_takes_options_of_the_plugins_of_pytest(tmp_path: Path) -> None:
    done = Shell(ROOT / "run.sh", tmp_path)("test", "tests/test_integration.py", "-n", "1")
    assert "8 passed" in done.stdout, done.stdout + done.stderr


@pytest.mark.slow
def test_a_path_adds_to_the_quick_tests(tmp_path: Path) -> None:
    done = Shell(ROOT / "run.sh", tmp_path)("test", "--quick", "--collect-only", "tests/plumbing/test_clock.py")
    files = {line.partition("::")[0] for line in done.stdout.splitlines()}
    assert {"tests/core/test_leader.py", "tests/server/http/test_keys.py", "tests/plumbing/test_clock.py"} <= files, (
        done.stderr
    )
    assert "tests/server/http/test_watch.py" not in files


def test_only_the_tests_that_are_named_run(tmp_path: Path) -> None:
    done = Shell(ROOT / "run.sh", tmp_path)("test", "tests/test_errors.py", "-q")
    assert done.returncode == 0, done.stdout
    assert " passed in " in done.stdout.splitlines()[-1]


def test_a_version_that_python_names_is_not_replaced_by_another(tmp_path: Path) -> None:
    checkout, tools = small_checkout(tmp_path / "a copy"), tmp_path / "bin"
    shutil.copy(ROOT / "requirements/python.txt", checkout / "requirements")
    tools.mkdir()
    tools_without_python(tools)
    (tools / "python3").symlink_to(Path(sys.executable).resolve())
    done = Shell(checkout / "run.sh", tmp_path, PATH=tools)("retinue", PIP_NO_INDEX=1, PYTHON="python3.15")
    assert (done.returncode, "Python 3.15 could not be fetched" in done.stderr) == (1, True)


@pytest.mark.timeout(300)
def test_a_machine_with_an_older_python_fetches_a_newer_one_once(tmp_path: Path) -> None:
    older = Path("/usr/bin/python3.11")
    if not older.exists():
        pytest.skip("needs the Python of Debian 12")
    checkout, tools = small_checkout(tmp_path / "a copy"), tmp_path / "bin"
    for name in "requirements/python.txt", "requirements/fetch_python.py":
        shutil.copy(ROOT / name, checkout / name)
    (checkout / "src/retinue/__main__.py").write_text("import shtab, sys\nprint('%d.%d' % sys.version_info[:2])\n")
    tools.mkdir()
    tools_without_python(tools)
    for program in shutil.which("mkdir"), shutil.which("mv"), older:
        (tools / Path(program).name).symlink_to(program)
    shell = Shell(checkout / "run.sh", tmp_path, PATH=tools)

    offline = shell("retinue", PIP_NO_INDEX=1, PYTHON="python3.14")
    assert offline.returncode == 1
    assert "Python 3.14 could not be fetched" in offline.stderr
    done = shell("retinue")
    assert done.stdout == "3.15\n", done.stderr
    show_cas = "import os, ssl; print(os.path.realpath(ssl.get_default_verify_paths().cafile))"
    cas = {subprocess.check_output([each, "-c", show_cas], env={}) for each in (older, checkout / ".venv/bin/python")}
    assert len(cas) == 1

    shutil.rmtree(checkout / ".venv")
    again = shell("retinue")
    assert again.stdout == done.stdout
    assert "Fetching" not in again.stderr

    for folder in ".venv", ".venv-python":
        shutil.rmtree(checkout / folder)
    assert shell("retinue", PYTHON=os.path.realpath(sys.executable)).returncode == 0
    (checkout / ".venv/runtime.txt.stamp").unlink()
    with_environment = shell("retinue")
    assert with_environment.returncode == 0
    assert "Setting up" in with_environment.stderr
    assert not (checkout / ".venv-python").exists()


def test_the_linter_leaves_out_a_fetched_python_without_git(tmp_path: Path) -> None:
    shutil.copy(ROOT / "pyproject.toml", tmp_path)
    for folder in "src", ".venv-python":
        (tmp_path / folder).mkdir()
        (tmp_path / folder / "module.py").touch()
    listed = subprocess.check_output([sys.executable, "-m", "ruff", "check", "--show-files"], cwd=tmp_path, text=True)
    assert "src/module.py" in listed
    assert ".venv-python" not in listed


@pytest.mark.slow
def test_a_fresh_copy_sets_itself_up_once_and_again_after_a_move(tmp_path: Path) -> None:
    checkout = small_checkout(tmp_path / "a copy")
    environment = {"HOME": os.environ["HOME"], "PATH": os.environ["PATH"]}
    command = [str(checkout / "run.sh"), "retinue"]
    calls = [
        subprocess.Popen(command, env=environment, cwd="/", text=True, stdout=subprocess.PIPE, stderr=subprocess.PIPE)
        for _ in range(2)
    ]
    outputs = [call.communicate(timeout=110) for call in calls]
    assert [(call.returncode, stdout) for call, (stdout, _) in zip(calls, outputs, strict=True)] == [(0, "hello\n")] * 2
    installed = re.findall(r"Setting up \S+ from requirements/(\S+)", "".join(stderr for _, stderr in outputs))
    assert sorted(installed) == ["runtime.txt", "swagger-ui.txt"]
    moved = tmp_path / "moved"
    checkout.rename(moved)
    again = Shell(moved / "run.sh", tmp_path)("retinue")
    assert again.stdout == "hello\n"
    assert "Setting up" in again.stderr
