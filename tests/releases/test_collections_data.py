"""The collections that each release has stored are served by today's node."""

import json

import pytest

from retinue.cluster.ports import free_ports
from tests.releases.record_collections import observe
from tests.releases.recorded import HERE, unpack
from tests.releases.workload import connect
from tests.serving import lone_leader


@pytest.mark.parametrize("release", sorted(file.parent.name for file in HERE.glob("*/collections.tar.xz")))
def test_every_type_is_read_from_the_checkpoint_and_the_log(release, host, tmp_path):
    expected = json.loads((unpack(release, "collections", tmp_path) / "expected.json").read_text())
    [port] = free_ports(1)
    served = lone_leader(host, port=port, memory=False, data_dir=tmp_path / "leader", resp=True)
    try:
        with connect(port) as client:
            assert observe(client) == expected
            assert client.hset("old/hash", "later", "v") == 1
    finally:
        host.stop(served)
