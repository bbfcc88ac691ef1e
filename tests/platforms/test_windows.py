"""The clients and the command without what Windows lacks, and the token file in WSL."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest

from retinue import Client, tokens
from retinue.errors import SettingsError
from tests.platforms.systems import System
from tests.serving import StartLeader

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
        code = main(line.split())
    print(json.dumps([code, out.getvalue(), err.getvalue()]))
"""


def commands(windows: System, *lines: str) -> list[tuple[int, str, str]]:
    """The exit code, standard output and standard error of each command line."""
    return [json.loads(line) for line in windows.python("-c", COMMANDS, *lines).stdout.splitlines()]


@pytest.fixture
def windows(tmp_path: Path, start_leader: StartLeader) -> System:
    return System("windows", tmp_path, RETINUE_URL=start_leader().http.url)


def test_both_clients(windows: System) -> None:
    assert windows.python("-c", CLIENTS).stderr == ""


def test_a_backup_replaces_its_file(windows: System, tmp_path: Path) -> None:
    (tmp_path / ".retinue-backup.killed.partial").touch()
    (tmp_path / "shop.jsonl").touch()
    windows.python("-m", "retinue", "backup", "shop.jsonl")
    assert (tmp_path / "shop.jsonl").stat().st_size
    assert [file.name for file in tmp_path.glob("*.*l")] == ["shop.jsonl"]


def test_the_subcommands_of_a_client(windows: System) -> None:
    # "lab" is a key here, not the subcommand that cannot be imported.
    lines = ("put lab blue", "scan", "get lab --json", "delete lab", "status", "config", "settings", "version", "")
    results = commands(windows, *lines, "--completion bash")
    assert [(code, errors) for code, _, errors in results] == [(0, "")] * len(results)
    assert results[1][1] == "lab\tblue\n"
    assert "leader leads" in results[4][1]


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
    program = "from retinue.cluster.lookup import addresses; print(*addresses(None, {}))"
    assert System("windows", tmp_path).python("-c", program).stdout == "http://127.0.0.1:8000\n"


def test_the_other_subcommands_point_to_wsl_and_docker(tmp_path: Path) -> None:
    lines = (
        *("serve", "start", "restart", "stop", "nodes", "logs", "up", "dashboard", "simulate --seeds 1", "verify"),
        *("bench --quick", "token create --role read --file tokens", "lab quorum --quick --json"),
    )
    results = commands(System("windows", tmp_path), *lines)
    for line, (code, _, errors) in zip(lines, results, strict=True):
        assert code == 2, errors
        assert errors.startswith(f"retinue: `retinue {line.split()[0]}")
        assert "does not run on Windows: use WSL, or Docker" in errors
    assert "use WSL" in json.loads(results[-1][1])["detail"]
    assert list(tmp_path.iterdir()) == []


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
