"""The sparing flush that each release has stored is replayed by today's node."""

import json

import pytest

from tests.releases.record_collections import observe
from tests.releases.recorded import releases_with, serving, unpack
from tests.releases.workload import connect


@pytest.mark.parametrize("release", releases_with("flush.tar.xz"))
def test_the_flushed_keys_stay_deleted_and_the_later_ones_are_read(release, host, tmp_path):
    expected = json.loads((unpack(release, "flush", tmp_path) / "expected.json").read_text())
    with serving(host, tmp_path / "leader") as port, connect(port) as client:
        assert observe(client) == expected
        assert client.hset("new/hash", "later", "v") == 1
