"""Servers of Redis and Valkey that copy a node: what they are told, and what they have then."""

from __future__ import annotations

import re
import time
from pathlib import Path

import pytest
import redis

from retinue import tokens
from retinue.cluster.ports import free_ports
from retinue.resp.psync import MOST_AT_ONCE
from retinue.settings import Settings
from tests.resp.psync import REDIS, VALKEY, everything, outside_server
from tests.resp.serving import Connect, Raw, encoded, in_threads
from tests.serving import Cluster, Host, Served, StartLeader, wait_until

# The lengths at which the file says a length in another way, and one that takes several pieces.
SIZES = (0, 1, 63, 64, 16_383, 16_384, 300_000)

IN_2096 = 4_000_000_000_123


# --- what is told, byte by byte ---


def file_of(talk: Raw) -> dict[bytes, tuple[bytes, int]]:
    """The keys in the file that a copy begins with, each with its value and its expiry (0: none)."""
    mark = talk.line().removeprefix(b"$EOF:")
    assert len(mark) == 40
    assert talk.read(9) == b"REDIS0009"
    rows: dict[bytes, tuple[bytes, int]] = {}
    expires_ms = 0
    while (code := talk.read(1)) != b"\xff":
        if code == b"\xfc":
            expires_ms = int.from_bytes(talk.read(8), "little")
            continue
        assert code == b"\x00"
        key = _string(talk)
        rows[key], expires_ms = (_string(talk), expires_ms), 0
    assert talk.read(8 + 40) == bytes(8) + mark
    return rows


def _string(talk: Raw) -> bytes:
    first = talk.read(1)[0]
    if first < 64:
        return talk.read(first)
    if first < 128:
        return talk.read((first - 64) * 256 + talk.read(1)[0])
    assert first == 128
    return talk.read(int.from_bytes(talk.read(4), "big"))


def begin_copy(talk: Raw) -> dict[bytes, tuple[bytes, int]]:
    """Ask for a copy as a replica does."""
    assert talk("PING") == b"+PONG"
    assert talk("REPLCONF", "listening-port", "6379") == b"+OK"
    assert talk("REPLCONF", "capa", "eof", "capa", "psync2") == b"+OK"
    assert re.fullmatch(rb"\+FULLRESYNC [0-9a-f]{40} 0", talk("PSYNC", "?", "-1"))
    return file_of(talk)


def test_a_copy_has_all_keys_and_then_every_change(start_leader: StartLeader, connect: Connect) -> None:
    served = start_leader()
    writer, replica = connect(served), connect(served)
    for size in SIZES:
        writer("SET", f"size:{size}", "x" * size)
    writer("SET", "gr\u00fc\u00df", bytes(range(256)), "PXAT", IN_2096)
    served("PUT", "/kv/json", {"value": {"a": [1, None]}})
    shown = begin_copy(replica)
    assert shown == {
        **{b"size:%d" % size: (b"x" * size, 0) for size in SIZES},
        "gr\u00fc\u00df".encode(): (bytes(range(256)), IN_2096),
        b"json": (b'{"a":[1,null]}', 0),
    }
    # What is written before the replica has loaded the file is told after it has.
    writer("SET", "size:0", "early")
    replica.send(encoded("REPLCONF", "ACK", "0"))
    writer("DEL", "size:1")
    writer("SET", "size:63", b"\r\n", "PXAT", IN_2096)
    writer("MSET", "a", "1", "b", "2")
    told = [encoded("SELECT", 0), encoded("PING"), encoded("SET", "size:0", "early"), encoded("DEL", "size:1")]
    told += [encoded("SET", "size:63", b"\r\n", "PXAT", IN_2096), encoded("SET", "a", 1), encoded("SET", "b", 2)]
    assert replica.read(len(b"".join(told))) == b"".join(told)


def test_a_tool_that_saves_the_keys_in_a_file_gets_them(start_leader: StartLeader, connect: Connect) -> None:
    served = start_leader()
    connect(served)("SET", "k", "v")
    tool = connect(served)
    assert tool("REPLCONF", "capa", "eof") == b"+OK"
    assert tool("REPLCONF", "rdb-only", "1") == b"+OK"
    tool.send(b"SYNC\r\n")
    assert file_of(tool) == {b"k": (b"v", 0)}
    assert tool.rest() == b""


def test_a_copy_is_refused_where_it_could_not_be_read(alone: Served, connect: Connect) -> None:
    talk = connect()
    assert talk("PSYNC", "?", "-1") == b"-ERR only a server that has said REPLCONF CAPA EOF can copy this node"
    begin_copy(talk)
    assert talk("PSYNC", "?", "-1") == b"-ERR this connection copies the node already"


def test_a_node_that_lacks_its_keys_is_not_copied(host: Host, connect: Connect) -> None:
    follower = host.start(Settings(role="follower", port=free_ports(1)[0], memory=True))
    talk = connect(follower)
    assert talk("REPLCONF", "capa", "eof") == b"+OK"
    assert talk("PSYNC", "?", "-1").startswith(b"-LOADING this node has still to get its keys")
    host.stop(follower)


def test_a_replica_that_reads_slowly_takes_little_memory(start_leader: StartLeader, connect: Connect) -> None:
    served = start_leader()
    writer, replica = connect(served), connect(served)
    for number in range(60):
        writer("SET", f"large:{number}", bytes(1 << 20))
    assert replica("REPLCONF", "capa", "eof") == b"+OK"
    replica.send(b"SYNC\r\n")
    wait_until(lambda: any(each.paused for each in served.resp.connections.values()))
    time.sleep(0.2)  # It would send on now, if it did not wait.
    assert max(each.held_bytes for each in served.resp.connections.values()) < 4 << 20
    assert len(file_of(replica)) == 60


def test_a_reply_that_is_due_holds_up_no_copy(start_leader: StartLeader, connect: Connect) -> None:
    served = start_leader()
    writer, replica = connect(served), connect(served)
    writer("SET", "k", "v")
    assert replica("REPLCONF", "capa", "eof") == b"+OK"
    replica.send(b"SYNC\r\n" + encoded("WAIT", 100, 0))
    assert file_of(replica) == {b"k": (b"v", 0)}


def test_few_servers_get_the_keys_at_once(start_leader: StartLeader, connect: Connect, tmp_path: Path) -> None:
    served = start_leader()
    writer = connect(served)
    for number in range(60):
        writer("SET", f"large:{number}", bytes(1 << 20))
    slow = [connect(served) for _ in range(MOST_AT_ONCE)]
    for talk in slow:
        talk("REPLCONF", "capa", "eof")
        talk.send(b"SYNC\r\n")
    wait_until(lambda: sum(each.paused for each in served.resp.connections.values()) == MOST_AT_ONCE)
    with outside_server(VALKEY, tmp_path) as server:
        server.replicaof("127.0.0.1", served.resp.port)
        refused = connect(served)
        refused("REPLCONF", "capa", "eof")
        assert refused("PSYNC", "?", "-1").startswith(b"-LOADING 4 other servers")
        assert not is_up(server)
        assert len(file_of(slow[0])) == 60
        wait_until(lambda: is_up(server), "the server has tried again")
        assert server.dbsize() == 60


# --- real servers ---


def is_up(server: redis.Redis) -> bool:
    return bool(server.info("replication")["master_link_status"] == "up")


@pytest.mark.parametrize("program", [VALKEY, REDIS])
def test_a_real_server_has_everything_while_clients_write(
    new_cluster: Cluster, connect: Connect, tmp_path: Path, program: str
) -> None:
    """Clients write, delete and let values expire before, during and after the copy."""
    connections = [connect(new_cluster.leader) for _ in range(4)]
    ends_s = time.monotonic() + 2

    def work(number: int) -> None:
        if number == 4:
            server.replicaof("127.0.0.1", port)
            return
        talk, turn = connections[number], 0
        while time.monotonic() < ends_s or turn < 200:
            turn += 1
            key = f"copied:{number}:{turn % 150}"
            talk("SET", key, bytes([turn % 256]) * turn, *(("PX", 600_000 + turn) if turn % 3 else ()))
            if turn % 5 == 0:
                talk("DEL", f"copied:{number}:{turn * 7 % 150}")
            talk("SET", f"brief:{number}", "x", "PX", 5)

    port = new_cluster.leader.resp.port
    with outside_server(program, tmp_path) as server:
        server.set("old", "of the server itself")
        in_threads(work, 5)
        brief = [f"brief:{number}" for number in range(4)]
        wait_until(lambda: connections[0]("EXISTS", *brief) == b":0", "the brief values have ended")
        connections[0]("SET", "marker", program)
        wait_until(lambda: server.get("marker") == program.encode(), "the last write is there")
        with redis.Redis(port=port) as ours:
            here, there = everything(ours), everything(server)
        assert len(here) > 300
        assert there == here
        server.replicaof("NO", "ONE")
        assert server.set("marker", "its own", get=True) == program.encode()


def test_a_follower_can_be_copied_too(cluster: Cluster, connect: Connect, tmp_path: Path) -> None:
    talk = connect(cluster.leader)
    with outside_server(VALKEY, tmp_path) as server:
        server.replicaof("127.0.0.1", cluster.followers[0].resp.port)
        wait_until(lambda: is_up(server))
        talk("SET", "through a follower", "1")
        wait_until(lambda: server.get("through a follower") == b"1")


def test_a_token_lets_a_server_copy(start_leader: StartLeader, connect: Connect, tmp_path: Path) -> None:
    file = tmp_path / "tokens"
    reader, writer = tokens.create(file, "read"), tokens.create(file, "write")
    served = start_leader(token_file=file)
    talk = connect(served)
    assert talk("PSYNC", "?", "-1") == b"-NOAUTH Authentication required."
    talk("AUTH", writer)
    talk("SET", "secret", "1")
    with outside_server(VALKEY, tmp_path, primaryauth=reader) as server:
        server.replicaof("127.0.0.1", served.resp.port)
        wait_until(lambda: is_up(server))
        assert server.get("secret") == b"1"
