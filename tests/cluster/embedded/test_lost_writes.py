"""A store that has lost all its databases does not open. A program is warned of one that has lost some writes."""

import os
import shutil
import signal
import subprocess

import pytest

from retinue import LocalCluster
from retinue.cluster.local.served import MARKER
from retinue.errors import ClusterError
from retinue.plumbing.ports import free_ports
from tests.cluster.embedded.programs import HOLDER, program, run_subcommand
from tests.waiting import wait_until

MISSING, LOST = "are missing.", "no node's retinue.db is left"


@pytest.mark.main
def test_each_program_is_warned_once_without_setting_up_logging(directory, tmp_path, caplog):
    LocalCluster(directory=directory).start().stop()
    earlier = shutil.copy(directory / "leader/retinue.db", tmp_path)
    with LocalCluster(directory=directory) as store:
        store.client().put("a", 1)
    assert not caplog.text
    shutil.copy(earlier, directory / "leader/retinue.db")
    with LocalCluster(directory=directory):
        LocalCluster(directory=directory).start().stop()
        assert caplog.text.count(MISSING) == 1
        for arguments in "", ", max_data_bytes='64MiB'":  # The second program restarts the node.
            with program(directory, HOLDER.replace(").start", f"{arguments}).start"), stderr=subprocess.PIPE) as other:
                assert other.communicate()[1].count(MISSING) == 1


@pytest.mark.parametrize(
    "lost",
    [
        ["leader", "leader.log", "cluster.json"],
        ["leader/retinue.db", "leader.log", MARKER],  # An earlier release wrote no marker.
        ["leader", MARKER],
    ],
    ids=["the marker is left", "the watermark is left", "the log is left"],
)
def test_a_store_that_has_lost_its_database_does_not_open_empty(directory, tmp_path, lost):
    with LocalCluster(directory=directory) as store:
        store.client().put("a", 1)
    for number, name in enumerate(lost):
        (directory / name).rename(tmp_path / f"lost{number}")
    for _ in range(2):
        with pytest.raises(ClusterError, match=LOST):
            LocalCluster(directory=directory).start()
    (tmp_path / "lost0").rename(directory / lost[0])
    with LocalCluster(directory=directory) as store:
        assert store.client().get("a").value == 1


def test_a_first_start_that_has_ended_before_any_database_can_be_repeated(directory):
    (directory / "leader/lock").mkdir(parents=True)
    with pytest.raises(ClusterError, match="has exited"):
        LocalCluster(directory=directory).start()
    (directory / "leader/lock").rmdir()
    with LocalCluster(directory=directory) as store:
        store.client().put("a", 1)


def test_the_supervisor_does_not_restart_an_only_node_without_its_database(directory):
    with LocalCluster(directory=directory) as store:
        pid = store.leader.pid
        (directory / "leader/retinue.db").unlink()
        os.kill(pid, signal.SIGKILL)
        wait_until(lambda: LOST in (directory / "supervisor.log").read_text(), "it has logged the loss")
        assert store.nodes[0].pid is None


def test_a_node_that_starts_with_an_earlier_database_is_reported(directory, tmp_path, caplog):
    with LocalCluster(directory=directory) as store:
        (node,), database = store.nodes, directory / "leader/retinue.db"
        node.stop()
        earlier = shutil.copy(database, tmp_path)
        node.start()
        store.client().put("a", 1)
        node.stop()
        shutil.copy(earlier, database)
        node.start()
        assert "are missing" in caplog.text


@pytest.mark.parametrize("nodes", [pytest.param(1, marks=pytest.mark.slow), 3])
def test_a_backup_brings_the_writes_back_as_advised_and_the_tokens_stay(directory, tmp_path, caplog, nodes):
    with LocalCluster(nodes, directory=directory, require_token=True) as store:
        store.client().put("a", 1)
        token = store.token
        run_subcommand(directory, "backup", backup := tmp_path / "saved.jsonl")
    for database in directory.glob("*/retinue.db"):
        database.unlink()
    with pytest.raises(ClusterError, match="restore a backup into it"):
        LocalCluster(directory=directory).start()
    run_subcommand(
        directory, "restore", backup, "--follower-count", str(nodes - 1), "--port", str(free_ports(nodes)[0])
    )
    run_subcommand(directory, "stop")
    with LocalCluster(directory=directory) as store:
        assert (store.client().get("a").value, store.token, caplog.text) == (1, token, "")
