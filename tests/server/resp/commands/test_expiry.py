"""TTL expiry: what HTTP and Redis reads return, what the leader deletes, and what it tracks."""

import time

from tests.server.resp.serving import Connect, Raw, encoded
from tests.serving import Host, Served, StartLeader
from tests.waiting import wait_until


def stop_expiry(served: Served, host: Host) -> None:
    """Stop active expiry, so that expired values stay in place."""

    async def stop() -> None:
        served.node.expiry.stop()

    host.run(stop())


def test_an_expired_value_is_absent_over_http_and_redis_before_it_is_deleted(
    host: Host, start_leader: StartLeader, connect: Connect
) -> None:
    served = start_leader()
    stop_expiry(served, host)
    conn = connect(served)
    conn("SET", "a", "1", "PX", "1")
    conn("SET", "b", "1")
    time.sleep(0.01)
    assert conn("GET", "a") == b"$-1"
    assert conn("TTL", "a") == b":-2"
    assert conn("EXISTS", "a", "b") == b":1"
    assert conn("KEYS", "*") == b"*1\r\n$1\r\nb"
    assert conn("SCAN", "0") == b"*2\r\n$1\r\n0\r\n*1\r\n$1\r\nb"
    assert [conn("RANDOMKEY") for _ in range(5)] == [b"$1\r\nb"] * 5
    for path in ("/kv/a", "/kv/a?read=strong", "/kv/a?read=local", "/kv/a?min_version=1.1"):
        assert served("GET", path).status == 404
    assert [item["key"] for item in served("GET", "/kv").json()["items"]] == ["b"]
    assert list(served("GET", "/dump").json()) == ["b"]
    assert conn("DBSIZE") == b":2"


def test_writes_treat_an_expired_value_as_absent(host: Host, start_leader: StartLeader, connect: Connect) -> None:
    served = start_leader()
    stop_expiry(served, host)
    conn = connect(served)

    def set_expired(key: str) -> None:
        conn("SET", key, "41", "PX", "1")
        time.sleep(0.005)

    for key, command, reply in (
        ("a", ("INCR", "a"), b":1"),
        ("b", ("SET", "b", "v", "NX"), b"+OK"),
        ("c", ("DEL", "c"), b":0"),
        ("d", ("PERSIST", "d"), b":0"),
        ("e", ("APPEND", "e", "x"), b":1"),
        ("f", ("SET", "f", "v", "KEEPTTL"), b"+OK"),
    ):
        set_expired(key)
        assert conn(*command) == reply
    assert conn("TTL", "a") == conn("TTL", "b") == conn("TTL", "f") == b":-1"
    set_expired("g")
    assert served("DELETE", "/kv/g").status == 404
    set_expired("h")
    assert served("PUT", "/kv/h", {"value": 1}, {"If-None-Match": "*"}).status == 200
    set_expired("i")
    assert served("PUT", "/kv/i", {"value": 1}, {"If-Match": "*"}).status == 412


def test_a_put_over_http_clears_the_ttl(conn: Raw, alone: Served) -> None:
    conn("SET", "stay", "1", "EX", "100")
    assert alone("PUT", "/kv/stay", {"value": "2"}).status == 200
    assert conn("TTL", "stay") == b":-1"


def test_expired_values_are_deleted_and_renewed_ones_are_not(start_leader: StartLeader, connect: Connect) -> None:
    served = start_leader()
    conn = connect(served)
    conn.send(b"".join([encoded("SET", f"brief:{n}", "x", "PX", "50") for n in range(300)]))
    assert all(conn.reply() == b"+OK\r\n" for _ in range(300))
    conn("SET", "rewritten", "x", "PX", "50")
    conn("SET", "rewritten", "y")
    # On a busy machine the value may expire before the next command: then retry.
    for change, done in (
        (("PEXPIRE", "prolonged", "100000"), b":1"),
        (("PERSIST", "kept"), b":1"),
        (("INCR", "counted"), b":2"),
    ):
        wait_until(lambda: conn("SET", change[1], "1", "PX", "50") == b"+OK" and conn(*change) == done)  # noqa: B023
    wait_until(lambda: conn("DBSIZE") == b":3")
    assert conn("MGET", "prolonged", "kept", "rewritten", "counted") == b"*4\r\n$1\r\n1\r\n$1\r\n1\r\n$1\r\ny\r\n$-1"
    assert served.node.expiry.deleted >= 301
    assert b"expired_keys:" in conn("INFO", "stats")


def test_deleted_keys_are_not_tracked(start_leader: StartLeader, connect: Connect) -> None:
    served = start_leader()
    conn = connect(served)
    for start in range(0, 2000, 1000):
        names = [f"session:{n}" for n in range(start, start + 1000)]
        conn.send(b"".join([encoded("SET", name, "x", "EX", "100000") for name in names] + [encoded("DEL", *names)]))
        assert [conn.reply() for _ in range(1001)][-1] == b":1000\r\n"
    assert served.node.replica.log.rows.ttl_count == 0
    assert served.node.replica.log.rows.ttl_index.take(1 << 62, 1) == []


def test_a_key_is_tracked_once(start_leader: StartLeader, connect: Connect) -> None:
    served = start_leader()
    conn = connect(served)
    conn.send(b"".join([encoded("SET", "one", n, "EX", 100_000 - n) for n in range(2000)]))
    assert all(conn.reply() == b"+OK\r\n" for _ in range(2000))
    assert served.node.replica.log.rows.ttl_count == 1
    assert abs(int(conn("TTL", "one")[1:]) - 98_001) <= 2
