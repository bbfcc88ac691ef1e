"""The three fixtures for clusters. Take the first that can show what a test is about, because it costs least.

- `nodes`: nodes in the test's process.
- `start_cluster`: node processes, for signals, exit codes and logs.
- `machines`: homes, for the subcommands of an operator.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from retinue.cli import main
from retinue.cluster import processes
from retinue.cluster.ports import free_ports
from retinue.home import process
from retinue.home.files import Home
from tests.serving import Host, Nodes


@pytest.fixture
def nodes(host: Host, tmp_path: Path) -> Iterator[Nodes]:
    made, earlier = Nodes(host, tmp_path), list(host.failures)
    yield made
    made.stop()
    assert host.failures == earlier


class Homes:
    """Homes in one folder. Commands run in this process, which saves their start; nodes are processes."""

    def __init__(self, folder: Path, capsys) -> None:
        self.folder, self.capsys = folder, capsys
        self.ports: dict[str, int] = {}

    def home(self, name: str) -> Home:
        return Home(self.folder / "homes" / name)

    def options(self, name: str) -> list[str]:
        port = self.ports.setdefault(name, free_ports(1)[0])
        return ["--name", name, "--address", "127.0.0.1", "--port", str(port), "--background"]

    def run(self, name: str, *words: str, code: int = 0) -> str:
        """The standard output of a command, or its standard error if it is to fail."""
        exit_code = main([*words, "--home", str(self.home(name).path)])
        out, err = self.capsys.readouterr()
        assert exit_code == code, out + err
        return " ".join(err.split()) if code else out

    def create(self, name: str, *words: str, code: int = 0) -> str:
        return self.run(name, *words, *self.options(name), code=code)

    def refused(self, name: str, *words: str, code: int = 1) -> str:
        message = self.create(name, *words, code=code)
        assert not self.home(name).path.exists()
        return message

    def invite(self, name: str, *options: str) -> str:
        return self.run(name, "invite", *options).split()[-1]

    def members(self, name: str) -> tuple[list[str], int]:
        listed = json.loads(self.run(name, "member", "list", "--json"))
        return sorted(member["label"] for member in listed["members"]), listed["write_quorum"]

    def kill(self, name: str) -> None:
        if (found := process.running(self.home(name))) is not None:
            processes.send([found], signal.SIGKILL)
            processes.wait([found], 20)

    def join_at_once(self, ticket: str, *names: str) -> list[subprocess.CompletedProcess[str]]:
        commands = [
            [*processes.RETINUE, "join", "-", "--home", str(self.home(name).path), *self.options(name)]
            for name in names
        ]
        with ThreadPoolExecutor() as pool:
            return [
                *pool.map(
                    lambda words: subprocess.run(words, input=ticket, text=True, capture_output=True, check=False),
                    commands,
                )
            ]


@pytest.fixture
def machines(tmp_path, capsys, monkeypatch):
    for name in [name for name in os.environ if name.startswith("RETINUE_")]:
        monkeypatch.delenv(name)
    monkeypatch.delenv("DATA_DIR", raising=False)
    monkeypatch.setenv("RETINUE_HOME", str(tmp_path / "unused"))
    monkeypatch.chdir(tmp_path)
    made = Homes(tmp_path, capsys)
    yield made
    for name in made.ports:
        made.kill(name)
