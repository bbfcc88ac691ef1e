"""A store whose first program has lost its environment is restarted only if code that it needs is gone."""

import shutil
import venv
from pathlib import Path

import psutil
import redis

import retinue
from retinue import LocalCluster
from retinue.cluster.local import lifetime
from retinue.cluster.local.cluster import Cluster
from retinue.plumbing import processes
from tests.cluster.embedded.programs import HOLDER, processes_of, program
from tests.waiting import wait_until

SOURCE, DEPENDENCIES = (Path(module.__file__).parents[1] for module in (retinue, psutil))


def environment(folder, *paths):
    """An environment that only points to packages elsewhere, as that of `uv run --with` does. Returns its Python."""
    venv.create(folder, symlinks=True)
    (packages,) = folder.glob("lib/*/site-packages")
    (packages / "elsewhere.pth").write_text("\n".join(map(str, paths)))
    return folder / "bin/python"


def test_the_end_of_a_uv_run_restarts_nothing(directory, tmp_path):
    python = environment(tmp_path / "ephemeral", SOURCE, DEPENDENCIES)
    with program(directory, HOLDER.replace("redis_url", "proxy_url"), python) as first:
        url = first.stdout.readline().strip()
        with LocalCluster(directory=directory), redis.from_url(url, single_connection_client=True) as connection:
            connection.client_setname("kept")
            first.communicate()
            shutil.rmtree(tmp_path / "ephemeral")
            assert [lifetime.is_outdated(each) for each in processes_of(directory)] == [False] * 3
            assert connection.client_getname() == "kept"


def test_a_watcher_and_a_node_are_started_again_without_the_link_to_their_python(directory, tmp_path):
    python = environment(tmp_path / "ephemeral", SOURCE, DEPENDENCIES)
    with program(directory, HOLDER.replace("directory=", "2, directory="), python) as first:
        first.stdout.readline()
        shutil.rmtree(tmp_path / "ephemeral")
        leader, follower = map((cluster := Cluster.load(directory)).process, cluster.names)
        wait_until(leader.children, "the leader has a watcher")
        (watcher,) = leader.children()
        processes.terminate([watcher, follower], 0)
        wait_until(lambda: cluster.running("follower1"), "the supervisor has started the node")
        wait_until(lambda: not cluster.health.why_not_healthy("follower1"), "it has found its packages")
        wait_until(lambda: {*leader.children()} - {watcher}, "the leader has a new watcher")


def test_a_store_is_restarted_if_only_the_dependencies_of_an_editable_install_are_gone(directory, tmp_path):
    (dependencies := tmp_path / "dependencies").mkdir()
    for each in DEPENDENCIES.iterdir():
        (dependencies / each.name).symlink_to(each)
    python = environment(tmp_path / "editable", SOURCE, dependencies)
    with program(directory, python=python) as first:
        first.stdout.readline()
        started = processes_of(directory)
        with LocalCluster(directory=directory) as store:
            first.communicate()
            shutil.rmtree(dependencies)
            wait_until(lambda: not any(map(processes.alive, started)), "its processes are replaced")
            assert store.client().put("a", 1).committed
