"""Read-modify-write commands from many clients, racing with other writers of the same keys."""

import time

import pytest

from tests.server.resp.serving import Connect, encoded, in_threads, scanned
from tests.serving import Client, Served


def test_every_increment_counts_once_and_is_seen_by_what_follows(slow: Served, connect: Connect) -> None:
    clients, each = 8, 60
    connections = [connect(slow) for _ in range(clients)]
    seen: list[list[int]] = [[] for _ in range(clients)]

    def count(number: int) -> None:
        conn = connections[number]
        for turn in range(each):
            if turn % 3:
                seen[number].append(int(conn("INCR", "hot")[1:]))
            else:
                conn.send(encoded("INCR", "hot") * 2 + encoded("GET", "hot"))
                first, second = int(conn.reply()[1:]), int(conn.reply()[1:])
                shown = int(conn.reply().split(b"\r\n")[1])
                assert first < second <= shown
                seen[number] += [first, second]

    in_threads(count, clients)
    numbers = [number for found in seen for number in found]
    assert sorted(numbers) == list(range(1, len(numbers) + 1))
    # Each client's values increase, because each of its commands started after the previous reply.
    assert all(found == sorted(found) for found in seen)


def test_a_hot_counter_costs_far_fewer_versions_than_increments(slow: Served, connect: Connect) -> None:
    conn = connect(slow)
    before = slow.last_version
    conn.send(encoded("INCR", "cheap") * 1000)
    assert [conn.reply() for _ in range(1000)] == [b":%d\r\n" % n for n in range(1, 1001)]
    assert slow.last_version - before < 100


def test_set_and_expire_in_a_pipeline_cost_one_version_per_key(slow: Served, connect: Connect) -> None:
    """Only the first `EXPIRE` of the pipeline waits; from then on both commands on a key are written together."""
    conn = connect(slow)
    before, began_s = slow.last_version, time.monotonic()
    conn.send(
        b"".join([encoded("SET", f"timed:{n}", n) + encoded("EXPIRE", f"timed:{n}", 1000 + n) for n in range(300)])
    )
    assert [conn.reply() for _ in range(600)] == [b"+OK\r\n", b":1\r\n"] * 300
    assert slow.last_version - before < 320
    ttl_s = int(conn("TTL", "timed:299")[1:])
    assert 1298 - (time.monotonic() - began_s) <= ttl_s <= 1299


def test_sets_between_increments_lose_nothing(slow: Served, connect: Connect) -> None:
    """Whoever sets the counter to a number above all others sees every later increment start from there."""
    connections = [connect(slow) for _ in range(6)]
    seen: list[int] = []

    def work(number: int) -> None:
        conn = connections[number]
        if number == 0:
            for turn in range(1, 21):
                assert conn("SET", "mixed", turn * 100_000) == b"+OK"
        elif number == 1:
            client = Client(slow.http.port)
            for turn in range(10):
                assert client("PUT", "/kv/mixed", {"value": 50_000_000 + turn * 100_000}).status == 200
            client.close()
        else:
            for _ in range(40):
                reply = conn("INCR", "mixed")
                assert reply[:1] == b":"
                seen.append(int(reply[1:]))

    in_threads(work, 6)
    assert len(seen) == len(set(seen)) == 160


def test_one_of_many_takes_a_lock(slow: Served, connect: Connect) -> None:
    connections = [connect(slow) for _ in range(8)]
    for turn in range(5):
        won: list[int] = []

        def take(number: int, turn: int = turn, won: list[int] = won) -> None:
            if connections[number]("SET", f"lock:{turn}", number, "NX", "PX", "60000") == b"+OK":
                won.append(number)

        in_threads(take, 8)
        assert len(won) == 1
        assert connections[0]("GET", f"lock:{turn}") == b"$1\r\n%d" % won[0]


def test_a_write_on_the_condition_of_a_value_overwrites_no_other_write(slow: Served, connect: Connect) -> None:
    """Clients concurrently add 1 by `SET ... IFEQ`: the final value equals the number of successful writes."""
    connections = [connect(slow) for _ in range(6)]
    connections[0]("SET", "compared", 0)
    written = []

    def work(number: int) -> None:
        conn = connections[number]
        for _ in range(40):
            before = int(conn("GET", "compared").split(b"\r\n")[1])
            reply = conn("SET", "compared", before + 1, "IFEQ", before)
            assert reply in (b"+OK", b"$-1")
            if reply == b"+OK":
                written.append(before)

    in_threads(work, 6)
    assert sorted(written) == list(range(len(written)))
    assert connections[0]("GET", "compared").split(b"\r\n")[1] == b"%d" % len(written)
    assert 0 < len(written) < 240


def test_only_the_owner_of_a_lock_releases_it(slow: Served, connect: Connect) -> None:
    connections = [connect(slow) for _ in range(6)]
    connections[0]("SET", "owned", 3)
    deleted = []
    in_threads(lambda number: deleted.append((connections[number]("DELIFEQ", "owned", number), number)), 6)
    assert max(deleted) == (b":1", 3)
    assert [reply for reply, _ in deleted].count(b":0") == 5


def test_appends_and_deletes_are_each_seen_once(slow: Served, connect: Connect) -> None:
    connections = [connect(slow) for _ in range(5)]
    taken: list[bytes] = []

    def work(number: int) -> None:
        conn = connections[number]
        for turn in range(30):
            if number:
                conn("APPEND", "list", f"{number}.{turn};")
            else:
                taken.append(conn("GETDEL", "list"))

    in_threads(work, 5)
    taken.append(connections[0]("GETDEL", "list"))
    items = [item for reply in taken if reply != b"$-1" for item in reply.split(b"\r\n")[1].split(b";") if item]
    assert sorted(items) == sorted(b"%d.%d" % (number, turn) for number in range(1, 5) for turn in range(30))


def test_a_delete_of_several_keys_counts_each_once(slow: Served, connect: Connect) -> None:
    connections = [connect(slow) for _ in range(4)]
    names = [f"many:{number}" for number in range(40)]
    connections[0]("MSET", *[part for name in names for part in (name, "v")])
    deleted: list[int] = []
    in_threads(lambda number: deleted.append(int(connections[number]("DEL", *names)[1:])), 4)
    assert sum(deleted) == len(names)
    assert connections[0]("EXISTS", *names) == b":0"


def test_order_holds_across_kinds_with_slow_replication(slow: Served, connect: Connect) -> None:
    conn = connect(slow)
    turns = 15
    one = [
        encoded("SET", "w", n) + encoded("INCR", "w") + encoded("GET", "w") + encoded("DEL", "w", "v")
        for n in range(turns)
    ]
    conn.send(b"".join(one))
    for n in range(turns):
        shown = str(n + 1).encode()
        expected = [b"+OK\r\n", b":%b\r\n" % shown, b"$%d\r\n%b\r\n" % (len(shown), shown), b":1\r\n"]
        assert [conn.reply() for _ in range(4)] == expected


def test_a_scan_and_a_count_see_what_was_just_written(slow: Served, connect: Connect) -> None:
    """Also while an earlier version of another client has still to commit."""
    conn, noisy = connect(slow), connect(slow)
    conn("MSET", *range(1200))  # A scan takes several pages.
    for turn in range(20):
        noisy.send(encoded("SET", f"noise:{turn}", "x") * 5)
        assert conn("SET", f"mine:{turn:02}", "x") == b"+OK"
        assert f"mine:{turn:02}".encode() in conn("KEYS", "mine:*")
        found, cursor = scanned(conn, b"0", "COUNT", "9")
        while cursor != b"0":
            more, cursor = scanned(conn, cursor, "COUNT", "9")
            found += more
        assert f"mine:{turn:02}".encode() in found
        assert conn("EXISTS", f"mine:{turn:02}") == b":1"
        for _ in range(5):
            noisy.reply()
    count = int(conn("DBSIZE")[1:])
    assert count == int(conn("KEYS", "*").split(b"\r\n")[0][1:])


@pytest.mark.parametrize("start", [None, "0", "41", "-3", "007", "", "1.5", "9" * 18, str(2**63 - 1), "7 EX 100"])
@pytest.mark.parametrize("request_", ["INCR", "incrby 0", "INCRBY 07", "INCRBY -1", "INCRBY " + "9" * 18])
def test_the_fast_path_of_a_counter_agrees_with_the_ordinary_command(conn, start, request_):
    def outcome(key, spell):
        name, *amount = request_.split()
        conn("DEL", key)
        if start is not None:
            conn("SET", key, *start.split(" "))
        return conn(spell(name), key, *amount), conn("GET", key), conn("TTL", key) == b":-1"

    assert outcome("lone:fast", str) == outcome("lone:ordinary", str.title)
