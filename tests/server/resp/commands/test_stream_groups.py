"""Consumer groups: waiting, failovers, and the size of a delivery. `test_differential.py` has their replies."""

import time

import pytest
import redis

from retinue.core.keyspace.stream_layout import DELIVERY_BYTES, MAX_DELIVERIES
from retinue.plumbing.settings import MIB
from tests.server.resp.counting import counting_calls
from tests.server.resp.execution.test_blocking import block, fail_over, three  # noqa: F401
from tests.server.resp.serving import encoded
from tests.waiting import wait_until

NO_GROUP = b"-NOGROUP No such key 's' or consumer group 'g' in XREADGROUP with GROUP option\r\n"
WRONG_TYPE = b"-WRONGTYPE Operation against a key holding the wrong kind of value\r\n"


def read(consumer, *options, group="g", after=">"):
    return "XREADGROUP", "GROUP", group, consumer, *options, "STREAMS", "s", after


def entry(id_):
    """The reply with one entry of the stream `s`."""
    return b"*1\r\n*2\r\n$1\r\ns\r\n*1\r\n*2\r\n$3\r\n%b\r\n*2\r\n$1\r\nf\r\n$1\r\nv\r\n" % id_.encode()


def owners(client, group="g"):
    pending = client.xpending_range("s", group, "-", "+", 100)
    return [(each["message_id"], each["consumer"], each["times_delivered"]) for each in pending]


@pytest.fixture
def served(start_leader, connect):
    """A lone node with an empty stream `s`, which has the group `g`."""
    node = start_leader()
    assert connect(node)("XGROUP", "CREATE", "s", "g", 0, "MKSTREAM") == b"+OK"
    return node


@pytest.fixture
def client(served, open_client):
    return open_client(served)


# --- waiting ---


def test_each_group_gives_an_entry_to_its_oldest_waiter_in_the_entry_of_the_xadd(served, client, connect):
    client.xgroup_create("s", "other", 0)
    waiting = [block(connect(served), served, *read(name, "BLOCK", 0)) for name in "abc"]
    other = block(connect(served), served, *read("a", "BLOCK", 0, group="other"))
    version = served.last_version
    client.xadd("s", {"f": "v"}, id=1)
    assert [waiting[0].reply(), other.reply()] == [entry("1-0")] * 2
    assert served.last_version == version + 1
    client.xadd("s", {"f": "v"}, id=2)
    assert waiting[1].reply() == entry("2-0")
    assert owners(client) == [(b"1-0", b"a", 1), (b"2-0", b"b", 1)]


def test_an_idle_worker_writes_once_and_still_counts_as_seen(served, client, connect):
    conn, version = connect(served), served.last_version
    assert conn(*read("a", "BLOCK", 1)) == b"*-1"
    assert served.last_version == version + 1
    time.sleep(0.05)
    for request in read("a", "BLOCK", 1), read("a", after=0), ("XAUTOCLAIM", "s", "g", "a", 0, 0), read("a"):
        before_ms = time.time_ns() // 1_000_000
        assert not conn(*request).startswith(b"-")
        [consumer] = client.xinfo_consumers("s", "g")
        assert consumer["idle"] <= time.time_ns() // 1_000_000 - before_ms
    assert served.last_version == version + 1


@pytest.mark.parametrize(
    ("request_", "reply"),
    [
        ("XGROUP DESTROY s g", NO_GROUP),
        ("DEL s", NO_GROUP),
        ("PEXPIRE s 1", NO_GROUP),
        ("RENAME s t", NO_GROUP),
        ("FLUSHALL", NO_GROUP),
        ("SET s text", WRONG_TYPE),
        ("XGROUP SETID s g 0", entry("1-0")),
    ],
)
def test_a_waiter_learns_of_a_change_to_its_group(served, client, connect, request_, reply):
    client.xadd("s", {"f": "v"}, id=1)
    client.xgroup_setid("s", "g", "$")
    waiter = block(connect(served), served, *read("a", "BLOCK", 0))
    client.execute_command(*request_.split())
    assert waiter.reply() == reply


def test_a_read_that_has_to_run_again_delivers_once(three, connect, open_client):  # noqa: F811
    """It finds nothing, but may not pass the deferred waiter of another group. Its entry comes before its next run."""
    leader, executor, client = three.leader, three.leader.node.executor, open_client(three.leader)
    client.xgroup_create("s", "g", 0, mkstream=True)
    client.xgroup_create("t", "g", 0, mkstream=True)
    client.xgroup_create("s", "late", 1)
    client.xgroup_createconsumer("s", "late", "b")
    block(connect(leader), leader, "XREADGROUP", "GROUP", "g", "a", "BLOCK", 0, "STREAMS", "s", "t", ">", ">")
    reader = connect(leader)
    with three.holding_back():
        version = leader.last_version
        connect(leader).send(encoded("XADD", "t", "MAXLEN", 0, 1, "f", "v"))
        wait_until(lambda: leader.last_version > version)
        reader.send(encoded("XDEL", "t", 1) + encoded(*read("b", "COUNT", 1, "BLOCK", 0, group="late")))
        wait_until(lambda: "t" in executor.queue.held)
        connect(leader).send(encoded("XADD", "s", 1, "f", "v"))
        wait_until(lambda: executor.waiters.deferred)
        connect(leader).send(encoded("XADD", "s", 2, "f", "v") + encoded("XADD", "s", 3, "f", "v"))
        wait_until(lambda: leader.resp.calls["xadd"] == 4)
    assert [reader.reply(), reader.reply()] == [b":0\r\n", entry("2-0")]
    assert reader("XADD", "s", 4, "f", "v") == b"$3\r\n4-0"  # It runs behind all attempts.
    assert owners(client, "late") == [(b"2-0", b"b", 1)]


# --- failovers ---


def test_a_delivered_entry_stays_pending_under_the_next_leader(three, open_client):  # noqa: F811
    old = open_client(three.leader)
    old.xgroup_create("s", "g", 0, mkstream=True)
    for id_ in 1, 2, 3:
        old.xadd("s", {"f": "v"}, id=id_)
    old.xreadgroup("g", "a", {"s": ">"}, count=2)
    old.xack("s", "g", 1)
    new = open_client(fail_over(three))
    assert owners(new) == [(b"2-0", b"a", 1)]
    assert new.xreadgroup("g", "b", {"s": ">"}) == [[b"s", [(b"3-0", {b"f": b"v"})]]]
    assert new.xautoclaim("s", "g", "b", 0, justid=True) == [b"2-0", b"3-0"]


def test_no_entry_is_delivered_before_the_quorum_has_it_as_pending(three, connect, open_client):  # noqa: F811
    leader, client = three.leader, open_client(three.leader)
    client.xgroup_create("s", "g", 0, mkstream=True)
    client.xadd("s", {"f": "v"}, id=1)
    reader, version = connect(leader), leader.last_version
    with three.holding_back():
        reader.send(encoded(*read("a", "BLOCK", 0)))
        wait_until(lambda: leader.last_version > version)
        assert not leader.node.cluster.is_committed(leader.last_version)
        reader.socket.setblocking(False)
        with pytest.raises(BlockingIOError):
            reader.socket.recv(1)
        reader.socket.settimeout(60)
    assert reader.reply() == entry("1-0")


# --- sizes ---


def test_reads_and_claims_without_a_count_pass_through_any_backlog(client):
    value = b"x" * (DELIVERY_BYTES // 3)
    ids = [client.xadd("s", {"f": each}) for each in (value, value, value, value * 4, b"small")]

    def ids_of(entries):
        return [id_ for id_, _ in entries]

    parts = [ids[:2], ids[2:3], ids[3:4], ids[4:]]
    assert [ids_of(client.xreadgroup("g", "a", {"s": ">"})[0][1]) for _ in parts] == parts
    assert ids_of(client.xreadgroup("g", "a", {"s": 0})[0][1]) == parts[0]
    start = "0-0"
    for part in parts:
        start, entries, _ = client.xautoclaim("s", "g", "b", 0, start, count=10**9)
        assert ids_of(entries) == part
    assert start == b"0-0"


@pytest.mark.parametrize("limit", ["batch_limit_bytes", "entry_limit_bytes"])
def test_a_read_without_a_count_fits_into_a_lowered_limit(start_leader, open_client, limit):
    client, counts = open_client(start_leader(**{limit: MIB})), []
    client.xgroup_create("s", "g", 0, mkstream=True)
    with client.pipeline(transaction=False) as pipeline:
        for _ in range(1000):
            pipeline.xadd("s", {"f": "v"})
        pipeline.execute()
    while found := client.xreadgroup("g", "c" * 1000, {"s": ">"}):
        counts.append(len(found[0][1]))
    assert sum(counts) == 1000
    assert client.xautoclaim("s", "g", "d" * 1000, 0, count=1000)[1]


# --- figures ---


def test_a_stream_counts_its_entries_in_a_cluster_without_groups(start_leader, open_client):
    client = open_client(start_leader())
    for id_ in range(1, 6):
        client.xadd("s", {"f": "v"}, id=id_, maxlen=3, approximate=False)
    client.xdel("s", 4)
    info = client.xinfo_stream("s")
    assert (info["length"], info["entries-added"], info["max-deleted-entry-id"]) == (2, 5, b"4-0")


def test_the_lag_is_what_a_group_can_still_read(client):
    for id_ in range(1, 21):
        client.xadd("s", {"f": "v"}, id=id_)
    for request, lag in [
        ("XREADGROUP GROUP g a COUNT 5 STREAMS s >", 15),
        ("XDEL s 2 12", 14),
        ("XTRIM s MAXLEN 10", 10),
        ("XGROUP SETID s g 17 ENTRIESREAD 1", 3),
        ("XTRIM s MAXLEN 0", 0),
    ]:
        client.execute_command(*request.split())
        assert client.xinfo_groups("s")[0]["lag"] == lag, request


@pytest.mark.parametrize("request_", [read("a", "NOACK"), read("a", after=0)])
def test_a_copy_keeps_when_a_consumer_got_an_entry(client, request_):
    def times_of(key):
        [consumer] = client.xinfo_stream(key, full=True)["groups"][0]["consumers"]
        return consumer["seen-time"], consumer["active-time"]

    client.xadd("s", {"f": "v"}), client.xadd("s", {"f": "v"})
    client.execute_command(*read("a", "COUNT", 1))
    seen_ms, active_ms = times_of("s")
    wait_until(lambda: time.time_ns() // 1_000_000 > seen_ms)
    client.execute_command(*request_)
    client.copy("s", "copy")
    assert times_of("copy") == times_of("s")
    assert times_of("copy")[0] > times_of("copy")[1] == active_ms


def test_the_delivery_count_stops_at_the_largest_integer_of_a_reply(client):
    client.xadd("s", {"f": "v"}, id=1)
    client.xclaim("s", "g", "a", 0, [1], retrycount=MAX_DELIVERIES, force=True)
    client.xautoclaim("s", "g", "b", 0)
    assert owners(client) == [(b"1-0", b"b", MAX_DELIVERIES)]


# --- WATCH ---


def watched_append(conn, meanwhile):
    """Whether an entry can be added under a WATCH of the stream."""
    assert conn("WATCH", "s") == b"+OK"
    meanwhile()
    conn("MULTI"), conn("XADD", "s", "*", "f", "v")
    return conn("EXEC") != b"*-1"


@pytest.mark.parametrize(
    ("requests", "is_change"),
    [
        ("XREADGROUP GROUP g b STREAMS s >", False),
        ("XACK s g 1", False),
        ("XCLAIM s g b 0 1; XAUTOCLAIM s g c 0 0; XGROUP DELCONSUMER s g a", False),
        ("XADD s 3 f v; XDEL s 3", True),
        ("XDEL s 1; XACK s g 1", True),
        ("XTRIM s MAXLEN 1", True),
        ("MULTI; XACK s g 1; EXPIRE s 1000; EXEC", True),
        ("DEL s", True),
        ("DEL s; XADD s 1 f other; XADD s 2 f other", True),
        ("FLUSHALL; XADD s 1 f other; XADD s 2 f other", True),
        ("XADD t 1 f other; XADD t 2 f other; RENAME t s", True),
    ],
)
def test_a_watch_notices_all_but_the_work_of_a_group(served, client, connect, requests, is_change):
    client.xadd("s", {"f": "v"}, id=1), client.xadd("s", {"f": "v"}, id=2)
    client.execute_command(*read("a", "COUNT", 1))
    other = connect(served)

    def send():
        for request in requests.split(";"):
            other.send(encoded(*request.split()))
            assert not other.reply().startswith(b"-")

    assert watched_append(connect(served), send) != is_change


@pytest.mark.parametrize(("request_", "is_change"), [(read("a"), False), (("XADD", "s", 2, "f", "v"), True)])
def test_a_watch_judges_a_write_that_was_in_flight_alike(three, connect, open_client, request_, is_change):  # noqa: F811
    leader, client = three.leader, open_client(three.leader)
    client.xgroup_create("s", "g", 0, mkstream=True)
    client.xadd("s", {"f": "v"}, id=1)
    writer, version = connect(leader), leader.last_version
    with three.holding_back():
        connect(leader).send(encoded(*request_))
        wait_until(lambda: leader.last_version > version)
        assert [writer("WATCH", "s"), writer("MULTI"), writer("XADD", "s", 3, "f", "v")][-1] == b"+QUEUED"
        writer.send(encoded("EXEC"))
    assert (writer.reply() == b"*-1\r\n") == is_change


def test_the_summary_passes_over_neither_idle_consumers_nor_pending_entries(host, client):
    def calls_of_summary(start, stop):
        with client.pipeline() as pipeline:
            for number in range(start, stop):
                pipeline.xgroup_createconsumer("s", "g", f"idle-{number}")
                for name in "b", "aa":  # The index has the shorter name first.
                    pipeline.xadd("s", {"f": "v"}).xreadgroup("g", name, {"s": ">"})
            pipeline.execute()
        with counting_calls(host) as calls:
            summary = client.xpending("s", "g")
        assert summary["consumers"] == [{"name": b"aa", "pending": stop}, {"name": b"b", "pending": stop}]
        return calls["decode_part"]

    assert calls_of_summary(0, 1) == calls_of_summary(1, 50) > 0


def test_an_error_names_the_key_and_the_group(client):
    with pytest.raises(redis.ResponseError, match=r"No such key 'k\\x00\\xff' or consumer group 'g'"):
        client.xpending(b"k\0\xff", "g")
    with pytest.raises(redis.ResponseError, match="No such consumer group 'none' for key name 's'"):
        client.xinfo_consumers("s", "none")
