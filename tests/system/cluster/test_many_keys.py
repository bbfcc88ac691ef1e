"""The calls and subcommands for many keys, on real processes with TLS and tokens, while the first node is down."""

from dataclasses import dataclass, replace
from itertools import batched

import pytest
import redis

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


@dataclass(frozen=True)
class Order:
    cents: int


def test_typed_values_are_updated_listed_in_reverse_and_deleted_with_binary_keys():
    keys = KEYS[:2500]
    with LocalCluster(3, tls=True, require_token=True) as cluster, cluster.client() as client:
        for numbers in batched(range(len(keys)), 500, strict=True):
            client.batch({keys[number]: Order(number) for number in numbers})
        client.put(keys[0], {"cents": 0, "note": "of a newer program"})
        with redis.Redis.from_url(cluster.redis_url) as other:
            other.mset({b"user/\xff": 1, b"user/" + b"x" * 2000: 1})

        cluster.leader.kill()
        client.update(keys[0], lambda order: replace(order, cents=-1), type=Order)
        assert client.get(keys[0]).value == {"cents": -1, "note": "of a newer program"}
        listed = [item.value for item in client.scan("user/", reverse=True, type=Order)]
        assert listed == [*map(Order, range(len(keys) - 1, 0, -1)), Order(-1)]
        assert client.delete_prefix("user/") == len(keys) + 2
        assert sum(client.request("GET", "/keyspace", at_leader=True)["keys"]) == 0
