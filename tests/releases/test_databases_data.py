"""The databases that each release has stored and backed up are served by today's node."""

import json

import pytest

from retinue import cli
from retinue.cluster.ports import free_ports
from tests.releases.record_databases import observe_databases
from tests.releases.recorded import HERE, unpack
from tests.releases.workload import connect
from tests.serving import lone_leader


@pytest.fixture(params=sorted(file.parent.name for file in HERE.glob("*/databases.tar.xz")))
def recorded(request, tmp_path):
    return unpack(request.param, "databases", tmp_path / "recorded")


def check_everything(port, recorded):
    assert observe_databases(port) == json.loads((recorded / "expected.json").read_text())
    with connect(port) as client:
        client.select(15)
        assert client.rpush(b"old/\xff\0list", "later") == 3


def test_every_database_is_read_from_the_checkpoint_and_the_log(recorded, host):
    [port] = free_ports(1)
    served = lone_leader(host, port=port, memory=False, data_dir=recorded / "leader", resp=True)
    try:
        check_everything(port, recorded)
    finally:
        host.stop(served)


def test_every_database_is_restored_from_the_backup(recorded, tmp_path, monkeypatch):
    [port] = free_ports(1)
    monkeypatch.setenv("DATA_DIR", str(tmp_path / "restored"))
    monkeypatch.setenv("PORT", str(port))
    try:
        assert cli.main(["restore", str(recorded / "backup.jsonl.gz")]) == 0
        check_everything(port, recorded)
    finally:
        cli.main(["stop"])
