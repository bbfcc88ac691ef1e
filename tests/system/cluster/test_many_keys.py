"""The calls and subcommands for many keys, on real processes with TLS and tokens, while the first node is down."""

import pytest

from retinue import LocalCluster, cli

pytestmark = pytest.mark.full

KEYS = [f"user/{number:05}" for number in range(10_000)]


def test_keys_are_loaded_exported_read_and_deleted_once(tmp_path, monkeypatch, capfd):
    file = tmp_path / "users.jsonl"
    file.write_text("".join(f'{{"key":"{key}","value":1}}\n' for key in KEYS))
    with LocalCluster(3, tls=True, require_token=True) as cluster:
        monkeypatch.setenv("RETINUE_URL", ",".join(cluster.urls))
        monkeypatch.setenv("RETINUE_TOKEN", cluster.token)
        monkeypatch.setenv("RETINUE_CA", str(cluster.ca_file))
        client = cluster.client()
        assert cli.main(["load", str(file)]) == 0
        client.batch({"old/1": 1, "old/2": 2})
        assert client.delete_prefix("old/", request_id="id") == 2
        client.put("old/later", 3)

        cluster.leader.kill()
        assert client.delete_prefix("old/", request_id="id") == 2
        assert [item and item.value for item in client.get_many(["old/1", "old/later", KEYS[-1]])] == [None, 3, 1]
        capfd.readouterr()
        assert cli.main(["export", "user/"]) == 0
        assert capfd.readouterr().out == file.read_text()
        assert cli.main(["delete", "--prefix", "user/", "--yes"]) == 0
        assert capfd.readouterr().out == "deleted 10,000 keys\n"
        assert [item.key for item in client.scan()] == ["old/later"]
