"""The collections that each release has stored are served by today's node."""

import json

import pytest

from tests.releases.record_collections import observe
from tests.releases.recorded import releases_with, serving, unpack
from tests.releases.workload import connect


@pytest.mark.parametrize("release", releases_with("collections.tar.xz"))
def test_every_type_is_read_from_the_checkpoint_and_the_log(release, host, tmp_path):
    expected = json.loads((unpack(release, "collections", tmp_path) / "expected.json").read_text())
    with serving(host, tmp_path / "leader") as port, connect(port) as client:
        assert observe(client) == expected
        assert client.hset("old/hash", "later", "v") == 1
