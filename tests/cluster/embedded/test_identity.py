"""Processes, ports and credentials belong to the directory, and not to a copy or a subcommand."""

import asyncio
import shutil
import socket
import subprocess
from contextlib import ExitStack
from urllib.parse import urlsplit

import pytest

from retinue import Client, LocalCluster, cli
from retinue.cluster.local.cluster import Cluster
from retinue.errors import ClusterError, RetinueError, SettingsError, Unauthorized
from retinue.plumbing import processes
from retinue.plumbing.ports import free_ports
from tests.cluster.embedded.programs import processes_of, program, run_subcommand
from tests.waiting import wait_until


def test_a_copy_gets_other_ports_and_a_moved_or_replaced_directory_keeps_them(directory, tmp_path):
    with LocalCluster(directory=directory) as store:
        url, proxy_url = store.url, store.proxy_url
    for name in ("copy", "saved"):
        shutil.copytree(directory, tmp_path / name)
    with LocalCluster(directory=tmp_path / "copy") as copy:
        assert (copy.url == url, copy.proxy_url == proxy_url) == (False, False)
    shutil.rmtree(directory)
    (tmp_path / "saved").rename(directory)
    with LocalCluster(directory=directory) as replaced:
        assert replaced.url == url
    with LocalCluster(directory=directory.rename(tmp_path / "moved")) as moved:
        assert (moved.url, moved.proxy_url) == (url, proxy_url)


@pytest.mark.skipif(not shutil.which("rsync"), reason="needs rsync")
@pytest.mark.parametrize("nodes", [1, pytest.param(3, marks=pytest.mark.slow)])
def test_rsync_moves_a_store_in_two_passes(directory, tmp_path, nodes):
    rsync = ["rsync", "-a", f"{directory}/", moved := tmp_path / "moved"]
    with LocalCluster(nodes, directory=directory, require_token=True) as store:
        client, before = store.client(), (store.urls, store.token)
        for number in range(60):
            client.put(f"key{number}", "x" * 500)
            if number == 29:
                subprocess.run(rsync, check=False)  # Files may vanish during this pass.
    subprocess.run(rsync, check=True)
    shutil.rmtree(directory)
    with LocalCluster(directory=moved) as store:
        (client := store.client()).put("after", 1)
        assert (len(list(client.scan())), (store.urls, store.token)) == (61, before)
    assert not list(moved.glob("*/damaged"))


def test_subcommands_on_a_live_copy_spare_the_original(directory, tmp_path, monkeypatch):
    with LocalCluster(directory=directory) as store:
        store.client().put("a", store.proxy_url)
        running, copy = processes_of(directory), shutil.copytree(directory, tmp_path / "copy")
        monkeypatch.setenv("DATA_DIR", str(copy))
        assert (cli.main(["delete", "a"]), cli.main(["stop"])) == (4, 0)
        assert (processes_of(directory), store.client().get("a").value) == (running, store.proxy_url)


def test_directories_with_the_same_ports_that_open_together_are_separate_stores(directory, tmp_path):
    with LocalCluster(directory=directory) as store:
        url = store.redis_url
    copies = [shutil.copytree(directory, tmp_path / name) for name in "abc"]
    shutil.rmtree(directory)
    with ExitStack() as stack:
        programs = [stack.enter_context(program(each)) for each in copies]
        urls = {each.stdout.readline().strip() for each in programs}
    assert len(urls) == 3
    assert all(each.startswith(url.rpartition(":")[0]) for each in urls)


def test_the_port_of_a_node_that_is_down_stays_claimed(directory, tmp_path):
    with LocalCluster(directory=directory) as store:
        store.nodes[0].kill()
        port = urlsplit(store.url).port
        for other in LocalCluster(directory=tmp_path / "a", port=port), Cluster(tmp_path / "b", [port]):
            with pytest.raises(SettingsError, match="is in use"):
                other.start()
        store.nodes[0].start()


@pytest.mark.slow
def test_a_copy_whose_members_have_changed_runs_beside_the_original(directory, tmp_path):
    with LocalCluster(2, directory=directory, tls=True):
        run_subcommand(directory, "member", "add")
    shutil.copytree(directory, tmp_path / "copy")
    with LocalCluster(directory=tmp_path / "copy") as copy, LocalCluster(directory=directory) as store:
        for each in (copy, store):
            each.client().put("a", each.directory.name, w="all")
            each.leader.kill()
        assert [each.client().get("a", read="strong").value for each in (copy, store)] == ["copy", "data"]


def test_the_holder_of_a_moved_directory_does_not_reach_the_one_in_its_place(directory, tmp_path):
    with LocalCluster(directory=directory) as old:
        client = old.client(timeout_s=0.5)
        client.put("a", "old", timeout_ms=20_000)
        running = processes_of(directory)
        directory.rename(tmp_path / "aside")
        wait_until(lambda: not any(map(processes.alive, running)), "its store has ended")
        shutil.copytree(tmp_path / "aside", directory)
        with LocalCluster(directory=directory) as new, LocalCluster(directory=tmp_path / "aside") as aside:
            assert new.url == old.url != aside.url
            with pytest.raises(RetinueError):
                client.put("a", "stray")
            with pytest.raises(ClusterError, match="was moved"):
                old.nodes[0].pause()
            old.stop()
            assert [each.client().get("a").value for each in (new, aside)] == ["old", "old"]


def test_an_asynchronous_client_follows_its_cluster_to_the_directory_of_the_next_start():
    async def write_twice(cluster):
        async with cluster.async_client() as client:
            await client.put("a", 1)
            cluster.stop()
            cluster.start()
            await client.put("b", 2)

    with LocalCluster() as cluster:
        asyncio.run(write_twice(cluster))
        assert [each.key for each in cluster.client().scan()] == ["b"]


@pytest.fixture
def default_port(directory, monkeypatch):
    """It stands for 8000, on which the developer's own cluster may run."""
    (port,) = free_ports(1)
    monkeypatch.setattr("retinue.cli.local_options.DEFAULT_PORT", port)
    monkeypatch.setenv("DATA_DIR", str(directory))
    yield port
    cli.main(["stop"])


def test_start_uses_the_default_port_and_the_application_keeps_its_address_and_token(directory, default_port):
    with LocalCluster(directory=directory, require_token=True) as store:
        store.client().put("a", 1)
        before, token = (store.redis_url, store.proxy_url), store.token
    assert cli.main(["start"]) == 0
    with Client(f"127.0.0.1:{default_port}") as client, pytest.raises(Unauthorized):
        client.get("a")
    with Client(f"127.0.0.1:{default_port}", token=token) as client:
        assert client.get("a").value == 1
    assert (cli.main(["backup", str(directory / "saved.jsonl")]), cli.main(["stop"])) == (0, 0)
    assert (cli.main(["start", "--tls"]), cli.main(["stop"])) == (0, 0)
    with LocalCluster(directory=directory) as store:
        assert (store.redis_url, store.proxy_url) == before


def test_up_leaves_the_address_to_the_program_that_holds_the_store(directory, default_port):
    with LocalCluster(directory=directory) as store:
        (client := store.client()).put("a", 1)
        assert cli.main(["up"]) == ClusterError.exit_code
        store.nodes[0].stop()
        with subprocess.Popen([*processes.RETINUE, "up"], stdout=subprocess.DEVNULL) as up:
            try:
                wait_until(lambda: store.nodes[0].pid, "the node runs again")
                assert client.get("a").value == 1
            finally:
                up.terminate()
        assert up.returncode == 0


def test_a_restored_store_leaves_the_default_port_to_the_web_server(directory, default_port, retinue_node, tmp_path):
    retinue_node.client().put("a", 1)
    file = str(tmp_path / "saved.jsonl")
    assert (cli.main(["backup", file, "--url", retinue_node.url]), cli.main(["restore", file])) == (0, 0)
    with Client(f"127.0.0.1:{default_port}") as client:
        assert client.get("a").value == 1
    assert cli.main(["stop"]) == 0
    with LocalCluster(directory=directory) as store, socket.create_server(("127.0.0.1", default_port)):
        assert store.client().get("a").value == 1
        assert Cluster.load(directory).private_directory


def test_a_store_opens_after_its_unreadable_state_file_was_removed_as_advised(directory):
    with LocalCluster(2, directory=directory) as store:
        store.client().put("a", 1)
    (directory / "cluster.json").write_text("{")
    with pytest.raises(ClusterError, match="remove it"):
        LocalCluster(directory=directory).start()
    (directory / "cluster.json").unlink()
    with LocalCluster(directory=directory) as store:
        assert (len(store.nodes), store.client().get("a").value) == (2, 1)


def test_a_secret_inside_the_directory_moves_with_it(directory, tmp_path):
    directory.mkdir()
    (directory / "secret").write_text("s" * 40)
    with LocalCluster(directory=directory, require_token=True, peer_secret_file=directory / "secret") as store:
        token = store.token
    with LocalCluster(directory=directory.rename(tmp_path / "moved")) as store:
        assert store.token == token
