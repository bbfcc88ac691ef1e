"""What a command has written is there after a power cut that follows at once."""

import json
import os
import shlex
import shutil
import signal
import subprocess
import sys

import pytest

from retinue import Client
from retinue.cluster.home import process
from retinue.cluster.local.cluster import Cluster
from retinue.plumbing import processes
from retinue.plumbing.files import delete_file, make_directory, move, replace_file, sync_tree, write_output
from retinue.plumbing.ports import free_ports
from retinue.plumbing.processes import RETINUE
from retinue.server.backup.format import Encoder
from retinue.server.backup.restoring import restore_into
from tests.server.backup.test_interrupted import BACKUP, KEYS

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

OF_RUNNING_NODES = ("*.log", "pid", "*lock", "retinue.db*", "watermark", "members", "member-name", ".member*.new")


@pytest.fixture
def disk(mount, tmp_path):
    return mount(tmp_path / "homes")


def contents(disk, ignored=()):
    return {
        str(each.relative_to(disk.path)): (oct(each.lstat().st_mode), each.is_file() and each.read_bytes())
        for each in disk.path.rglob("*")
        if not any(map(each.match, ignored))
    }


def assert_survives(disk):
    reported = contents(disk)
    assert reported.keys() - {"lost+found"}
    disk.cut()
    disk.bring_back()
    assert contents(disk) == reported, "the cut has changed files"


def run(disk, line):
    """Run a subcommand in a shell, on the disk."""
    subprocess.run(["sh", "-c", f"{shlex.join(RETINUE)} {line}"], cwd=disk.path, check=True)


@pytest.mark.parametrize("change", ["echo new > file", "mkdir folder", "chmod 400 file", "mv file other", "rm file"])
def test_control_a_change_without_a_sync_is_lost(disk, change):
    subprocess.run(["sh", "-c", f"touch file kept && sync --file-system . && {change}"], cwd=disk.path, check=True)
    with pytest.raises(AssertionError, match="the cut has changed files"):
        assert_survives(disk)


def test_each_operation_on_files(disk):
    folder, file, link = disk.path / "a/b/c", disk.path / "file", disk.path / "link"
    link.symlink_to("a/linked")
    disk.sync()
    for operation in (
        lambda: make_directory(folder),
        lambda: replace_file(file, b"read-only", 0o440),
        lambda: move(file, folder / "file"),
        lambda: delete_file(folder / "file"),
        lambda: write_output(link, b"created"),
        lambda: write_output(link, b"in place"),
        lambda: sync_tree(shutil.copytree(BACKUP.parent, folder, dirs_exist_ok=True)),
    ):
        operation()
        assert_survives(disk)


@pytest.mark.parametrize(
    "line",
    [
        "token create --role read --file tokens",
        "backup shop.jsonl.gz --url {url}",
        "backup - --url {url} > shop.jsonl",
        "status --json --url {url} > status.json",
        "lab quorum --simulated --quorums 1,2 --writes 100 --out new/runs",
    ],
    ids=["token", "backup", "piped", "redirected", "lab"],
)
def test_a_command_and_its_repeat(disk, alone, line):
    for _ in range(2):
        run(disk, line.format(url=alone.http.url))
        assert_survives(disk)


def test_a_backup_and_the_one_that_it_keeps(disk, alone):
    encoder = Encoder()
    replace_file(disk.path / "shop.jsonl", encoder.header("another", 7, 1000, "leader") + encoder.trailer())
    run(disk, f"backup shop.jsonl --url {alone.http.url}")
    assert_survives(disk)
    assert len([*disk.path.glob("shop*")]) == 2


def test_a_salvaged_backup(disk, tmp_path):
    restore_into(tmp_path / "data", BACKUP, nodes=1, write_quorum=0)
    run(disk, "salvage saved.jsonl --data-dir ../data")
    assert_survives(disk)


def test_the_reports_of_a_check(disk, tmp_path):
    with Cluster(tmp_path / "cluster", free_ports(2), {"write_quorum": "1"}) as cluster:
        leader, follower = map(cluster.url, cluster.names)
        run(disk, f"check --url {leader} --followers {follower} --out a/b --json j --junit x --csv c")
        assert_survives(disk)


def test_a_restored_local_cluster_with_tls(disk):
    cluster = Cluster(disk.path / "new/data", free_ports(1), {"write_quorum": "0", "tls": "true"})
    cluster.restore(BACKUP)
    with cluster:
        pass
    reported = contents(disk, OF_RUNNING_NODES)
    disk.cut()
    disk.bring_back()
    assert contents(disk, OF_RUNNING_NODES) == reported
    with cluster, Client(cluster.url("leader"), ca=cluster.ca_file) as client:
        assert len([*client.scan("")]) == KEYS


def test_homes_from_their_creation_to_their_end(disk, machines):
    def cut_and_start(*names):
        reported = contents(disk, OF_RUNNING_NODES)
        nodes = [*filter(None, (process.running(machines.home(name)) for name in machines.ports))]
        processes.send(nodes, signal.SIGKILL)
        disk.cut()
        processes.wait(nodes, 20)
        disk.bring_back()
        assert contents(disk, OF_RUNNING_NODES) == reported
        for name in names:
            machines.run(name, "start", "--background")

    machines.create("restored", "restore", str(BACKUP))
    cut_and_start("restored")
    assert json.loads(machines.run("restored", "backup", "again.jsonl", "--json"))["keys"] == KEYS
    machines.create("a", "init")
    cut_and_start("a")
    machines.run("a", "put", "color", "blue")
    machines.create("b", "join", machines.invite("a"))
    cut_and_start("a", "b")
    machines.run("a", "rotate")
    cut_and_start("a", "b")
    machines.run("a", "rotate", "--finish")
    cut_and_start("a", "b")
    machines.create("c", "join", machines.invite("a"))
    machines.run("b", "move", "--address", "127.0.0.2")
    cut_and_start("b")
    machines.run("b", "recover", "--yes")
    cut_and_start("b")
    assert machines.run("b", "get", "color") == "blue"
    machines.run("a", "leave", "--yes")
    cut_and_start()


def test_a_unit_is_installed_and_removed(disk, tmp_path, monkeypatch):
    """The disk is the folder of units in a mount namespace. systemctl makes the links, and starts nothing."""
    if (systemctl := shutil.which("systemctl")) is None:
        pytest.skip("needs systemctl")
    replace_file(tmp_path / "systemctl", f'#!/bin/sh\n[ $1 != enable ] || {systemctl} --root=/ "$@"'.encode(), 0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    isolated = ["unshare", "--mount", "sh", "-c", 'mount --bind "$0" /etc/systemd/system && exec "$@"', disk.path]
    for action, count in (("start", 2), ("uninstall", 0)):
        code = f"from retinue.cluster.home.systemd import *; {action}(Home(Path.cwd()))"
        subprocess.run([*isolated, sys.executable, "-c", code], cwd=tmp_path, check=True)
        assert_survives(disk)
        assert len([*disk.path.rglob("*.service")]) == count
