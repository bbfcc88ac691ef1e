"""The local cluster: starting, stopping, killing and pausing processes, without leaving any behind."""

import json
import socket
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import psutil
import pytest

from retinue.cli import main
from retinue.cluster.local.cluster import Cluster
from retinue.cluster.local.identity import STATE_FILE
from retinue.cluster.local.lookup import addresses
from retinue.errors import EXIT_DONE, EXIT_FAILED, EXIT_USAGE, ClusterError, SettingsError, Unreachable
from retinue.plumbing.ports import free_ports
from retinue.plumbing.processes import started_s
from tests.system.cluster.verification import put, status
from tests.waiting import wait_until


def test_a_cluster_from_start_to_stop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    # The nodes get settings from the cluster only, not from the shell.
    monkeypatch.setenv("PORT", "1")
    monkeypatch.setenv("QUORUM_SIZE", "9")
    monkeypatch.setenv("RETINUE_TOKEN", "secret")
    cluster = Cluster(tmp_path / "c", free_ports(4), {"write_quorum": "2"})
    assert cluster.stopped
    assert cluster.stop() == []
    with ThreadPoolExecutor() as pool:
        commands = [pool.submit(cluster.start) for _ in range(2)]
    started = [name for command in commands for name in command.result()]
    assert sorted(started) == ["follower1", "follower2", "follower3", "leader"], "two commands start each node once"
    with cluster:
        assert all(node.healthy for node in cluster.status())
        assert cluster.leader() == "leader"
        assert b"secret" not in Path(f"/proc/{cluster.pid('leader')}/environ").read_bytes()
        assert put(cluster, "color", "blue")["required_quorum"] == 2
        assert cluster.start() == []
        processes = [cluster.process(name) for name in cluster.names]
    assert cluster.stopped
    assert not any(process.is_running() for process in processes)
    assert [node.pid for node in cluster.status()] == [None] * 4


def test_kill_pause_restart_and_take_over_by_another_program(tmp_path: Path) -> None:
    with Cluster(tmp_path, free_ports(3), {"write_quorum": "1"}) as cluster:
        same = Cluster.load(tmp_path)
        assert same is not None
        cluster.kill("follower1")
        assert not same.running("follower1")
        assert [node.healthy for node in same.status()] == [True, False, True]
        with pytest.raises(ClusterError, match="is not running"):
            same.pause("follower1")
        cluster.isolate("follower2")
        assert cluster.request("leader", "PUT", "/kv/k?timeout_ms=200", {"value": 2}, timeout_s=10).status in (503, 504)
        cluster.heal("follower2")
        put(cluster, "k", 3)
        assert same.start() == ["follower1"]
        before = cluster.pid("follower2")
        cluster.restart("follower2")
        assert cluster.pid("follower2") not in (None, before)
        for command in ("restart", "start"):
            assert main([command, "--data-dir", str(tmp_path), "--follower-count", "1"]) == EXIT_USAGE
            assert all(node.healthy for node in cluster.status())
        same.stop(["follower1", "leader"])
        assert not cluster.stopped
        process = cluster.process("follower2")
        cluster.pause("follower2")
        assert not cluster.status()[2].healthy
        assert cluster.running("follower2")
        same.stop(["follower2"])
        assert cluster.stopped
        assert not process.is_running()


def test_the_number_of_nodes_is_fixed_by_the_data(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    port = free_ports(1)[0]
    data_dir = ["--data-dir", str(tmp_path)]
    assert main(["start", *data_dir, "--port", str(port), "--follower-count", "0"]) == EXIT_DONE
    assert main(["stop", *data_dir]) == EXIT_DONE
    for command in ("up", "start"):
        assert main([command, *data_dir, "--port", str(port), "--follower-count", "1"]) == EXIT_USAGE
        assert "FOLLOWER_COUNT=0" in capfd.readouterr().err
    assert main(["start", *data_dir, "--port", str(port)]) == EXIT_DONE
    Cluster(tmp_path, [port]).kill("leader")
    # Stopping a dead cluster counts as a stop too: the next start may change the settings.
    assert main(["stop", *data_dir]) == EXIT_DONE
    assert main(["start", *data_dir, "--port", str(port), "--max-delay-ms", "1"]) == EXIT_DONE
    assert main(["stop", *data_dir]) == EXIT_DONE


def test_a_foreign_state_file_supplies_no_address(tmp_path: Path) -> None:
    own = psutil.Process()
    settings = {"host": "192.0.2.1", "insecure": "true"}
    node = {"name": "leader", "port": 8000, "pid": own.pid, "started_s": started_s(own)}
    (tmp_path / STATE_FILE).write_text(json.dumps({"settings": settings, "nodes": [node]}))
    with pytest.raises(Unreachable, match="is stopped"):
        addresses(None, {"DATA_DIR": str(tmp_path)})


def test_a_file_that_blocks_a_node_directory_is_reported(tmp_path: Path) -> None:
    (tmp_path / "leader").touch()
    with pytest.raises(ClusterError, match=rf"File exists.*{tmp_path}/leader"):
        Cluster(tmp_path, free_ports(1)).start()


@pytest.mark.slow
def test_the_write_quorum_setting_applies_only_when_it_has_changed(tmp_path: Path) -> None:
    ports = free_ports(4)

    def quorum(cluster: Cluster, node: str = "leader") -> object:
        return status(cluster, node)["write_quorum"]

    def change(cluster: Cluster) -> None:
        cluster.request("leader", "PATCH", "/config", {"write_quorum": 1}, timeout_s=15).checked()

    with Cluster(tmp_path, ports, {"write_quorum": "2"}) as cluster:
        change(cluster)
        cluster.stop()
        cluster.start(timeout_s=15)
        assert quorum(cluster) == 1
    # After a start without the setting, the same number counts as changed.
    with Cluster(tmp_path, ports) as cluster:
        assert quorum(cluster) == 1
    with Cluster(tmp_path, ports, {"write_quorum": "2", "leader_returns": "false"}) as cluster:
        assert quorum(cluster) == 2
        change(cluster)
        # So does one given on the command line.
        assert main(["restart", "--data-dir", str(tmp_path), "--write-quorum", "2"]) == EXIT_DONE
        assert quorum(cluster) == 2
        change(cluster)
        cluster.kill("leader")
        cluster.request("follower1", "POST", "/promote", {}, timeout_s=15).checked()
        cluster.start(["leader"])
        wait_until(lambda: status(cluster, "leader")["leader"] == "follower1", "the old leader follows")
        # Longer than the interval at which a node polls its settings: follower1 could have changed the quorum.
        time.sleep(1.5)
        assert quorum(cluster, "follower1") == 1
    with Cluster(tmp_path, ports, {"write_quorum": "3"}) as cluster:
        assert quorum(cluster, cluster.leader() or "") == 3, "it is in effect when start returns"


def test_a_port_in_use_is_reported_before_anything_starts(tmp_path: Path) -> None:
    ports = free_ports(2)
    with closing(socket.create_server(("127.0.0.1", ports[1] + 1000))):
        with pytest.raises(SettingsError, match=rf"PORT={ports[0]}.*{ports[1] + 1000}.*follower1"):
            Cluster(tmp_path, ports).start()
        assert not (tmp_path / STATE_FILE).exists()


def test_a_node_that_exits_rolls_back_the_start(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, free_ports(2))
    cluster.node_dir("follower1").mkdir(parents=True)
    (cluster.node_dir("follower1") / "retinue.db").write_text("This is no database. " * 1000)
    with pytest.raises(ClusterError, match="follower1 has exited"):
        cluster.start()
    assert not cluster.running("leader")


def test_nodes_are_stopped_if_the_state_file_cannot_be_written(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    port = free_ports(1)[0]
    obstacle = tmp_path / f".{STATE_FILE}.new"
    obstacle.mkdir()
    command = ["start", "--data-dir", str(tmp_path), "--port", str(port), "--follower-count", "0"]
    assert main(command) == EXIT_FAILED
    assert f"{STATE_FILE} cannot be written" in capfd.readouterr().err
    obstacle.rmdir()
    # This fails if an orphaned node still holds the port.
    assert main(command) == EXIT_DONE
    assert main(["stop", "--data-dir", str(tmp_path)]) == EXIT_DONE


def test_invalid_clusters_are_refused(tmp_path: Path) -> None:
    with pytest.raises(SettingsError, match="write_quorum=3"):
        Cluster(tmp_path, free_ports(2), {"write_quorum": "3"})
    with pytest.raises(ClusterError, match="leader, follower1"):
        Cluster(tmp_path, free_ports(2)).url("follower7")
    (tmp_path / "file").write_text("")
    with pytest.raises(SettingsError, match="DATA_DIR="):
        Cluster(tmp_path / "file", free_ports(1)).start()
    (tmp_path / STATE_FILE).write_text("{")
    with pytest.raises(ClusterError, match="cannot be read"):
        Cluster.load(tmp_path)
