"""MULTI, EXEC and WATCH: all or nothing, alone and among other writers of the same keys."""

from pathlib import Path

import pytest

from retinue import tokens
from tests.server.resp.serving import Connect, Raw, encoded, in_threads
from tests.serving import Cluster, StartLeader
from tests.waiting import wait_until

pytestmark = pytest.mark.main

ABORTED = "-EXECABORT Transaction discarded because of previous errors."

# What is sent, and what Redis 7.0 replies as well.
CONVERSATION = [
    ("EXEC", "-ERR EXEC without MULTI"),
    ("DISCARD", "-ERR DISCARD without MULTI"),
    ("MULTI", "+OK"),
    ("INCR t:a", "+QUEUED"),
    ("GET t:a", "+QUEUED"),
    ("SET t:b x PX 100000", "+QUEUED"),
    ("INCR t:b", "+QUEUED"),
    ("APPEND t:b y", "+QUEUED"),
    ("MGET t:a t:b t:c", "+QUEUED"),
    ("DEL t:a t:c", "+QUEUED"),
    ("EXISTS t:a t:b", "+QUEUED"),
    ("GET t:a", "+QUEUED"),
    ("PERSIST t:b", "+QUEUED"),
    (
        "EXEC",
        (
            "*10\r\n:1\r\n$1\r\n1\r\n+OK\r\n-ERR value is not an integer or out of range\r\n:2\r\n"
            "*3\r\n$1\r\n1\r\n$2\r\nxy\r\n$-1\r\n:1\r\n:1\r\n$-1\r\n:1"
        ),
    ),
    ("TTL t:b", ":-1"),
    ("MULTI", "+OK"),
    ("EXEC", "*0"),
    ("MULTI", "+OK"),
    ("MULTI", "-ERR MULTI calls can not be nested"),
    ("WATCH t:a", "-ERR WATCH inside MULTI is not allowed"),
    ("SET t:a 5", "+QUEUED"),
    ("GET", "-ERR wrong number of arguments for 'get' command"),
    ("EXEC", ABORTED),
    ("GET t:a", "$-1"),
    ("MULTI", "+OK"),
    ("SET t:a 5", "+QUEUED"),
    ("NOSUCH", "-ERR unknown command 'NOSUCH', with args beginning with: "),
    ("EXEC", ABORTED),
    ("GET t:a", "$-1"),
    ("MULTI", "+OK"),
    ("SET t:a 5", "+QUEUED"),
    ("DISCARD", "+OK"),
    ("MULTI", "+OK"),
    ("SET t:a 5", "+QUEUED"),
    ("RESET", "+RESET"),
    ("GET t:a", "$-1"),
    ("WATCH t:b t:a", "+OK"),
    ("SET t:b 1", "+OK"),
    ("MULTI", "+OK"),
    ("SET t:b 2", "+QUEUED"),
    ("EXEC", "*-1"),
    ("WATCH t:b", "+OK"),
    ("MULTI", "+OK"),
    ("INCR t:b", "+QUEUED"),
    ("EXEC", "*1\r\n:2"),
    ("WATCH t:b", "+OK"),
    ("SET t:b 5", "+OK"),
    ("UNWATCH", "+OK"),
    ("MULTI", "+OK"),
    ("INCR t:b", "+QUEUED"),
    ("EXEC", "*1\r\n:6"),
]


def test_a_long_conversation(conn: Raw) -> None:
    for sent, expected in CONVERSATION:
        assert (sent, conn(*sent.split()).decode()) == (sent, expected)


def transaction(conn: Raw, *commands: tuple[object, ...]) -> bytes:
    """The reply to the EXEC of these commands, sent in one go as clients do."""
    conn.send(b"".join([encoded(*map(str, command)) for command in (("MULTI",), *commands, ("EXEC",))]))
    return [conn.reply() for _ in range(len(commands) + 2)][-1]


def test_a_sum_over_several_keys_stays_the_same_for_all_clients(cluster: Cluster, connect: Connect) -> None:
    connections = [connect(cluster.leader) for _ in range(6)]
    accounts = [f"account:{number}" for number in range(3)]
    connections[0]("MSET", *[part for name in accounts for part in (name, "100")])

    def work(number: int) -> None:
        conn = connections[number]
        for turn in range(25):
            if number == 0:
                shown = transaction(conn, *[("GET", name) for name in accounts])
                assert sum(map(int, shown.split(b"\r\n")[2::2])) == 300
            else:
                giving, taking = accounts[turn % 3], accounts[(turn + number) % 3]
                reply = transaction(conn, ("DECRBY", giving, number), ("INCRBY", taking, number))
                assert reply.startswith(b"*2\r\n:")

    in_threads(work, len(connections))
    assert sum(map(int, connections[0]("MGET", *accounts).split(b"\r\n")[2::2])) == 300


def test_many_clients_that_count_one_key_share_their_commits(cluster: Cluster, connect: Connect) -> None:
    """The pattern of a per-minute rate limiter."""
    connections = [connect(cluster.leader) for _ in range(10)]
    before = cluster.leader.last_version
    seen: list[int] = []

    def work(number: int) -> None:
        for _ in range(20):
            reply = transaction(connections[number], ("INCR", "limit"), ("EXPIRE", "limit", 60))
            first, second = reply.split(b"\r\n")[1:3]
            assert second == b":1"
            seen.append(int(first[1:]))

    in_threads(work, len(connections))
    assert sorted(seen) == list(range(1, 201))
    assert cluster.leader.last_version - before < 150


def test_watched_keys_make_a_read_and_a_write_one_step(cluster: Cluster, connect: Connect) -> None:
    connections = [connect(cluster.leader) for _ in range(4)]

    def work(number: int) -> None:
        conn, done = connections[number], 0
        while done < 10:
            conn("WATCH", "watched")
            value = conn("GET", "watched").split(b"\r\n")
            following = int(value[1]) + 1 if len(value) > 1 else 1
            done += transaction(conn, ("SET", "watched", following), ("SET", f"by:{number}", done)) != b"*-1\r\n"

    in_threads(work, len(connections))
    assert connections[0]("GET", "watched") == b"$2\r\n40"


def test_a_follower_reads_in_transactions_and_refuses_writes(cluster: Cluster, connect: Connect) -> None:
    leader, follower = connect(cluster.leader), connect(cluster.followers[0])
    assert leader("MSET", "f:a", "1", "f:b", "2") == b"+OK"
    wait_until(lambda: follower("EXISTS", "f:a", "f:b") == b":2")
    assert transaction(follower, ("GET", "f:a"), ("GET", "f:b")) == b"*2\r\n$1\r\n1\r\n$1\r\n2\r\n"
    follower("MULTI")
    assert follower("INCR", "f:a").startswith(b"-READONLY")
    assert follower("EXEC").startswith(b"-EXECABORT")


def test_nothing_runs_by_itself_after_a_refused_transaction(
    start_leader: StartLeader, connect: Connect, tmp_path: Path
) -> None:
    file = tmp_path / "tokens"
    token = tokens.create(file, "write")
    conn = connect(start_leader(token_file=file))
    assert transaction(conn, ("AUTH", token), ("INCR", "k")).startswith(b"-EXECABORT")
    assert conn("AUTH", token) == b"+OK"
    assert conn("GET", "k") == b"$-1"


def test_a_transaction_has_the_limits_of_a_batch(start_leader: StartLeader, connect: Connect) -> None:
    conn = connect(start_leader(batch_limit=2, value_limit_bytes=1000, batch_limit_bytes=2000))
    assert transaction(conn, *[("SET", key, "v") for key in "abc"]).startswith(b"-ERR a batch has at most 2 ")
    assert transaction(conn, *[("APPEND", key, "x" * 600) for key in "abcd"]).startswith(b"-EXECABORT")
    assert transaction(conn, ("INFO",), ("SET", "a", "v")).startswith(b"-EXECABORT")
    assert conn("DBSIZE") == b":0"
    assert transaction(conn, ("SET", "a", "v"), ("SET", "b", "v")) == b"*2\r\n+OK\r\n+OK\r\n"


def test_the_reply_to_a_transaction_is_bounded(start_leader: StartLeader, connect: Connect) -> None:
    conn = connect(start_leader(entry_limit_bytes="8MiB"))
    assert conn("MSET", "large", "x" * 1_000_000, "other", "v") == b"+OK"
    for key in ("large", "other"):
        reads = [("GET", "large")] * 70
        assert transaction(conn, ("SET", key, "new", "GET"), ("SET", key, "x" * 1_000_000), *reads)[:5] == b"-ERR "
    assert conn("GET", "other") == b"$1\r\nv"


def test_a_watch_notices_a_key_that_came_and_went_in_one_step(start_leader: StartLeader, connect: Connect) -> None:
    served = start_leader()
    watcher, writer = connect(served), connect(served)
    for commands, is_noticed in (
        ([("SET", "z", 1), ("DEL", "z")], True),
        ([("EVAL", "redis.call('RPUSH', 'z', 1) redis.call('LPOP', 'z')", 0)], True),
        ([("SET", "z", 1), ("RENAME", "z", "y")], True),
        ([("DEL", "z"), ("LPOP", "z"), ("SINTERSTORE", "z", "none"), ("SINTERSTORE", "z", "none")], False),
    ):
        watcher("WATCH", "z")
        transaction(writer, *commands)
        assert (transaction(watcher, ("SET", "other", 1)) == b"*-1\r\n") == is_noticed, commands


def test_watched_keys_have_a_limit(start_leader: StartLeader, connect: Connect) -> None:
    conn = connect(start_leader(value_limit_bytes=1000, batch_limit_bytes=2000))
    keys = [f"{number}".ljust(600, "k") for number in range(4)]
    assert [conn("WATCH", key)[:4] for key in [*keys[:3], keys[0], *keys[3:]]] == [
        b"+OK",
        b"+OK",
        b"+OK",
        b"+OK",
        b"-ERR",
    ]
    assert conn("UNWATCH") == b"+OK"
    assert conn("WATCH", keys[3]) == b"+OK"
