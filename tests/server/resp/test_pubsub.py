"""Messages: Valkey's replies, delivery only after the commit and on the leader, and the limits."""

import shlex
import socket
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from retinue import tokens
from retinue.server.resp import pubsub
from retinue.server.resp.protocol.replies import error
from tests.fast_forward import FastForwardHost
from tests.server.resp.psync import VALKEY, external_server, port_of
from tests.server.resp.serving import Connect, Raw, encoded
from tests.serving import Cluster, Host, StartLeader
from tests.waiting import wait_until

EARLIER_WRITE_FAILED = error(pubsub.EARLIER_WRITE_FAILED)


def pipeline(*lines: str) -> bytes:
    return b"".join([encoded(*shlex.split(line)) for line in lines])


def send(conn: Raw, *lines: str) -> list[bytes]:
    """One reply for each command of a pipeline."""
    conn.send(pipeline(*lines))
    return [conn.reply() for _ in lines]


def received(conn: Raw) -> list[bytes]:
    """All that has been sent to a client so far."""
    conn.send(encoded("PING", "the end"))
    replies = []
    while (reply := conn.reply()) and b"the end" not in reply:
        replies.append(reply)
    return replies


def message(channel: str, payload: str) -> bytes:
    return encoded("message", channel, payload)


def subscribed(conn: Raw, *names: str, word: str = "SUBSCRIBE") -> Raw:
    conn.send(encoded(word, *names))
    for _ in names:
        assert word.lower().encode() in conn.reply()
    return conn


@contextmanager
def closing_cluster(host: Host, **settings: int) -> Iterator[Cluster]:
    cluster = Cluster(host, **settings)
    try:
        yield cluster
    finally:
        cluster.stop()


@pytest.fixture
def cluster(host: Host) -> Iterator[Cluster]:
    """Its leader stays, however long the followers are held back."""
    with closing_cluster(host, failover_ms=0, write_timeout_ms=60_000) as running:
        yield running


# --- as Valkey ---

# Each line is a pipeline of the client that its first letter names.
CONVERSATION = """
a UNSUBSCRIBE; PUNSUBSCRIBE; UNSUBSCRIBE x; SUBSCRIBE; PUBLISH x; PUBSUB; PUBSUB NUMPAT x; PUBSUB CHANNELS a b
a SUBSCRIBE news news '' é; PING; PING x; PING x y
b PSUBSCRIBE n[a-e]*; SUBSCRIBE news; PSUBSCRIBE n[a-e]*
p PUBLISH news 1; PUBLISH '' ''; PUBLISH é 2; PUBLISH nb 3; PUBLISH nobody 4; PUBLISH -100 5; PUBLISH +49 6
p PUBSUB NUMSUB; PUBSUB NUMSUB news nb news; PUBSUB NUMPAT; PUBSUB CHANNELS n*; PUBSUB CHANNELS x
p MULTI; PUBLISH news 1; SET k v; PUBSUB NUMSUB news; PUBLISH news 2; EXEC
p MULTI; PUBLISH news discarded; DISCARD; MULTI; PUBLISH news aborted; GET; EXEC
p WATCH k; SET k w; MULTI; PUBLISH news watched; EXEC
p INCR k; PUBLISH news 'after an error that is no failed write'
p EVAL 'redis.call([[publish]], [[news]], 1) return redis.call([[publish]], [[nb]], ARGV[1])' 0 2
p EVAL 'redis.call([[publish]], [[news]], 1) return redis.error_reply([[ERR later]])' 0
p EVAL 'return redis.call([[pubsub]], [[numsub]], [[news]])' 0
a UNSUBSCRIBE '' é other; PUNSUBSCRIBE; UNSUBSCRIBE; PING; GET k
b UNSUBSCRIBE news; PING
p PUBLISH news 7
b RESET; PING; PUBSUB NUMPAT; PUBLISH news 8; PUBSUB CHANNELS
p CLIENT KILL ID 0; CLIENT KILL ID x; CLIENT KILL TYPE x; CLIENT KILL ID 1 x; CLIENT KILL SKIPME x; CLIENT KILL x:1
p CLIENT KILL TYPE pubsub; CLIENT KILL ADDR x:1; CLIENT KILL LADDR x:1
"""


def converse(port: int, protocol: int) -> list[tuple[str, dict[str, list[bytes]]]]:
    with closing(Raw(port)) as a, closing(Raw(port)) as b, closing(Raw(port)) as p:
        clients, heard = {"a": a, "b": b, "p": p}, []
        for conn in clients.values():
            conn("HELLO", protocol)
        for line in CONVERSATION.strip().splitlines():
            clients[line[0]].send(pipeline(*line[2:].split(";")))
            heard.append((line, {name: received(clients[name]) for name in dict.fromkeys(line[0] + "abp")}))
        return heard


def test_valkey_sends_the_same(start_leader: StartLeader, tmp_path: Path) -> None:
    port = start_leader().resp.port
    with external_server(VALKEY, tmp_path) as valkey:
        for protocol in 2, 3:
            for ours, theirs in zip(converse(port, protocol), converse(port_of(valkey), protocol), strict=True):
                assert ours == theirs


# --- order ---


def test_a_pipeline_publishes_in_order_without_the_log(start_leader: StartLeader, connect: Connect) -> None:
    served = start_leader()
    listener, publisher, before = subscribed(connect(served), "a", "b"), connect(served), served.last_version
    assert send(publisher, *[f"PUBLISH {'ab'[number % 2]} {number}" for number in range(500)]) == [b":1\r\n"] * 500
    assert received(listener) == [message("ab"[number % 2], str(number)) for number in range(500)]
    assert served.last_version == before


def test_messages_and_the_fast_paths_of_a_subscriber_do_not_mix(start_leader: StartLeader, connect: Connect) -> None:
    served, large = start_leader(), "x" * 300_000
    listener, publisher = subscribed(connect(served), "c"), connect(served)
    for number in range(30):
        payload = large if number % 4 == 0 else str(number)
        request, reply = [("SET k 1", b"+OK\r\n"), ("INCR k", b":2\r\n"), ("GET k", b"$1\r\n2\r\n")][number % 3]
        publisher.send(encoded("PUBLISH", "c", payload))
        listener.send(pipeline(request))
        assert {listener.reply(), listener.reply()} == {reply, message("c", payload)}
        assert publisher.reply() == b":1\r\n"


def test_a_client_gets_its_own_message_after_the_reply(conn: Raw) -> None:
    conn("HELLO", 3)
    subscribed(conn, "own").send(pipeline("PUBLISH own 1"))
    assert received(conn) == [b":1\r\n", b">" + message("own", "1")[1:]]


def test_a_message_waits_for_pending_writes_but_not_for_a_blocked_command(cluster: Cluster, connect: Connect) -> None:
    leader = cluster.leader
    writing, blocked, publisher = subscribed(connect(leader), "c"), subscribed(connect(leader), "c"), connect(leader)
    blocked.send(encoded("WAIT", 5, 0))
    wait_until(lambda: b"blocked_clients:1" in publisher("INFO", "clients"))
    with cluster.holding_back():
        before = leader.last_version
        writing.send(encoded("SET", "k", "v"))
        wait_until(lambda: leader.last_version > before)
        assert publisher("PUBLISH", "c", "1") == b":2"
        assert blocked.reply() == message("c", "1")
    assert [writing.reply(), writing.reply()] == [b"+OK\r\n", message("c", "1")]


# --- only what has committed ---

WRITE_AND_PUBLISH = [
    ["SET k v", "PUBLISH c 1"],
    ["INCR n", "PUBLISH c 1"],
    ["MULTI", "PUBLISH c 1", "SET m v", "EXEC"],
    ["EVAL 'redis.call([[publish]], [[c]], 1) redis.call([[set]], [[e]], 1)' 0"],
]


def test_a_message_follows_the_commit_and_reaches_who_has_subscribed_by_then(
    cluster: Cluster, connect: Connect
) -> None:
    early, publishers = subscribed(connect(cluster.leader), "c"), []
    with cluster.holding_back():
        for lines in WRITE_AND_PUBLISH:
            before = cluster.leader.last_version
            publishers.append(connect(cluster.leader))
            publishers[-1].send(pipeline(*lines))
            wait_until(lambda before=before: cluster.leader.last_version > before)
        late = subscribed(connect(cluster.leader), "c")
        assert received(early) == []
    for publisher in publishers:
        received(publisher)
    assert received(early) == received(late) == [message("c", "1")] * len(WRITE_AND_PUBLISH)


LONG_STEP = ["EVAL 'redis.call([[publish]], [[c]], 1) redis.call([[set]], [[long]], #string.rep([[x]], 4e6))' 0"]


@pytest.mark.parametrize("pipelines", [WRITE_AND_PUBLISH, [LONG_STEP, *WRITE_AND_PUBLISH]], ids=["short", "long step"])
def test_nothing_is_sent_if_the_quorum_fails(
    fast_forward: FastForwardHost, connect: Connect, pipelines: list[list[str]]
) -> None:
    """A long step suspends the deadlines for up to 45 s, and a stall can make any script a long step."""
    with closing_cluster(fast_forward, failover_ms=0, write_timeout_ms=1500) as cluster:
        listener = subscribed(connect(cluster.leader), "c")
        publishers = [connect(cluster.leader) for _ in pipelines]
        with cluster.holding_back():
            for publisher, lines in zip(publishers, pipelines, strict=True):
                publisher.send(pipeline(*lines))
                fast_forward.pass_time(0)  # Run them in this order, and before the fast clock makes every script long.
            fast_forward.speed_up(50)
            replies = [received(publisher) for publisher in publishers]
            assert replies[0][0].startswith(b"-UNKNOWN"), "it has run"
            assert [each[-1][:1] for each in replies] == [b"-"] * len(publishers)
            fast_forward.speed_up(1)
        wait_until(lambda: publishers[0]("PUBLISH", "c", "later") == b":1")
        assert set(received(listener)) == {message("c", "later")}


def test_nothing_is_sent_after_a_write_that_was_refused_alone(start_leader: StartLeader, connect: Connect) -> None:
    served = start_leader(max_data_bytes=1 << 20)
    listener, publisher, large = subscribed(connect(served), "c"), connect(served), "x" * 2000
    assert publisher("SET", "full", "x" * ((1 << 20) - 1500)) == b"+OK"
    for between in [], ["GET k"]:  # In the batch of the write, and after its reply.
        replies = send(publisher, f"SET k {large}", *between, "PUBLISH c lost")
        assert (replies[0][:4], replies[-1]) == (b"-OOM", EARLIER_WRITE_FAILED)
    assert send(publisher, "MULTI", "PUBLISH c lost", f"SET k {large}", "EXEC")[-1].startswith(b"-OOM")
    assert publisher("PUBLISH", "c", "alone") == b":1"
    assert received(listener) == [message("c", "alone")]


def test_only_the_last_run_of_a_script_publishes(cluster: Cluster, connect: Connect) -> None:
    leader = cluster.leader
    listener, writer, publisher = subscribed(connect(leader), "c"), connect(leader), connect(leader)
    writer("SET", "undeclared", "old")
    with cluster.holding_back():
        before = leader.last_version
        writer.send(encoded("SET", "undeclared", "new"))
        wait_until(lambda: leader.last_version > before)
        publisher.send(encoded("EVAL", "return redis.call('publish', 'c', redis.call('get', 'undeclared'))", 0))
        wait_until(lambda: "undeclared" in leader.node.executor.queue.held)
    assert publisher.reply() == b":1\r\n"
    assert received(listener) == [message("c", "new")]


def test_work_that_is_aborted_publishes_nothing(start_leader: StartLeader, connect: Connect) -> None:
    served = start_leader(batch_limit=1, batch_limit_bytes="3MiB")
    listener, publisher = subscribed(connect(served), "c"), connect(served)
    assert b"batch_limit" in send(publisher, "MULTI", "PUBLISH c 1", "SET a 1", "SET b 1", "EXEC")[-1]
    assert b"read-only" in publisher("EVAL_RO", "return redis.call('publish', 'c', 1)", 0)
    flood = "for _ = 1, 5 do redis.pcall('publish', 'c', ARGV[1]) end"
    assert b"publishes at most 3145728 bytes" in publisher("EVAL", flood, 0, "x" * 1_000_000)
    assert received(listener) == []


# --- only on the leader ---

# What ioredis, node-redis, go-redis, Lettuce, rueidis and StackExchange.Redis subscribe to.
EVENT_CHANNELS = ["+switch-master", "+replica-reconf-done", "-sdown", "__sentinel__:hello", "failover-end"]
EVENT_PATTERNS = ["*", "switch-master", "[-+]sdown", "[-+]odown", "+sentinel", "+slave-reconf-done", "__sentinel__:*"]


def test_a_follower_accepts_only_subscriptions_to_events(cluster: Cluster, connect: Connect) -> None:
    conn, port = connect(cluster.followers[0]), cluster.leader.resp.port
    wait_until(lambda: conn("PUBLISH", "c", "1").endswith(b"The leader is 127.0.0.1:%d" % port))
    for line in "SUBSCRIBE +sdown news", "SUBSCRIBE -100", "PSUBSCRIBE news*", "PSUBSCRIBE *:*":
        assert send(conn, line)[0].startswith(b"-READONLY Only the leader delivers messages")
    assert conn("PING") == b"+PONG"
    subscribed(conn, *EVENT_CHANNELS, "__Booksleeve_MasterChanged")
    subscribed(conn, *EVENT_PATTERNS, word="PSUBSCRIBE")


@pytest.mark.parametrize("channel", EVENT_CHANNELS)
def test_no_client_can_publish_an_event(conn: Raw, channel: str) -> None:
    assert b"reserved for Sentinel" in conn("PUBLISH", channel, "forged")
    assert b"reserved for Sentinel" in conn("EVAL", "return redis.call('publish', ARGV[1], 'forged')", 0, channel)


@pytest.mark.parametrize("is_planned", [True, False], ids=["transfer", "failover"])
def test_a_node_that_stops_leading_closes_those_who_wait_for_messages(
    fast_forward: FastForwardHost, connect: Connect, is_planned: bool
) -> None:
    with closing_cluster(fast_forward, write_quorum=1) as cluster:
        old = cluster.leader
        wait_until(lambda: all(len(each.node.redis_addresses()) == 3 for each in (old, *cluster.followers)))
        closed = [subscribed(connect(old), "+sdown", "c"), subscribed(connect(old), "c*", word="PSUBSCRIBE")]
        kept = [subscribed(connect(old), "+switch-master", "c"), subscribed(connect(old), "*", word="PSUBSCRIBE")]
        kept[0]("UNSUBSCRIBE", "c")
        if is_planned:
            assert cluster.followers[0]("POST", "/promote", {}).status == 200
        else:
            assert old("PATCH", "/config", {"cut": ["follower1", "follower2"]}).status == 200
            fast_forward.speed_up(5)
        for conn in closed:
            conn.rest()
        assert connect(old)("SUBSCRIBE", "c").startswith((b"-READONLY", b"-LOADING"))
        wait_until(lambda: any(each.node.cluster.serving for each in cluster.followers))
        assert old("PATCH", "/config", {"cut": []}).status == 200
        for conn in kept:
            while b"+switch-master" not in (reply := conn.reply()):
                assert reply
        kept[1].rest()
        kept[0].send(encoded("PING"))
        while b"pong" not in (reply := kept[0].reply()):
            assert reply
        new = next(each for each in cluster.followers if each.node.cluster.leads)
        listener = subscribed(connect(new), "c")
        wait_until(lambda: connect(new)("PUBLISH", "c", "1") == b":1")
        assert listener.reply() == message("c", "1")


# --- roles ---


def test_roles(start_leader: StartLeader, connect: Connect, tmp_path: Path) -> None:
    known = {role: tokens.create(tmp_path / "tokens", role) for role in ("read", "write", "admin")}
    served = start_leader(token_file=tmp_path / "tokens")
    reader, writer, admin = clients = [connect(served) for _ in known]
    assert reader("SUBSCRIBE", "c").startswith(b"-NOAUTH")
    for conn, token in zip(clients, known.values(), strict=True):
        conn("AUTH", token)
    for line in "PUBLISH c 1", "EVAL 'return redis.call([[publish]], 1, 1)' 0", "CLIENT KILL TYPE normal":
        assert b"NOPERM" in send(reader, line)[0]
    subscribed(reader, "c")
    assert writer("PUBLISH", "c", "1") == b":1"
    assert reader.reply() == message("c", "1")
    assert writer("CLIENT", "KILL", "SKIPME", "yes") == b":1"
    assert reader.rest() == b""
    assert admin("CLIENT", "KILL", "{}:{}".format(*admin.socket.getsockname())) == b"+OK"
    assert admin.rest() == b""


# --- limits ---


def counters(conn: Raw) -> list[bytes]:
    return [line for line in conn("INFO").split() if line.startswith(b"pubsub_")]


def test_a_slow_subscriber_is_closed_and_holds_up_nobody(
    start_leader: StartLeader, connect: Connect, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(pubsub, "UNREAD_LIMIT_BYTES", (2 << 20) - 1_500_000)
    served, payload = start_leader(value_limit_bytes=500_000), "x" * 500_000
    slow, fast, publisher = subscribed(connect(served), "c"), subscribed(connect(served), "c"), connect(served)
    slow.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 65_536)
    counts = []
    while b":1" not in counts and len(counts) < 100:
        counts.append(publisher("PUBLISH", "c", payload))
        assert fast.reply() == message("c", payload)
    assert counts[-1] == b":1"
    assert "has not read 2 MiB: closed" in caplog.text


@pytest.mark.parametrize("end", ["UNSUBSCRIBE", "RESET", "QUIT"])
def test_many_subscriptions_are_counted_and_released(start_leader: StartLeader, connect: Connect, end: str) -> None:
    served = start_leader()
    conn, observer = subscribed(connect(served), *map(str, range(2000))), connect(served)
    subscribed(conn, "1?", word="PSUBSCRIBE")
    assert counters(observer) == [b"pubsub_clients:1", b"pubsub_channels:2000", b"pubsub_patterns:1"]
    assert observer("PUBLISH", "17", "x") == b":2"
    conn.send(pipeline("PUNSUBSCRIBE", end))
    wait_until(lambda: counters(observer) == [b"pubsub_clients:0", b"pubsub_channels:0", b"pubsub_patterns:0"])
    wait_until(lambda: not served.resp.pubsub._tasks)
    assert (served.resp.pubsub._size_bytes, served.resp.pubsub._wildcard_bytes) == (0, 0)


def test_a_client_that_leaves_while_it_subscribes_leaves_nothing(start_leader: StartLeader, connect: Connect) -> None:
    served = start_leader()
    conn, observer = connect(served), connect(served)
    conn.send(encoded("SUBSCRIBE", *range(20_000)))
    wait_until(lambda: served.resp.calls["subscribe"])
    assert observer("CLIENT", "KILL", "SKIPME", "yes") == b":1"
    wait_until(lambda: not served.resp.pubsub._tasks and len(served.resp.connections) == 1)
    wait_until(lambda: counters(observer)[1] == b"pubsub_channels:0")


@pytest.mark.parametrize(
    ("limit", "value", "word", "reason"),
    [
        ("SUBSCRIPTIONS_LIMIT", 100, "SUBSCRIBE", b"a client has at most 100 subscriptions"),
        ("MEMORY_LIMIT_BYTES", 100 * 405, "SUBSCRIBE", b"the subscriptions of all clients"),
        ("PATTERNS_LIMIT", 100, "PSUBSCRIBE", b"at most 100 different patterns"),
        ("WILDCARDS_LIMIT_BYTES", 200, "PSUBSCRIBE", b"at most 200 bytes from their first *"),
    ],
)
def test_beyond_a_limit_a_command_subscribes_to_nothing(
    start_leader: StartLeader, monkeypatch: pytest.MonkeyPatch, limit: str, value: int, word: str, reason: bytes
) -> None:
    monkeypatch.setattr(pubsub, limit, value)
    served = start_leader()
    with closing(Raw(served.resp.port)) as conn:
        subscribed(conn, *[f"{number:03}*x" for number in range(99)], word=word)
        assert reason in conn(word, "100*x", "101*x")
        assert conn(word, "102*x").endswith(b":100")
        assert conn(word, "102*x").endswith(b":100")


def test_a_channel_is_as_long_as_a_key_at_most(conn: Raw) -> None:
    for request in ("SUBSCRIBE", "x" * 1025), ("PSUBSCRIBE", "x" * 1025), ("PUBLISH", "x" * 1025, "1"):
        assert conn(*request).endswith(b"at most 1024 bytes")


def test_matching_counts_towards_the_cpu_time_of_a_step(start_leader: StartLeader) -> None:
    served = start_leader(step_limit_ms=100)
    with closing(Raw(served.resp.port)) as listener, closing(Raw(served.resp.port)) as conn:
        subscribed(listener, *[f"*{'a' * 500}{number}" for number in range(8)], word="PSUBSCRIBE")
        publish = f"PUBLISH {'a' * 1024} 1"
        assert b"step_limit_ms" in send(conn, "MULTI", *[publish] * 400, "EXEC")[-1]
        assert send(conn, publish, publish) == [b":0\r\n"] * 2
