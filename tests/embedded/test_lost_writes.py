"""A program is warned if its store opens without writes that it has acknowledged."""

import shutil
import subprocess

import pytest

from retinue import Client, LocalCluster
from retinue.cluster.ports import free_ports
from retinue.errors import ClusterError, Unauthorized
from tests.embedded.programs import HOLDER, program, run_subcommand

MISSING = "The writes of versions 1 to 1 are missing."


@pytest.mark.main
def test_each_program_is_warned_once_without_setting_up_logging(directory, caplog):
    with LocalCluster(directory=directory) as store:
        store.client().put("a", 1)
    assert not caplog.text
    (directory / "leader/retinue.db").unlink()
    with LocalCluster(directory=directory):
        LocalCluster(directory=directory).start().stop()
        assert caplog.text.count(MISSING) == 1
        for arguments in "", ", max_data_bytes='64MiB'":  # The second program restarts the node.
            with program(directory, HOLDER.replace(").start", f"{arguments}).start"), stderr=subprocess.PIPE) as other:
                assert other.communicate()[1].count(MISSING) == 1


def test_a_store_without_its_database_keeps_tls_and_tokens(directory, caplog):
    with LocalCluster(directory=directory, tls=True, require_token=True) as store:
        store.client().put("a", 1)
        url = store.leader.url
    (directory / "leader/retinue.db").unlink()
    with LocalCluster(directory=directory) as store:
        assert (store.leader.url, url.startswith("https:"), caplog.text.count(MISSING)) == (url, True, 1)
        with Client(url, ca=directory / "ca.pem") as stranger, pytest.raises(Unauthorized):
            stranger.get("a")


@pytest.mark.slow
def test_three_nodes_without_their_databases_do_not_open(directory, caplog):
    with LocalCluster(3, directory=directory) as store:
        store.client().put("a", 1)
    for database in directory.glob("*/retinue.db"):
        database.unlink()
    with pytest.raises(ClusterError, match="it is empty or missing"):
        LocalCluster(directory=directory).start()
    assert "is in use" not in caplog.text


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


@pytest.mark.slow
def test_a_backup_brings_the_writes_back_as_advised(directory, tmp_path, caplog):
    with LocalCluster(directory=directory) as store:
        store.client().put("a", 1)
        run_subcommand(directory, "backup", backup := tmp_path / "saved.jsonl")
    (directory / "leader/retinue.db").unlink()
    LocalCluster(directory=directory).start().stop()
    assert "restore a backup" in caplog.text
    caplog.clear()
    directory.rename(tmp_path / "emptied")
    run_subcommand(directory, "restore", backup, "--follower-count", "0", "--port", str(*free_ports(1)))
    run_subcommand(directory, "stop")
    with LocalCluster(directory=directory) as store:
        assert (store.client().get("a").value, caplog.text) == (1, "")
