"""A home among the other things on its machine: local clusters, supervisors, and addresses that change."""

import json
import os
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from retinue.cli import main
from retinue.cluster.home import files, process, systemd
from retinue.cluster.home.files import Home, Identity
from retinue.errors import DataDirError
from retinue.plumbing.ports import free_ports
from retinue.plumbing.processes import RETINUE
from tests.waiting import wait_until


def isolated(folder: Path, script: str) -> str:
    """Run a shell script as the root of a machine that has only loopback, and end its processes."""
    unshare = ["unshare", "--map-root-user", "--mount", "--net", "--pid", "--kill-child", "--mount-proc"]
    if (
        not (shutil.which("ip") and shutil.which("unshare"))
        or subprocess.run([*unshare, "true"], check=False).returncode
    ):
        pytest.skip("needs ip, and unshare with user namespaces")
    start = f'ip link set lo up; retinue() {{ {shlex.join(RETINUE)} "$@"; }}'
    environment = {"PATH": os.environ["PATH"], "RETINUE_HOME": str(folder / "home")}
    command = [*unshare, "sh", "-ec", f"exec 2>&1; {start}\n{script}"]
    done = subprocess.run(command, cwd=folder, env=environment, stdout=subprocess.PIPE, text=True, check=False)
    assert done.returncode == 0, done.stdout
    return done.stdout


@pytest.mark.slow
def test_a_node_behind_nat_is_reached_from_its_machine(tmp_path) -> None:
    script = """retinue init --background --name a --address 198.19.0.1
        retinue put k v; retinue backup - | retinue backup --check -; retinue doctor"""
    printed = isolated(tmp_path, script)
    assert "from a, as of" in printed
    assert "1 of 1 node" in printed


@pytest.mark.slow
def test_an_address_that_is_gone_is_named_and_a_mounted_home_is_left(tmp_path) -> None:
    script = """mkdir home; mount -t tmpfs tmpfs home; ip address add 198.19.0.1/32 dev lo
        retinue init --background --address 198.19.0.1; ip address del 198.19.0.1/32 dev lo
        retinue restart || retinue stop; retinue start || retinue serve || retinue leave --force --yes
        retinue init --background --address 127.0.0.1; ls home/retinue.aside-*/data/retinue.db"""
    printed = isolated(tmp_path, script)
    assert printed.count("run `retinue move") == 3
    assert "Stopped" in printed


@pytest.mark.slow
def test_a_node_listens_wherever_its_name_resolves(tmp_path) -> None:
    probe = (
        "import socket; [socket.create_connection((h, p)) for h in ('::1', '127.0.0.1') for p in (8000, 9000, 6400)]"
    )
    script = f"""echo '127.0.0.1 a.test' > hosts; mount --bind hosts /etc/hosts
        retinue init --background --address a.test; echo '::1 a.test' >> hosts; retinue restart
        {shlex.join([sys.executable, "-c", probe])}
        echo '::1 b.test' >> hosts
        $(retinue invite) --home b --background --address b.test --port 8001"""
    assert "has joined: 2 nodes" in isolated(tmp_path, script)


@pytest.mark.slow
def test_a_store_opens_without_a_directory_for_temporary_files(tmp_path) -> None:
    fill = "create table pad(x); insert into pad values (zeroblob(5e6)), (zeroblob(2e7)); delete from pad where rowid=2"
    program = f"""
import sqlite3, pathlib
from retinue.node.storage.space import Space
db = sqlite3.connect('/mnt/test.db', isolation_level=None)
db.executescript({fill!r})
Space(db).rebuild('It')"""
    script = f"""mount -t tmpfs tmpfs /mnt; cd /proc
        for each in /tmp /var/tmp; do mount --rbind $each $each; mount -o remount,bind,ro $each; done
        {shlex.join([sys.executable, "-c", program])}"""
    assert "It keeps its free space" in isolated(tmp_path, script)


@pytest.fixture
def plain(machines, monkeypatch, capsys):
    """Runs a subcommand without --home, on a machine whose default home has a node."""
    monkeypatch.delenv("RETINUE_HOME")
    home = machines.home("retinue")
    monkeypatch.setenv("XDG_STATE_HOME", str(home.path.parent))
    monkeypatch.setattr(files, "ROOT_HOME", home.path)
    monkeypatch.setenv("HOME", str(machines.folder))  # The operator works in the home folder, which is no project.

    def plain(*words: str, code: int = 0) -> str:
        assert main(words) == code
        return "".join(capsys.readouterr())

    machines.create("retinue", "init")
    return plain


def test_a_local_cluster_precedes_the_default_home(machines, plain, monkeypatch) -> None:
    node, real = process.running(machines.home("retinue")), json.loads(plain("backup", "real", "--json"))["cluster_id"]
    try:
        plain("start", "--follower-count=0", f"--port={free_ports(1)[0]}")
        assert "about the local cluster" in plain("put", "k", "v")
        assert real in plain("backup", "real", "--json")
        assert real in plain("backup", "dated", "--json")
        with monkeypatch.context() as named:
            named.setenv("DATA_DIR", ".retinue")
            plain("backup", "local")
        assert "1 key at" in plain("backup", "local")
        assert "Stopped leader" in plain("stop")
        assert "Started leader" in plain("restart")
    finally:
        plain("stop", "--data-dir", ".retinue")
    assert process.running(machines.home("retinue")) == node
    assert "about the node" in plain("logs")
    (machines.folder / "empty").mkdir()
    for directory, code in (".retinue", 4), ("mistyped", 4), ("empty", 3), (machines.home("retinue").data_dir, 3):
        monkeypatch.setenv("DATA_DIR", str(directory))
        assert ("has no store" in plain("get", "k", code=code)) == (directory == "empty")
    monkeypatch.setenv("RETINUE_HOME", str(machines.home("retinue").path))
    monkeypatch.setenv("DATA_DIR", ".retinue")
    assert "is stopped" in plain("get", "k", code=4)


@pytest.mark.slow
def test_the_backup_file_of_a_home_stays_with_it_after_a_recovery(machines, plain) -> None:
    machines.create("lost", "join", machines.invite("retinue"))
    plain("put", "k", "v")
    plain("backup", "nightly")
    machines.kill("lost")
    plain("recover", "--force", "--yes")
    try:
        plain("start", "--follower-count=0", f"--port={free_ports(1)[0]}")
        assert "1 key at" in plain("backup", "nightly")
    finally:
        plain("stop", "--data-dir", ".retinue")


def test_a_trial_restore_does_not_end_the_backups_of_the_home(machines, plain, monkeypatch) -> None:
    home = machines.home("retinue")
    real = json.loads(plain("backup", "nightly.jsonl", "--json"))["cluster_id"]
    try:
        assert "beside" in plain("restore", "nightly.jsonl", f"--port={free_ports(1)[0]}")
        assert real in plain("backup", "nightly.jsonl", "--json")
        assert real in plain("backup", "dated.jsonl", "--json")
        with monkeypatch.context() as trial:
            trial.setenv("DATA_DIR", ".retinue")
            assert "about the local cluster" in plain("put", "k", "v")
        machines.run("retinue", "get", "k", code=3)
        assert "Stopped leader" in plain("stop")
        assert "Started leader" in plain("restart")
    finally:
        plain("stop", "--data-dir", ".retinue")
    assert [each["role"] for each in json.loads(plain("nodes", "--json"))["nodes"]] == ["none"]
    node = process.running(home)
    assert "in the background" in plain("restart")
    assert process.running(home) not in (None, node)


@pytest.mark.slow
def test_a_restart_leaves_a_node_to_another_supervisor(machines) -> None:
    home = machines.home("a")
    with subprocess.Popen([*RETINUE, "init", "--home", home.path, *machines.options("a")[:-1], "--foreground"]) as node:
        try:
            wait_until(lambda: process.running(home))
            assert "another supervisor" in machines.run("a", "restart", code=1)
            assert node.poll() is None
        finally:
            node.terminate()


def test_failed_and_killed_writes_leave_no_file(tmp_path) -> None:
    home = Home(tmp_path)
    home.members_file.mkdir()
    with pytest.raises(DataDirError):
        home.write(home.members_file, "")
    kept = {home.members_file, tmp_path / "notes.my.new", tmp_path / ".new", tmp_path / ".notes.new"}
    strays = (".retinue-unfinished", ".secret.new", ".secret.rotation.new", ".ca.pem.new", "secret.4000000.new")
    for file in (*kept, *map(tmp_path.joinpath, strays)):
        file.touch()
    home.remove_strays()
    assert {*tmp_path.iterdir()} == kept


def test_the_unit_of_root_has_a_plain_path_and_only_the_capabilities_that_it_needs(tmp_path, monkeypatch) -> None:
    (tmp_path / "here").mkdir()
    monkeypatch.chdir(tmp_path / "here")
    home = files.named_home("../node")
    assert f'ReadWritePaths="{tmp_path.resolve()}/node"' in systemd.unit(home, system=True)
    with home.creating():
        home.write_settings(files.NEW_SETTINGS)
        home.write_identity(Identity("a", "127.0.0.1", 8000, "127.0.0.1"))
    assert "CAP_NET_BIND_SERVICE" not in systemd.unit(home, system=True)
    home.write_settings(files.NEW_SETTINGS | {"resp_port": 379})
    assert "CAP_NET_BIND_SERVICE" in systemd.unit(home, system=True)
