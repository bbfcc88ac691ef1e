"""The clients and the command without what Windows lacks, and the token file in WSL."""

import json
import re
import signal
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace
from xml.etree import ElementTree

import psutil
import pytest

from retinue import Client, tokens
from retinue.errors import SettingsError
from retinue.lab.experiments import EXPERIMENTS
from tests.lab.grader import variants
from tests.lab.grader.processes import running
from tests.lab.serving import serving, store_routes
from tests.platforms.systems import System
from tests.serving import Nodes, StartLeader
from tests.waiting import wait_until

CLIENTS = """
import asyncio, os
from retinue import AsyncClient, Client

with Client(os.environ["RETINUE_URL"]) as client:
    first = client.put("color", "blue").version
    assert client.get("color").value == "blue"
    assert next(iter(client.watch("color", since=first - 1))).value == "blue"

async def main():
    async with AsyncClient(os.environ["RETINUE_URL"]) as client:
        await client.put("color", "green")
        assert (await client.get("color")).value == "green"
        async for change in client.watch("color", since=first):
            assert change.value == "green"
            break
        await client.delete("color")

asyncio.run(main())
"""

# One process for all of them, because each start of Python takes a while.
COMMANDS = """
import contextlib, io, json, sys
from retinue.cli import main

for line in sys.argv[1:]:
    with contextlib.redirect_stdout(io.StringIO()) as out, contextlib.redirect_stderr(io.StringIO()) as err:
        try:
            code = main(line.split())
        except SystemExit as exit:
            code = exit.code
    print(json.dumps([code, out.getvalue(), err.getvalue()]))
"""

IMPORTS = """
import retinue.lab.grader.batch, retinue.lab.advice.probes.http, retinue.lab.advice.probes.redis
from retinue.lab.reports.folder import describe_host, describe_versions

print(describe_host()["kernel"], *describe_versions())
"""

LOOPS = """
import asyncio, socket, time
from retinue.lab.tasks import run_client, run_here

async def measure():
    loop = asyncio.get_running_loop()
    for _ in range(10):
        begun_s = time.perf_counter()
        sleep = asyncio.create_task(asyncio.sleep(0.005))
        while not sleep.done():  # Only a busy loop runs its timers early.
            await asyncio.sleep(0)
        assert time.perf_counter() - begun_s >= 0.0049
    print(*(found[4][0] for found in await loop.getaddrinfo("localhost", 80, type=socket.SOCK_STREAM)))

async def restart():
    assert await (await asyncio.create_subprocess_shell("exit 3")).wait() == 3

async def wait_like_psycopg():
    with socket.socket() as sock:
        asyncio.get_running_loop().add_reader(sock, print)
        assert asyncio.get_running_loop().remove_reader(sock)

run_here(measure())
run_here(restart())
run_client(measure())
run_client(wait_like_psycopg())
"""

FAILING_CALLBACKS = """
import asyncio
from retinue.lab.tasks import run_here

def fail(error):
    raise error

async def main():
    for error in (ConnectionResetError, ZeroDivisionError):
        asyncio.get_running_loop().call_soon(fail, error)
    await asyncio.sleep(0)

run_here(main())
"""

SHORT_RUNS = {
    "quorum": "--writes 10",
    "consistency": "--rounds 1",
    "staleness": "--writes 10 --at-ms 0,20 --session-reads 10",
    "throughput": "--quorums 1 --clients 2 --duration-s 0.2 --fractions 0.5",
    "faults": "--duration-s 1",
    "ordering": "--quorum 1 --rates 200 --duration-s 1",
}


def commands(windows: System, *lines: str) -> list[tuple[int, str, str]]:
    """The exit code, standard output and standard error of each command line."""
    return [json.loads(line) for line in windows.python("-c", COMMANDS, *lines).stdout.splitlines()]


@pytest.fixture
def windows(tmp_path: Path, start_leader: StartLeader) -> System:
    return System("windows", tmp_path, RETINUE_URL=start_leader().http.url)


@pytest.fixture
def url(nodes: Nodes) -> str:
    """The leader of three nodes, by the name that people type."""
    nodes.start(1, 2, 0)
    nodes.put("blue")
    return f"http://localhost:{nodes.ports[0]}"


def test_both_clients(windows: System) -> None:
    assert windows.python("-c", CLIENTS).stderr == ""


def test_records_are_loaded_and_exported(windows: System, tmp_path: Path) -> None:
    (tmp_path / "shop.jsonl").write_bytes(b'{"key":"color","value":"blue"}\r\n')
    windows.python("-m", "retinue", "load", "shop.jsonl")
    assert windows.python("-m", "retinue", "export").stdout == '{"key":"color","value":"blue"}\n'


def test_a_backup_replaces_its_file(windows: System, tmp_path: Path) -> None:
    (tmp_path / ".retinue-backup.killed.partial").touch()
    (tmp_path / "shop.jsonl").touch()
    windows.python("-m", "retinue", "backup", "shop.jsonl")
    assert (tmp_path / "shop.jsonl").stat().st_size
    assert [file.name for file in tmp_path.glob("*.*l")] == ["shop.jsonl"]


def test_the_subcommands_of_a_client(windows: System) -> None:
    # "lab" is a key here, not the subcommand.
    lines = ("put lab blue", "scan", "get lab --json", "delete lab", "status", "config", "settings", "version", "")
    results = commands(windows, *lines, "--completion bash")
    assert [(code, errors) for code, _, errors in results] == [(0, "")] * len(results)
    assert results[1][1] == "lab\tblue\n"
    assert "leader has led for" in results[4][1]


def test_values_and_json_survive_the_encoding_of_a_pipe(windows: System) -> None:
    text = "café ✓ 😀"
    with Client(windows.environment["RETINUE_URL"]) as client:
        client.put("text", text)
    assert windows.retinue("get", "text").stdout == text
    command = [sys.executable, "-m", "retinue", "watch", "--all", "--json"]
    with subprocess.Popen(command, env=windows.environment, stdout=subprocess.PIPE) as watch:
        try:
            assert json.loads(watch.stdout.readline())["value"] == text
        finally:
            watch.terminate()


def test_no_local_cluster_is_looked_for(tmp_path: Path) -> None:
    (tmp_path / ".retinue").mkdir()
    program = "from retinue.cluster.local.lookup import addresses; print(*addresses(None, {}))"
    assert System("windows", tmp_path).python("-c", program).stdout == "http://127.0.0.1:8000\n"


@pytest.mark.slow(unless=["nodes"])
@pytest.mark.parametrize(
    "remedies",
    [
        {
            **dict.fromkeys(("serve", "start", "restart", "stop", "nodes", "logs", "up", "dashboard"), "or Docker"),
            "token create --role read --file tokens": "or Docker",
            "simulate --seeds 1": "docker compose exec leader retinue simulate",
            "check .": "retinue check --url",
            "lab loss --on valkey": "WSL",
            "bench --quick --json": "--url",
        },
        dict.fromkeys(("lab quorum --simulated", "lab quorum --on etcd", "lab faults", "lab quorum --json"), "--url"),
    ],
    ids=["nodes", "experiments"],
)
def test_what_needs_posix_names_another_way(tmp_path: Path, tmp_path_factory, remedies: dict[str, str]) -> None:
    results = commands(System("windows", tmp_path, MPLCONFIGDIR=tmp_path_factory.mktemp("fonts")), *remedies)
    for (line, remedy), (code, _, errors) in zip(remedies.items(), results, strict=True):
        assert code == 2, errors
        assert errors.startswith(f"retinue: `retinue {line.split()[0]}")
        assert "does not run on Windows: use WSL" in errors
        assert remedy in errors
    assert "use WSL" in json.loads(results[-1][1])["detail"]
    assert list(tmp_path.iterdir()) == []


def test_the_laboratory_has_its_help(tmp_path: Path) -> None:
    words = {"verify": "--history", "check": "--junit", "lab": "advice", "bench": "--clients", "simulate": "--seeds"}
    results = commands(System("windows", tmp_path), *(f"{name} --help" for name in words))
    for word, (code, shown, errors) in zip(words.values(), results, strict=True):
        assert code == 0, errors
        assert word in shown


def test_the_clients_of_the_laboratory_need_nothing_of_posix(tmp_path: Path) -> None:
    system, *packages = System("windows", tmp_path).python("-c", IMPORTS).stdout.split()
    assert system == "Windows"
    assert "numpy" in packages
    assert "uvloop" not in packages


def test_no_timer_is_early_and_localhost_is_first_tried_over_ipv4(tmp_path: Path) -> None:
    assert System("windows", tmp_path).python("-c", LOOPS).stdout == "127.0.0.1 ::1\n" * 2


def test_the_loop_logs_a_bug_but_not_a_reset_connection(tmp_path: Path) -> None:
    logged = System("windows", tmp_path).python("-c", FAILING_CALLBACKS).stderr
    assert "ZeroDivisionError" in logged
    assert "ConnectionResetError" not in logged


def test_verify_compares_the_nodes(tmp_path: Path, url: str) -> None:
    assert System("windows", tmp_path).retinue("verify", "--url", url).stdout == "All 3 nodes agree on 1 key.\n"


def test_the_json_of_the_lab_survives_the_encoding_of_a_pipe(tmp_path: Path) -> None:
    (run := tmp_path / "results" / "café 😀").mkdir(parents=True)
    (run / "results.json").touch()
    listed = json.loads(System("windows", tmp_path).retinue("lab", "list", "--json").stdout)
    assert [row["folder"] for row in listed["runs"]] == [run.name]


@pytest.mark.slow
@pytest.mark.parametrize("experiment", EXPERIMENTS)
def test_an_experiment_is_measured_and_drawn_again(tmp_path: Path, url: str, experiment: str) -> None:
    windows = System("windows", tmp_path)
    options = [*SHORT_RUNS[experiment].split(), "--max-delay-ms=20", f"--url={url}", "--out=café😀", "--json"]
    folder = tmp_path / json.loads(windows.retinue("lab", experiment, *options).stdout)["folder"]
    files = sorted(folder.iterdir())
    assert not [path for path in (folder, *files) if re.search(r'[<>:"\\|?*]', path.name)]
    for file in (folder / "report.html", next(folder.glob("*.png"))):
        file.unlink()
    results = commands(windows, f"lab report {folder}", f"lab compare {folder} {folder}")
    assert [code for code, _, _ in results] == [0, 0], results
    assert sorted(folder.iterdir()) == files


@pytest.mark.slow
def test_measuring_with_tls_and_a_token(tmp_path: Path, nodes: Nodes) -> None:
    nodes.secret = b"0123456789abcdefghijklmnopqrstuvwxyz"
    nodes.settings |= {"tls": True, "require_token": True}
    nodes.start(1, 2, 0)
    nodes.put("blue")
    access = nodes.access(0)
    windows = System("windows", tmp_path, RETINUE_TOKEN=access["token"], RETINUE_CA=access["ca"])
    lines = ("verify", "lab advice --probes 2", "lab quorum --writes 4", "bench --quick --clients 1 --duration 0.2")
    lines += (f"check --followers {nodes.url(1)},{nodes.url(2)}",)
    results = commands(windows, *(f"{line} --url https://localhost:{nodes.ports[0]}" for line in lines))
    assert [code for code, _, _ in results] == [0] * len(lines), results
    assert "RETINUE_CA" in System("windows", tmp_path).retinue("verify", "--url", nodes.url(0), code=4).stderr


@pytest.mark.slow
def test_ctrl_c_restores_the_settings(tmp_path: Path, nodes: Nodes, url: str) -> None:
    def settings() -> tuple[int, float]:
        config = nodes.send("GET", "/config").json_object
        return config["write_quorum"], config["max_delay_ms"]

    options = ["--quorums=2", "--max-delay-ms=200", "--writes=10000", f"--url={url}"]
    command = [sys.executable, "-m", "retinue", "lab", "quorum", *options]
    with subprocess.Popen(command, env=System("windows", tmp_path).environment, cwd=tmp_path) as lab:
        try:
            wait_until(lambda: settings() == (2, 200), timeout_s=60)
        finally:
            lab.send_signal(signal.SIGINT)
    assert (lab.returncode, settings()) == (130, (1, 0))


@pytest.mark.slow
def test_the_command_of_restart_runs_for_each_quorum(tmp_path: Path) -> None:
    with serving(store_routes("POST /write", "GET /read", "GET /dump")) as url:
        options = ["--dialect=write", "--quorums=1,2", "--writes=4", "--restart=echo {quorum} >>quorums"]
        System("windows", tmp_path).retinue("lab", "quorum", f"--url={url}", "--json", *options)
    assert (tmp_path / "quorums").read_text().split() == ["1", "2"]


@pytest.mark.slow
def test_check_finds_a_defect_and_prints_what_a_file_would_hold(tmp_path: Path) -> None:
    variant = variants.draw(7, "follower takes writes")
    with running(variant, 3, 100) as where:
        options = [f"--dialect={variant.dialect}", "--csv=-", "--junit=café.xml"]
        table = System("windows", tmp_path).retinue("check", *where, *options, code=7).stdout
    _, row = table.splitlines()  # A translated line end would add empty lines.
    assert "follower takes writes" in row
    assert ElementTree.parse(tmp_path / "café.xml").findall(".//failure")
    assert list(tmp_path.glob("results/*/report.html"))


@pytest.mark.parametrize(("file_system", "must_move"), [("9p", True), ("drvfs", True), ("ext4", False)])
def test_a_token_file_on_a_windows_drive_must_move(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, file_system: str, must_move: bool
) -> None:
    mount = SimpleNamespace(mountpoint=str(tmp_path), fstype=file_system)
    monkeypatch.setattr(psutil, "disk_partitions", lambda all: [mount])
    file = tmp_path / "tokens"
    file.touch()
    file.chmod(0o777)
    for use in (lambda: tokens.load(file), lambda: tokens.create(file, "read")):
        with pytest.raises(SettingsError, match="chmod 600") as refused:
            use()
        assert ("move the file to your Linux home directory" in refused.value.detail) == must_move
