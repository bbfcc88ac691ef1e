"""A store whose files prove a loss does not open until its owner has accepted the loss."""

import os
import shutil
import signal

import pytest

from retinue import LocalCluster, cli
from retinue.cluster.local.served import MARKER
from retinue.errors import ClusterError
from tests.cluster.embedded.programs import run_subcommand
from tests.serving import ports_in_a_row
from tests.system.disks.damages import accept_command_in
from tests.waiting import wait_until

LOST = "no node's retinue.db is left"


def fill_and_lose(directory, lost, **options):
    """Lose the files `lost` of a killed node. Returns a token, and the last fencing token before the loss."""
    with LocalCluster(directory=directory, **options) as store:
        store.client().put("session", "ada")
    with LocalCluster(directory=directory) as store:
        store.client().delete("session")
        with store.client().lock("report") as lock:
            found = store.token, lock.fencing_token
        store.leader.kill()
    for file in directory.glob(f"leader/{lost}"):
        file.unlink()
    return found


def refusal_of(directory):
    with pytest.raises(ClusterError) as refused:
        LocalCluster(directory=directory).start()
    assert not refused.value.detail.startswith("After "), "the refusal is no timeout"
    return refused.value.detail


@pytest.mark.main
@pytest.mark.parametrize(("lost", "kept"), [("retinue.db-wal", ["session"]), ("retinue.db*", [])])
def test_a_store_opens_only_after_the_printed_command_and_repeats_no_fencing_token(directory, lost, kept):
    directory /= "ada's shop"
    token, fencing_token = fill_and_lose(directory, lost, require_token=True, tls=True)
    refusal_of(directory)
    command = accept_command_in(refusal_of(directory))
    for _ in range(2):
        assert cli.main(command) == 0
    with LocalCluster(directory=directory) as store:
        assert ([each.key for each in store.client().scan("session")], store.token) == (kept, token)
        with store.client().lock("report") as lock:
            assert lock.fencing_token > fencing_token
        assert cli.main(command) == 0
        store.leader.kill()
    (directory / "leader/retinue.db-wal").unlink()
    assert accept_command_in(refusal_of(directory)) == command, "no consent holds for the next loss"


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


def test_an_open_store_refuses_further_programs_and_goes_on_after_the_command(directory, tmp_path):
    with LocalCluster(directory=directory) as store:
        (node,), database, client = store.nodes, directory / "leader/retinue.db", store.client()
        client.put("a", "kept")
        node.stop()
        earlier = shutil.copy(database, tmp_path)
        node.start()
        lost = client.put("a", "lost")
        node.stop()
        shutil.copy(earlier, database)
        with pytest.raises(ClusterError, match="--accept-loss"):
            node.start()
        assert cli.main(accept_command_in(refusal_of(directory))) == 0
        store.wait_for_leader()
        assert store.client().get("a").value == "kept"
        assert store.client().put("a", "new").version > lost.version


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
        directory, "restore", backup, "--follower-count", str(nodes - 1), "--port", str(ports_in_a_row(nodes))
    )
    run_subcommand(directory, "stop")
    with LocalCluster(directory=directory) as store:
        assert (store.client().get("a").value, store.token, caplog.text) == (1, token, "")
