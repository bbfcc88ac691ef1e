"""Subcommands with `DATA_DIR`, while another cluster is at the default address and in the checkout."""

import json
import subprocess

import pytest

from retinue import LocalCluster
from retinue.cli import destination, main
from retinue.cluster.home.files import Home
from retinue.cluster.local import lookup
from retinue.cluster.local.cluster import Cluster
from retinue.plumbing.ports import free_ports
from retinue.plumbing.processes import RETINUE
from tests.serving import ports_in_a_row

SUBCOMMANDS = (
    *("get k", "put k v", "delete k", "scan", "watch", "status", "config", "promote", "verify", "backup file"),
    *("member list", "member add", "member remove x", "token list", "rotate", "ca", "invite"),
)


@pytest.fixture(scope="module")
def other(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("checkout") / ".retinue", free_ports(1), {"write_quorum": "0"}) as cluster:
        cluster.request("leader", "PUT", "/kv/k", {"value": "foreign"}).checked()
        yield cluster


@pytest.fixture
def run(other, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(lookup, "DEFAULT_URL", other.url("leader"))
    monkeypatch.setattr(lookup, "_CHECKOUT", other.data_dir.parent)
    monkeypatch.setattr(destination, "default_home", lambda: Home(tmp_path / "none"))
    monkeypatch.setenv("DATA_DIR", "data")

    def run(line, code=0):
        assert main(line.split()) == code, capsys.readouterr()
        out, err = capsys.readouterr()
        return out or err

    return run


def test_no_subcommand_leaves_the_named_directory(run, monkeypatch):
    with LocalCluster(directory="data"):
        run("get k", 3)
    for variable, directory in ("DATA_DIR", "data"), ("RETINUE_DATA_DIR", "mistyped"):
        monkeypatch.setenv(variable, directory)
        for line in SUBCOMMANDS:
            assert f"DATA_DIR={directory}" in run(line, 4)
        assert not json.loads(run("doctor --json", 7))["ok"]
    assert run(f"get k --url {lookup.DEFAULT_URL}") == "foreign"


def test_the_directory_that_run_sh_gives_by_itself_names_nothing(run, monkeypatch, tmp_path):
    monkeypatch.setattr(lookup, "_CHECKOUT", tmp_path)
    monkeypatch.setenv("DATA_DIR", str(tmp_path / ".retinue"))
    assert run("get k") == "foreign"


@pytest.mark.parametrize("in_memory", [False, True])
def test_a_single_node_is_found_by_its_directory(run, monkeypatch, tmp_path, in_memory):
    [port] = free_ports(1)
    if in_memory:  # as in a container
        monkeypatch.setenv("DATA_DIR", str(tmp_path))
        monkeypatch.setattr(lookup, "DEFAULT_URL", f"http://127.0.0.1:{port}")
    with subprocess.Popen([*RETINUE, "serve", f"--port={port}", *["--memory"] * in_memory]) as node:
        try:
            run("doctor --wait 30")
            run("get k", 3)
        finally:
            node.kill()
    run("get k", 4)


def test_a_restored_store_has_its_one_node_and_takes_a_new_limit_as_advised(run, other):
    run(f"backup file --url {other.url('leader')}")
    try:
        assert json.loads(run(f"restore file --json --port {ports_in_a_row(6)}"))["started"] == ["leader"]
        assert "--max-data-bytes; for a local cluster" in run("config max_data_bytes=9MB", 2)
        run("restart --max-data-bytes 9000000")
        assert json.loads(run("config --json"))["max_data_bytes"] == 9_000_000
    finally:
        run("stop")


@pytest.mark.parametrize(
    ("option", "followers"), [("--follower-count=1", 1), pytest.param("--write-quorum=3", 5, marks=pytest.mark.slow)]
)
def test_a_restore_has_the_followers_asked_for_and_they_keep_their_role_when_stopped(run, other, option, followers):
    run(f"backup file --url {other.url('leader')}")
    try:
        run(f"restore file {option} --port {ports_in_a_row(6)}")
    finally:
        run("stop")
    roles = [(each["role"], each["pid"]) for each in json.loads(run("nodes --json"))["nodes"]]
    assert roles == [("none", None), *[("follower", None)] * followers]
