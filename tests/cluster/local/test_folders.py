"""A subcommand stays with the cluster of its folder, while another project's cluster is at the default address."""

import json
import os
import subprocess
from pathlib import Path

import pytest

from retinue import tokens
from retinue.cli import build_parser, destination, main
from retinue.cli.local_options import read_options
from retinue.cluster.home.files import Home, Identity
from retinue.cluster.local import lookup
from retinue.cluster.local.cluster import Cluster
from retinue.plumbing.ports import free_ports
from retinue.plumbing.processes import RETINUE
from tests.cli import test_named_directory

shop = test_named_directory.other
"""The fixture of a running cluster, in which the key `k` has the value `foreign`."""

SUBCOMMANDS = (*test_named_directory.SUBCOMMANDS, "delete --prefix k --yes", "export", "proxy")


@pytest.fixture
def blog(tmp_path):
    """A stopped cluster. The folder that has it also has the folder `tests`."""
    (tmp_path / "blog" / "tests").mkdir(parents=True)
    cluster = Cluster(tmp_path / "blog" / ".retinue", free_ports(1), {"write_quorum": "0"})
    cluster.data_dir.mkdir()
    cluster.write_state(dict.fromkeys(cluster.names), stopped=True)
    return cluster


@pytest.fixture
def run(shop, blog, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path / "blog" / "tests")
    for module in lookup, destination:
        monkeypatch.setattr(module, "DEFAULT_URL", shop.url("leader"))
    monkeypatch.setattr(lookup, "_CHECKOUT", shop.data_dir.parent)
    monkeypatch.setattr(destination, "default_home", lambda: Home(tmp_path / "home"))

    def run(line, code=0):
        assert main(line.split()) == code, capsys.readouterr()
        out, err = capsys.readouterr()
        return err if code else out

    return run


@pytest.mark.main
@pytest.mark.parametrize("folder", [".", ".."])
def test_no_subcommand_leaves_a_stopped_cluster(run, blog, monkeypatch, folder):
    monkeypatch.chdir(folder)
    for line in SUBCOMMANDS:
        assert f"The cluster in the folder {blog.data_dir.parent} is stopped" in (error := run(line, 4))
        assert "DATA_DIR" not in error
    assert not json.loads(run("nodes --json"))["nodes"][0]["pid"]
    assert run(f"get k --url {lookup.DEFAULT_URL}") == "foreign"


def test_a_subfolder_starts_uses_and_stops_the_cluster_above(run, blog):
    try:
        run("start")
        run("put k own")
        assert blog.request("leader", "GET", "/kv/k").json_object["value"] == "own"
        assert "leader" in run("logs")
        assert run("proxy-url").startswith("redis://")
    finally:
        assert "Stopped leader" in run("stop")
    assert not Path(".retinue").exists()


def test_the_nearest_folder_decides_and_a_served_node_counts(run, monkeypatch):
    monkeypatch.setattr(lookup, "_PROBE_TIMEOUT_S", 20)
    with subprocess.Popen([*RETINUE, "serve", f"--port={free_ports(1)[0]}"]) as node:
        try:
            run("doctor --wait 60")
            run("get k", 3)
        finally:
            node.kill()
    assert f"No running node was found in the folder {Path.cwd()}" in run("get k", 4)


def test_a_folder_that_everyone_shares_is_no_project(run, blog):
    blog.data_dir.parent.chmod(0o1777)
    assert run("get k") == "foreign"


def test_a_start_that_may_mean_a_new_cluster_leaves_the_one_above_alone(run, blog, monkeypatch):
    for line in f"start --port {free_ports(1)[0]}", "restart --follower-count 2", "start --require-token", "restore f":
        assert "add `--data-dir .retinue`" in run(line, 2)
    monkeypatch.setenv("HOME", str(blog.data_dir.parent))
    for line in "start", "restart", "up":
        assert "add `--data-dir .retinue`" in run(line, 2)
    assert "is stopped" in run("get k", 4)


def test_a_start_that_has_failed_above_binds_other_subcommands_but_no_start(run, blog):
    for file in blog.data_dir.iterdir():
        file.unlink()
    assert "No running node was found" in run("delete k", 4)
    assert (
        read_options(build_parser().parse_args(["start", "--port", "8100"]), {}).data_dir.absolute().parent
        == Path.cwd()
    )


def test_a_cluster_in_the_home_folder_is_named_when_a_folder_below_uses_it(run, blog, monkeypatch, capsys):
    monkeypatch.setenv("HOME", str(blog.data_dir.parent))
    try:
        blog.start()
        for line in "put k own", "stop":
            assert main(line.split()) == 0
            assert f"the cluster of the folder {blog.data_dir.parent}." in capsys.readouterr().err
    finally:
        blog.stop()


@pytest.mark.root
def test_the_cluster_of_another_user_above_is_neither_used_nor_passed_over(run, blog):
    os.chown(blog.data_dir, 65534, -1)
    for line in "get k", "start", "stop", "logs", "salvage file":
        assert "belongs to another user" in run(line, 2)


def test_the_checkout_gives_way_only_to_containers(run, shop, blog, monkeypatch):
    monkeypatch.setattr(lookup, "_CHECKOUT", blog.data_dir.parent)
    assert "is stopped" in run("get k", 4)
    monkeypatch.setattr(lookup, "IMAGE_VOLUME", shop.node_dir("leader"))
    assert run("get k") == "foreign"


def test_the_default_home_replaces_a_stopped_cluster_only_outside_a_project(run, blog, tmp_path, monkeypatch):
    def chosen_home(line):
        return destination.resolve(build_parser().parse_args(line.split())).home

    home = Home(tmp_path / "home")
    home.path.mkdir()
    home.write_identity(Identity("a", "127.0.0.2", 8000, "127.0.0.2"))
    tokens.create_secret(home.secret_file)
    assert f"--home {home.path}" in run("delete k", 4)
    assert chosen_home("backup file") == home
    monkeypatch.setenv("HOME", str(blog.data_dir.parent))
    assert chosen_home("delete k") == home
