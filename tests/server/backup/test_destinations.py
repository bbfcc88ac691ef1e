"""Where a backup goes: into a pipe, over an earlier file, or nowhere when it is interrupted."""

import fcntl
import gzip
import io
import json
import os
import signal
import socket
import subprocess
from pathlib import Path

import pytest

from retinue import Client
from retinue.cli import main
from retinue.plumbing.processes import RETINUE
from retinue.server.backup import reading, saving
from retinue.server.backup.format import BackupError, Encoder


@pytest.fixture
def url(alone, tmp_path, monkeypatch) -> str:
    monkeypatch.chdir(tmp_path)
    with Client(alone.http.url) as client:
        client.put("piped", "ü" * 100_000)
    return alone.http.url


def test_a_pipe_gets_the_backup_and_nothing_else(url, capfdbinary) -> None:
    assert main(["backup", "-", "--url", url]) == 0
    out, err = capfdbinary.readouterr()
    Path("piped.jsonl").write_bytes(out)
    assert err.startswith(b"%d key" % reading.check(Path("piped.jsonl")).keys)
    assert main(["backup", "-", "--json", "--url", url]) == 2


def test_a_pipe_that_closes_fails_the_backup(url) -> None:
    reader, writer = os.pipe()
    os.close(reader)
    with Client(url) as client, io.FileIO(writer, "w") as sink, pytest.raises(BackupError, match="Broken pipe"):
        saving.stream(client, sink)


def test_the_file_of_another_cluster_is_kept(url, capsys) -> None:
    encoder, file = Encoder(), Path("shop.jsonl")
    foreign = encoder.header("another", 7, 1_700_000_000_000, "leader") + encoder.trailer()
    for kept in ("shop.20231114T221320Z.jsonl", "shop.20231114T221320Z-2.jsonl"):
        file.write_bytes(foreign)
        assert main(["backup", str(file), "--json", "--url", url]) == 0
        out, err = capsys.readouterr()
        assert json.loads(out)["kept"] == str(Path(kept).resolve())
        assert kept in err
        assert Path(kept).read_bytes() == foreign
    assert main(["backup", str(file), "--url", url]) == 0
    assert len([*Path().glob("shop*")]) == 3


@pytest.mark.parametrize(
    "content", [b"SQLite format 3\0", b"my notes\n", b'{"key": 1}\n', gzip.compress(b"sql", mtime=0)]
)
@pytest.mark.parametrize("name", ["precious", "link"])
def test_only_a_backup_or_an_empty_file_is_replaced(url, capsys, content, name) -> None:
    file = Path("precious")
    file.write_bytes(content)
    Path("link").symlink_to(file)
    assert main(["backup", name, "--url", url]) != 0
    assert "choose another name, or delete it first" in capsys.readouterr().err
    assert file.read_bytes() == content
    file.write_bytes(b"")
    assert [main(["backup", name, "--url", url]) for _ in range(2)] == [0, 0]
    assert reading.check(file).keys


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
def test_an_interrupted_backup_leaves_no_file(url, number) -> None:
    folder = Path("backups")
    folder.mkdir()
    with socket.create_server(("127.0.0.1", 0)) as silent:
        silent.settimeout(100)
        command = [*RETINUE, "backup", folder / "monday.jsonl", "--url", f"127.0.0.1:{silent.getsockname()[1]}"]
        with subprocess.Popen(command) as backup, silent.accept()[0]:
            backup.send_signal(number)
            backup.wait()
    assert len([*folder.iterdir()]) == (number == signal.SIGKILL)
    running = folder / ".retinue-backup.running.partial"
    with running.open("w") as held:
        fcntl.flock(held, fcntl.LOCK_EX)
        assert main(["backup", str(folder / "tuesday.jsonl"), "--url", url]) == 0
    assert {*folder.iterdir()} == {folder / "tuesday.jsonl", running}
