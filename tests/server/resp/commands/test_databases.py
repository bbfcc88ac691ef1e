"""Databases and binary keys, beyond what `test_differential.py` compares with Valkey."""

from contextlib import ExitStack

import pytest
import redis

from retinue.core.keyspace.names import KEY_BYTES
from retinue.server.resp.keys import PASSED_KEYS
from tests.server.resp.psync import VALKEY, everything, external_server, port_of
from tests.server.resp.serving import encoded
from tests.waiting import wait_until


@pytest.fixture
def databases():
    with ExitStack() as stack:
        yield lambda port, *numbers: [stack.enter_context(redis.Redis(port=port, db=db)) for db in numbers]


def pipeline(conn, commands):
    conn.send(b"".join(encoded(*command.split()) for command in commands.split(";")))
    return [conn.reply().strip() for _ in commands.split(";")]


@pytest.mark.parametrize(
    "first", ["SET a 1", "SET a 1;SET a 2", "INCR a", "SETEX a 99 1", "RPUSH a 1", "SET a " + "v" * 20_000], ids=len
)
def test_each_kind_of_first_write_commits_the_flag_and_no_read_does(start_leader, connect, first):
    served = start_leader()
    conn = connect(served)
    assert pipeline(conn, "SET z 1;SELECT 1;GET a;DEL a;FLUSHDB;DBSIZE")[2:] == [b"$-1", b":0", b"+OK", b":0"]
    assert not served.node.names.is_committed
    pipeline(conn, first)
    assert served.node.names.is_committed
    assert pipeline(conn, "EXISTS a;RESET;EXISTS a;EXISTS z") == [b":1", b"+RESET", b":0", b":1"]


def test_a_key_that_equals_a_stored_name_is_another_key(start_leader, databases):
    served = start_leader()
    zero, one = databases(served.resp.port, 0, 1)
    one.set("a", "one")
    name = served.node.names.databases[1].name_of(b"a").encode()
    assert (zero.get(name), zero.set(name, 1), zero.incr(name), zero.get(name)) == (None, True, 2, b"2")
    assert (zero.keys(name[:4] + b"*"), zero.keys(name), zero.dbsize(), one.get("a")) == ([name], [name], 1, b"one")


@pytest.mark.parametrize("settings", [{}, {"value_limit_bytes": 1024}])
def test_the_longest_key(start_leader, connect, settings):
    conn = connect(start_leader(**settings))
    key = b"\xff" * min(KEY_BYTES, settings.get("value_limit_bytes", KEY_BYTES))
    assert (conn("SET", key, 1), conn("RANDOMKEY").endswith(key)) == (b"+OK", True)
    assert b"at most %d bytes" % len(key) in conn("SET", key + b"k", 1)


def test_clients_that_wait_from_before_the_flag_see_the_first_write(new_cluster, connect):
    writer, popper, reader, watcher = map(connect, [new_cluster.leader, new_cluster.leader, *new_cluster.followers])
    for conn in writer, popper, reader, watcher:
        conn("SELECT", 2)
    watcher("WATCH", "s")
    popper.send(encoded("BLPOP", b"\xff", 0))
    reader.send(encoded("XREAD", "BLOCK", 0, "STREAMS", "s", "$"))
    for conn in writer, connect(new_cluster.followers[0]):
        wait_until(lambda conn=conn: b"blocked_clients:1" in conn("INFO", "clients"))
    writer("RPUSH", b"\xff", "job"), writer("XADD", "s", 1, "f", "news")
    assert popper.reply() == encoded(b"\xff", "job")
    assert b"news" in reader.reply()
    assert pipeline(watcher, "MULTI;PING;EXEC")[-1] == b"*-1"


def test_a_flush_leaves_the_receipt_of_another_database(start_leader, databases):
    served = start_leader(pop_receipt_ms=600_000)
    cache, jobs = databases(served.resp.port, 0, 1)
    cache.set("page", 1), jobs.rpush("q", "job"), jobs.blpop("q"), cache.flushdb()
    assert served.node.replica.log.has_pop_receipts


def test_a_refused_transaction_selects_nothing(start_leader, connect):
    conn = connect(start_leader(batch_limit=1))
    assert pipeline(conn, "MULTI;SELECT 1;SET a 1;SET b 1;EXEC")[-1].startswith(b"-ERR")
    assert b" db=0 " in conn("CLIENT", "INFO")
    assert pipeline(conn, "MULTI;SELECT 1;SET a 1;EXEC;INCR a")[-1] == b":2"
    assert b" db=1 " in conn("CLIENT", "INFO")


@pytest.mark.parametrize("numbers", [(0, 1, 2), (1, 2, 0)])
def test_databases_of_very_different_sizes(start_leader, databases, connect, numbers):
    served = start_leader(entry_limit_bytes=4 << 20)
    small, medium, large = clients = databases(served.resp.port, *numbers)
    counts = 30, 1500, PASSED_KEYS + 1000
    for client, count in zip(clients, counts, strict=True):
        for start in range(0, count, 1000):
            client.mset(dict.fromkeys(range(start, min(count, start + 1000)), "v"))
    small.expire(0, 1000)
    assert small.info("keyspace") == {
        f"db{db}": {"keys": count, "expires": count == 30, "avg_ttl": 0}
        for db, count in zip(numbers, counts, strict=True)
    }
    for _ in range(2):  # Without the ordered index, and with it.
        for client, count in zip(clients, counts, strict=True):
            assert int(client.randomkey()) < count
            assert sorted(map(int, client.scan_iter(count=count // 4))) == [*range(count)]
        assert len(small.keys()) == 30
    before = served.last_version
    assert pipeline(connect(served), f"SELECT {numbers[2]};FLUSHDB;SET later 1") == [b"+OK"] * 3
    assert served.last_version > before + 2, "the flush took several entries"
    small.flushdb()
    assert (small.dbsize(), medium.dbsize(), large.keys()) == (0, 1500, [b"later"])


def test_valkey_replicates_all_databases(start_leader, databases, tmp_path):
    def write(turn):
        for client in ours:
            client.set(b"\xff" + turn, turn, ex=1000), client.rpush(b"", turn), client.xadd(turn, {"f": "v" * 16378})
        ours[0].set(b"moved" + turn, 1), ours[0].move(b"moved" + turn, 15)

    served = start_leader()
    ours = databases(served.resp.port, 0, 1, 15)
    write(b"snapshot")
    with external_server(VALKEY, tmp_path) as valkey:
        theirs = databases(port_of(valkey), 0, 1, 15)
        valkey.replicaof("127.0.0.1", served.resp.port)
        wait_until(lambda: valkey.info("replication")["master_link_status"] == "up")
        ours[1].flushdb()
        write(b"stream")
        wait_until(lambda: theirs[2].exists("movedstream"))
        wait_until(lambda: [*map(everything, theirs)] == [*map(everything, ours)])


def test_long_keys_that_expire_together_are_deleted(start_leader, databases):
    (client,) = databases(start_leader(entry_limit_bytes=4 << 20).resp.port, 1)
    with client.pipeline(transaction=False) as writes:
        for number in range(60):
            writes.set(b"%d" % number + bytes(60_000), "v", pxat=1)
        writes.execute()
    wait_until(lambda: client.dbsize() == 0)


def test_few_keys_that_exceed_an_entry_are_flushed(start_leader, databases):
    served = start_leader(entry_limit_bytes=4 << 20)
    zero, one = databases(served.resp.port, 0, 1)
    for number in range(20):
        zero.set(number, "v"), one.set(b"%d" % number + bytes(60_000), "v")
    before = served.last_version
    one.flushdb()
    assert (zero.dbsize(), one.dbsize(), served.last_version > before + 1) == (20, 0, True)
