"""PSYNC: the replication stream, and what real Redis and Valkey replicas hold afterwards."""

import re
import time
from contextlib import closing
from pathlib import Path
from urllib.parse import urlsplit

import pytest
import redis

from retinue import LocalCluster, tokens
from retinue.client.blocking import call
from retinue.plumbing.ports import free_ports
from retinue.plumbing.settings import Settings
from retinue.server.resp.replication.psync import MAX_FULL_SYNCS
from tests.server.resp.psync import REDIS, VALKEY, everything, external_server
from tests.server.resp.serving import Connect, Raw, encoded, in_threads
from tests.serving import Cluster, Host, Served, StartLeader, read_all, wait_until

# The sizes at which the RDB length encoding changes, and one that takes several chunks.
SIZES = (0, 1, 63, 64, 16_383, 16_384, 300_000)

IN_2096 = 4_000_000_000_123


# --- the stream, byte by byte ---


def read_rdb(conn: Raw) -> dict[bytes, tuple[bytes, int]]:
    """Read the RDB file of a full sync: each key with its value and its expiry (0: none)."""
    mark = conn.line().removeprefix(b"$EOF:")
    assert len(mark) == 40
    assert conn.read(9) == b"REDIS0009"
    rows: dict[bytes, tuple[bytes, int]] = {}
    expires_ms = 0
    while (code := conn.read(1)) != b"\xff":
        if code == b"\xfc":
            expires_ms = int.from_bytes(conn.read(8), "little")
            continue
        assert code == b"\x00"
        key = _string(conn)
        rows[key], expires_ms = (_string(conn), expires_ms), 0
    assert conn.read(8 + 40) == bytes(8) + mark
    return rows


def _string(conn: Raw) -> bytes:
    first = conn.read(1)[0]
    if first < 64:
        return conn.read(first)
    if first < 128:
        return conn.read((first - 64) * 256 + conn.read(1)[0])
    assert first == 128
    return conn.read(int.from_bytes(conn.read(4), "big"))


def full_sync(conn: Raw) -> dict[bytes, tuple[bytes, int]]:
    """Request a full sync as a replica does."""
    assert conn("PING") == b"+PONG"
    assert conn("REPLCONF", "listening-port", "6379") == b"+OK"
    assert conn("REPLCONF", "capa", "eof", "capa", "psync2") == b"+OK"
    assert re.fullmatch(rb"\+FULLRESYNC [0-9a-f]{40} 0", conn("PSYNC", "?", "-1"))
    return read_rdb(conn)


def test_a_replica_gets_all_keys_and_then_every_change(start_leader: StartLeader, connect: Connect) -> None:
    served = start_leader()
    writer, replica = connect(served), connect(served)
    for size in SIZES:
        writer("SET", f"size:{size}", "x" * size)
    writer("SET", "gr\u00fc\u00df", bytes(range(256)), "PXAT", IN_2096)
    served("PUT", "/kv/json", {"value": {"a": [1, None]}})
    snapshot = full_sync(replica)
    assert snapshot == {
        **{b"size:%d" % size: (b"x" * size, 0) for size in SIZES},
        "gr\u00fc\u00df".encode(): (bytes(range(256)), IN_2096),
        b"json": (b'{"a":[1,null]}', 0),
    }
    # What is written before the replica has loaded the file is sent after it has.
    writer("SET", "size:0", "early")
    replica.send(encoded("REPLCONF", "ACK", "0"))
    writer("DEL", "size:1")
    writer("SET", "size:63", b"\r\n", "PXAT", IN_2096)
    writer("MSET", "a", "1", "b", "2")
    expected = [encoded("SELECT", 0), encoded("PING"), encoded("SET", "size:0", "early"), encoded("DEL", "size:1")]
    expected += [encoded("SET", "size:63", b"\r\n", "PXAT", IN_2096), encoded("SET", "a", 1), encoded("SET", "b", 2)]
    assert replica.read(len(b"".join(expected))) == b"".join(expected)


def test_a_tool_that_saves_the_keys_in_a_file_gets_them(start_leader: StartLeader, connect: Connect) -> None:
    served = start_leader()
    connect(served)("SET", "k", "v")
    tool = connect(served)
    assert tool("REPLCONF", "capa", "eof") == b"+OK"
    assert tool("REPLCONF", "rdb-only", "1") == b"+OK"
    tool.send(b"SYNC\r\n")
    assert read_rdb(tool) == {b"k": (b"v", 0)}
    assert tool.rest() == b""


def test_psync_is_refused_without_capa_eof_and_during_a_sync(alone: Served, connect: Connect) -> None:
    conn = connect()
    assert conn("PSYNC", "?", "-1") == b"-ERR replication from this node requires REPLCONF CAPA EOF"
    full_sync(conn)
    assert conn("PSYNC", "?", "-1") == b"-ERR this connection is already a replica"


def test_psync_is_refused_on_a_node_that_has_not_caught_up(host: Host, connect: Connect) -> None:
    follower = host.start(Settings(role="follower", port=free_ports(1)[0], memory=True))
    conn = connect(follower)
    assert conn("REPLCONF", "capa", "eof") == b"+OK"
    assert conn("PSYNC", "?", "-1").startswith(b"-LOADING this node has not caught up with the leader")
    host.stop(follower)


def test_a_replica_that_reads_slowly_takes_little_memory(start_leader: StartLeader, connect: Connect) -> None:
    served = start_leader()
    writer, replica = connect(served), connect(served)
    for number in range(60):
        writer("SET", f"large:{number}", bytes(1 << 20))
    assert replica("REPLCONF", "capa", "eof") == b"+OK"
    replica.send(b"SYNC\r\n")
    wait_until(lambda: any(each.write_paused for each in served.resp.connections.values()))
    time.sleep(0.2)  # It would keep sending now, if it did not wait.
    assert max(each.buffered_bytes for each in served.resp.connections.values()) < 4 << 20
    assert len(read_rdb(replica)) == 60


def test_a_pending_reply_does_not_block_a_full_sync(start_leader: StartLeader, connect: Connect) -> None:
    served = start_leader()
    writer, replica = connect(served), connect(served)
    writer("SET", "k", "v")
    assert replica("REPLCONF", "capa", "eof") == b"+OK"
    replica.send(b"SYNC\r\n" + encoded("WAIT", 100, 0))
    assert read_rdb(replica) == {b"k": (b"v", 0)}


def test_concurrent_full_syncs_are_limited(start_leader: StartLeader, connect: Connect, tmp_path: Path) -> None:
    served = start_leader()
    writer = connect(served)
    for number in range(60):
        writer("SET", f"large:{number}", bytes(1 << 20))
    slow = [connect(served) for _ in range(MAX_FULL_SYNCS)]
    for conn in slow:
        conn("REPLCONF", "capa", "eof")
        conn.send(b"SYNC\r\n")
    wait_until(lambda: sum(each.write_paused for each in served.resp.connections.values()) == MAX_FULL_SYNCS)
    with external_server(VALKEY, tmp_path) as server:
        server.replicaof("127.0.0.1", served.resp.port)
        refused = connect(served)
        refused("REPLCONF", "capa", "eof")
        assert refused("PSYNC", "?", "-1").startswith(b"-LOADING 4 other replicas")
        assert not is_up(server)
        assert len(read_rdb(slow[0])) == 60
        wait_until(lambda: is_up(server), "the server has tried again")
        assert server.dbsize() == 60


# --- real servers ---


def is_up(server: redis.Redis) -> bool:
    return bool(server.info("replication")["master_link_status"] == "up")


@pytest.mark.parametrize("program", [pytest.param(VALKEY, marks=pytest.mark.slow), REDIS])
def test_a_real_server_has_everything_while_clients_write(
    new_cluster: Cluster, connect: Connect, tmp_path: Path, program: str
) -> None:
    """Clients write, delete and let values expire before, during and after the full sync."""
    connections = [connect(new_cluster.leader) for _ in range(4)]
    ends_s = time.monotonic() + 2

    def work(number: int) -> None:
        if number == 4:
            server.replicaof("127.0.0.1", port)
            return
        conn, turn = connections[number], 0
        while time.monotonic() < ends_s or turn < 200:
            turn += 1
            key = f"synced:{number}:{turn % 150}"
            conn("SET", key, bytes([turn % 256]) * turn, *(("PX", 600_000 + turn) if turn % 3 else ()))
            if turn % 5 == 0:
                conn("DEL", f"synced:{number}:{turn * 7 % 150}")
            conn("SET", f"brief:{number}", "x", "PX", 5)

    port = new_cluster.leader.resp.port
    with external_server(program, tmp_path) as server:
        server.set("old", "of the server itself")
        in_threads(work, 5)
        brief = [f"brief:{number}" for number in range(4)]
        wait_until(lambda: connections[0]("EXISTS", *brief) == b":0", "the brief values have expired")
        connections[0]("SET", "marker", program)
        wait_until(lambda: server.get("marker") == program.encode(), "the last write is there")
        with redis.Redis(port=port) as ours:
            here, there = everything(ours), everything(server)
        assert len(here) > 300
        assert there == here
        server.replicaof("NO", "ONE")
        assert server.set("marker", "its own", get=True) == program.encode()


def test_a_follower_serves_psync_too(cluster: Cluster, connect: Connect, tmp_path: Path) -> None:
    conn = connect(cluster.leader)
    with external_server(VALKEY, tmp_path) as server:
        server.replicaof("127.0.0.1", cluster.followers[0].resp.port)
        wait_until(lambda: is_up(server))
        conn("SET", "through a follower", "1")
        wait_until(lambda: server.get("through a follower") == b"1")


@pytest.mark.slow
def test_a_follower_that_installs_a_snapshot_ends_a_full_sync_with_a_warning(tmp_path: Path) -> None:
    with LocalCluster(3, directory=tmp_path, log_retention=100) as nodes, redis.from_url(nodes.redis_url) as writer:
        follower = nodes.followers[0]
        for batch in range(40):
            writer.mset({f"{batch}:{number}": "x" * 1000 for number in range(500)})
        nodes.wait_for_replication()
        with closing(Raw(urlsplit(follower.redis_url).port)) as replica:
            assert replica("REPLCONF", "capa", "eof") == b"+OK"
            replica.send(b"SYNC\r\n")
            assert replica.line().startswith(b"$EOF:")
            nodes.isolate(follower)
            behind = call(follower.url, "GET", "/status").json()["trusted"]
            while call(nodes.leader.url, "GET", "/status").json()["floor"] <= behind:
                writer.set("other", "x" * 100_000)
            nodes.heal()
            read_all(replica.socket)
    logs = "".join(file.read_text() for file in tmp_path.rglob("*.log"))
    assert "needs a new full sync: the node installed a snapshot" in logs
    assert "Traceback" not in logs


def test_a_read_token_allows_psync(start_leader: StartLeader, connect: Connect, tmp_path: Path) -> None:
    file = tmp_path / "tokens"
    reader, writer = tokens.create(file, "read"), tokens.create(file, "write")
    served = start_leader(token_file=file)
    conn = connect(served)
    assert conn("PSYNC", "?", "-1") == b"-NOAUTH Authentication required."
    conn("AUTH", writer)
    conn("SET", "secret", "1")
    with external_server(VALKEY, tmp_path, primaryauth=reader) as server:
        server.replicaof("127.0.0.1", served.resp.port)
        wait_until(lambda: is_up(server))
        assert server.get("secret") == b"1"
