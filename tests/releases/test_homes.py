"""The home and the backup that each release wrote are opened by today's commands."""

import json
from pathlib import Path

import msgspec
import pytest

from retinue import Client, cli
from retinue.cluster.home.files import Home
from retinue.plumbing.ports import free_ports
from tests.releases.recorded import releases_with, unpack

pytestmark = pytest.mark.parametrize("release", releases_with("home.tar.xz"))


def run(home: Home, *words: str) -> None:
    assert cli.main([*words, "--home", str(home.path)]) == 0


def test_a_home_starts_and_an_application_keeps_its_token_and_ca(release: str, tmp_path: Path) -> None:
    expected = json.loads((unpack(release, "home", tmp_path) / "expected.json").read_text())
    home, [port] = Home(tmp_path / "home"), free_ports(1)
    url = expected["url"].replace(f":{home.identity().port}", f":{port}")
    home.write_identity(msgspec.structs.replace(home.identity(), port=port))  # The recorded one may be taken.
    try:
        run(home, "start", "--background")
        with Client(url, timeout_s=30) as client:
            assert client.put("then", "new").version > max(item["version"] for item in expected["items"])
            assert [item for item in client.request("GET", "/kv")["items"] if item["key"] != "then"] == expected[
                "items"
            ]
        run(home, "backup", str(tmp_path / "backup.jsonl.gz"))
    finally:
        run(home, "stop")


def test_a_backup_is_restored_with_its_values_and_ttls(release: str, tmp_path: Path, capsys) -> None:
    expected = json.loads((unpack(release, "home", tmp_path) / "expected.json").read_text())
    home, [port] = Home(tmp_path / "restored"), free_ports(1)
    try:
        run(home, "restore", str(tmp_path / "backup.jsonl.gz"), "--address=127.0.0.1", f"--port={port}", "--background")
        capsys.readouterr()
        run(home, "token", "create", "--role=read", "--name=test")
        with Client(capsys.readouterr().out.partition("RETINUE_URL=")[2].split()[0], timeout_s=30) as client:
            items = client.request("GET", "/kv?read=committed", at_leader=True)["items"]
    finally:
        run(home, "stop")
    assert [item | {"version": 0} for item in items] == [item | {"version": 0} for item in expected["items"]]
