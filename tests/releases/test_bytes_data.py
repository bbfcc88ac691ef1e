"""Bytes that are valid UTF-8 stay bytes, and text stays text, in the stores and backups of each release."""

import json

import pytest

from retinue import Client
from retinue.node.storage.rows import BYTES_FORMAT, FORMAT
from retinue.server.backup.restoring import restore_into
from tests.releases.record_bytes import VALUES, WAYS, write_values
from tests.releases.record_groups import observe_groups
from tests.releases.recorded import releases_with, serving, unpack
from tests.releases.workload import request

each_release = pytest.mark.parametrize("release", releases_with("bytes.tar.xz"))


def store_format(port):
    return request(port, "GET", "/status").json_object["store_format"]


@pytest.mark.parametrize("source", ["leader", "restored"])
@each_release
def test_values_keep_their_types_in_the_store_and_the_backup(release, source, host, tmp_path):
    unpack(release, "bytes", tmp_path)
    restore_into(tmp_path / "restored", tmp_path / "backup.jsonl.gz", nodes=1, write_quorum=0)
    with serving(host, tmp_path / source) as port, Client(f"http://127.0.0.1:{port}") as client:
        assert store_format(port) == BYTES_FORMAT
        assert {each.key: (each.value, each.expires_ms is not None) for each in client.scan()} == {
            f"{prefix}/{way}/{name}": (value, way == "ttl")
            for prefix in ("old", "new")
            for way in WAYS
            for name, value in VALUES.items()
        }


@each_release
def test_retried_writes_of_bytes_are_recognized(release, host, tmp_path):
    expected = json.loads((unpack(release, "bytes", tmp_path) / "expected.json").read_text())
    with serving(host, tmp_path / "leader") as port, Client(f"http://127.0.0.1:{port}") as client:
        assert write_values(client, "new") == expected["versions"]


@pytest.mark.parametrize("release", releases_with("groups.tar.xz"))
def test_a_store_of_format_9_stays_whole_when_it_gets_such_bytes(release, host, tmp_path):
    expected = json.loads((unpack(release, "groups", tmp_path) / "expected.json").read_text())
    with serving(host, tmp_path / "leader") as port, Client(f"http://127.0.0.1:{port}") as client:
        assert store_format(port) == FORMAT
        client.put("marked", b"abc")
    with serving(host, tmp_path / "leader") as port, Client(f"http://127.0.0.1:{port}") as client:
        assert store_format(port) == BYTES_FORMAT
        assert client.get("marked").value == b"abc"
        client.delete("marked")
        assert observe_groups(port) == expected
