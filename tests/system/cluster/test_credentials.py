"""Cluster-wide tokens and the rotation of the peer secret, on real processes."""

import json
import socket
from contextlib import closing

import pytest

from retinue import Client, tokens
from retinue.cli import main
from retinue.client.blocking import call
from retinue.errors import Unauthorized, Unreachable
from retinue.plumbing.settings import RESP_PORT_OFFSET
from retinue.plumbing.tls.certificates import Authority
from retinue.plumbing.tls.identity import ca_hash
from tests.system.cluster.verification import led, put, verify, wait_for_agreement
from tests.system.cluster.workload import Load
from tests.waiting import wait_until


def secret_file(cluster):
    return next(file for file in cluster.data_dir.iterdir() if file.name.endswith("secret"))


@pytest.fixture
def retinue(capsys):
    """Runs a subcommand against a cluster, and returns its JSON."""

    def run(cluster, *words, code=0):
        status = main([*words, "--url", ",".join(map(cluster.url, cluster.names)), "--json"])
        printed = capsys.readouterr()
        assert status == code, printed
        return json.loads(printed.out)

    return run


def test_a_token_holds_on_all_nodes_until_it_is_revoked(start_cluster, retinue, monkeypatch, tmp_path):
    tokens.create_secret(file := tmp_path / "secret")
    monkeypatch.setenv("RETINUE_TOKEN", tokens.operator_token(tokens.read_secret(file)))
    cluster = start_cluster(2, write_quorum=1, require_token=True, peer_secret_file=file, failover_ms=0)

    def statuses(token):
        return {call(cluster.url(name), "GET", "/kv", token=token).status for name in cluster.names}

    shop = retinue(cluster, "token", "create", "--role", "write", "--name", "shop")["token"]
    assert (statuses(shop), statuses("")) == ({200}, {401})
    assert call(cluster.url("leader"), "GET", "/tokens", token=shop).status == 403
    assert "revoke it" in retinue(cluster, "token", "create", "--role", "read", "--name", "shop", code=1)["detail"]
    assert call(cluster.url("follower1"), "GET", "/kv", token="rt_next.1000").status == 503
    assert call(cluster.url("leader"), "GET", "/kv", token="rt_next.1000").status == 401
    assert "letter" in retinue(cluster, "token", "create", "--role", "read", "--name", "a b", code=2)["detail"]
    put(cluster, "k", 1)
    assert b"shop" not in cluster.request("leader", "GET", "/backup").body

    cluster.kill("follower2")
    page = retinue(cluster, "token", "create", "--role", "read", "--name", "page")
    assert page["behind"] == ["follower2"]
    cluster.wipe("follower2")
    cluster.start()
    wait_until(lambda: statuses(page["token"]) == {200}, "the new disk has the token")

    redis = socket.create_connection(("127.0.0.1", cluster.ports[1] - RESP_PORT_OFFSET), timeout=20)
    with redis, redis.makefile("rb") as replies, Client(cluster.url("follower1"), token=shop, read="session") as client:
        redis.sendall(f"AUTH {shop}\r\n".encode())
        assert replies.readline() == b"+OK\r\n"
        with closing(client.watch("k")) as changes:
            next(changes)
            assert retinue(cluster, "token", "revoke", "shop")["behind"] == []
            assert statuses(shop) == {401}
            assert replies.read().startswith(b"-NOAUTH The token of this connection was revoked")
            put(cluster, "k", 2)
            with pytest.raises(Unauthorized, match="revoked"):
                next(changes)
    assert [each["name"] for each in retinue(cluster, "token", "list")["tokens"]] == ["page"]
    assert "No token" in retinue(cluster, "token", "revoke", "shop", code=3)["detail"]


def test_a_rotation_under_load_with_a_failover(start_cluster, retinue, monkeypatch):
    cluster, history = start_cluster(2, write_quorum=1, tls=True, leader_returns=False, failover_ms="1m"), []
    monkeypatch.setenv("RETINUE_CA", str(cluster.ca_file))
    old = tokens.read_secret(secret_file(cluster))
    assert "No rotation" in retinue(cluster, "rotate", "--finish", code=1)["detail"]
    with Load(cluster, history, "a", clients=4, retry_s=0) as load:
        load.wait_for_writes(20)
        hashes = retinue(cluster, "rotate")["ca_hashes"]
        load.wait_for_writes(20)
    assert (len(hashes), tokens.read_secret(secret_file(cluster))) == (2, old)

    cluster.stop(["leader"])
    assert "needs leader" in retinue(cluster, "rotate", "--finish", code=1)["detail"]
    cluster.start()
    led(cluster)
    wait_for_agreement(cluster)
    assert retinue(cluster, "rotate")["ca_hashes"] == hashes
    with Load(cluster, history, "b", clients=4, retry_s=0) as load:
        load.wait_for_writes(20)
        assert retinue(cluster, "rotate", "--finish")["ca_hashes"] == hashes[1:]
        load.wait_for_writes(20)
    assert {op.outcome.name for op in history} <= {"OK", "CONDITION_FAILED"}

    new = tokens.read_secret(secret_file(cluster))
    assert ca_hash(Authority(new).pem) == ca_hash(cluster.ca_file.read_text()) == hashes[1]
    with pytest.raises(Unreachable):
        call(cluster.url("follower1"), "GET", "/health", ca=hashes[0])
    verify(cluster, history)
    files = [file for file in cluster.data_dir.rglob("*") if file.is_file() and file != secret_file(cluster)]
    assert [file for file in files if file.suffix == ".rotation" or new in file.read_bytes()] == []
