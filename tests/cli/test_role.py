"""The role of a node that has a FOLLOWER_ID, on real processes."""

import os
import signal
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest

from retinue.cli.role import load_with_role
from retinue.client.blocking import call
from retinue.errors import DataDirError, RetinueError, StoreDamaged
from retinue.node.storage.store import Store
from retinue.plumbing import processes
from retinue.plumbing.ports import free_ports
from tests.waiting import wait_until

LOG = Path("nodes.log")


@pytest.fixture(autouse=True)
def _in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@contextmanager
def serving(port=None, **environment):
    """A healthy node's URL. The node is killed afterwards."""
    port = port or free_ports(1)[0]
    url = f"http://127.0.0.1:{port}"
    node = processes.spawn([*processes.RETINUE, "serve"], os.environ | environment | {"PORT": str(port)}, LOG)

    def is_healthy():
        assert processes.alive(node), LOG.read_text()
        with suppress(RetinueError):
            return call(url, "GET", "/health").status == 200

    try:
        wait_until(is_healthy, "the node is healthy", 60, 0.05)
        yield url
    finally:
        processes.send([node], signal.SIGKILL)
        processes.wait([node], 20)


def role_with(**environment):
    return load_with_role({}, {"FOLLOWER_ID": "1"} | environment).role


def test_a_follower_id_alone_makes_a_follower():
    with serving(FOLLOWER_ID="follower-1", DATA_DIR="data", WRITE_QUORUM="1") as follower:
        assert call(follower, "POST", "/write?key=a&value=1").json()["outcome"] == "not_written"
        with serving(FOLLOWERS=follower) as leader:
            assert call(leader, "POST", "/write?key=a&value=2").json()["acks"] == 1
            assert role_with() == "follower", "beside its running leader"
        assert call(follower, "GET", "/get/a").json()["value"] == "2"
    assert role_with() == "follower", "beside its stopped leader"
    assert role_with(DATA_DIR="data") == "follower", "after a restart"


@pytest.mark.parametrize("given", [{"ROLE": "leader"}, {"FOLLOWERS": "127.0.0.1:8001"}, {"FOLLOWER_ID": "leader"}])
def test_other_settings_still_make_a_leader(given):
    assert role_with(**given) == "leader"


def test_a_node_with_the_data_of_a_leader_stays_one():
    with serving(ROLE="leader", FOLLOWER_ID="1") as url:
        call(url, "POST", "/write?key=a&value=1").checked()
    with serving(FOLLOWER_ID="1") as url:
        assert call(url, "GET", "/get/a").json()["value"] == "1"
        call(url, "POST", "/write?key=a&value=2").checked()
    assert "To make this node a follower, give it an empty data directory" in LOG.read_text()
    assert (role_with(DATA_DIR=".retinue/leader"), role_with(DATA_DIR="empty")) == ("leader", "follower")


def test_finding_the_role_hides_no_lost_commit(tmp_path):
    with serving(DATA_DIR="data") as url:
        log = tmp_path / "data/retinue.db-wal"
        size = log.stat().st_size
        while log.stat().st_size == size:
            call(url, "POST", "/write?key=a&value=1").checked()
    os.truncate(log, size)
    assert role_with(DATA_DIR="data") == "leader"
    with pytest.raises(StoreDamaged, match="its newest commits are missing"):
        Store(tmp_path / "data")


def zero_all_files(directory):
    for file in directory.iterdir():
        file.write_bytes(bytes(file.stat().st_size))


def test_a_follower_whose_files_no_longer_show_its_role_heals(tmp_path):
    [port] = free_ports(1)
    with ExitStack() as stack:
        with serving(port, FOLLOWER_ID="1", DATA_DIR="data") as follower:
            leader = stack.enter_context(serving(FOLLOWERS=follower, WRITE_QUORUM="1"))
            call(leader, "POST", "/write?key=a&value=1").checked()
        zero_all_files(tmp_path / "data")
        with serving(port, FOLLOWER_ID="1", DATA_DIR="data"):
            wait_until(lambda: call(follower, "GET", "/get/a").json().get("value") == "1")


def test_a_default_directory_that_no_longer_shows_its_owner_is_not_abandoned(tmp_path):
    Store(tmp_path / ".retinue/leader").close()
    zero_all_files(tmp_path / ".retinue/leader")
    with pytest.raises(DataDirError, match="set ROLE=leader if it has, and ROLE=follower otherwise"):
        role_with()
    assert [role_with(ROLE=role) for role in ("leader", "follower")] == ["leader", "follower"]
