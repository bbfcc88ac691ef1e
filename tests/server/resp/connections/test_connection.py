"""Connections: partial requests, pipelines, bad input, backpressure, fast paths, limits, shutdown and tokens."""

import contextlib
import socket
import struct
import threading
import time
from pathlib import Path

import pytest

from retinue import tokens
from retinue.errors import SettingsError
from retinue.plumbing.ports import free_ports
from retinue.server.resp.connections.connection import RespConnection
from retinue.server.resp.connections.pipelines import QUEUE_LIMIT
from retinue.server.resp.server import BUFFER_LIMIT_BYTES
from tests.fast_forward import FastForwardHost, is_silent
from tests.server.resp.serving import Connect, Raw, encoded
from tests.serving import Host, Served, StartLeader, lone_leader
from tests.waiting import wait_until

# One pipeline: what is sent, and the reply without its last end of line.
PIPELINE = [
    ("SET o:k 5", "+OK"),
    ("INCR o:k", ":6"),
    ("GET o:k", "$1\r\n6"),
    ("INCR o:n", ":1"),
    ("INCR o:k", ":7"),
    ("FOO", "-ERR unknown command 'FOO', with args beginning with: "),
    ("SET o:k x", "+OK"),
    ("INCR o:k", "-ERR value is not an integer or out of range"),
    ("WAIT 0 0", ":0"),
    ("MSET o:k 1 o:n 2", "+OK"),
    ("MGET o:k o:n", "*2\r\n$1\r\n1\r\n$1\r\n2"),
    ("GETDEL o:k", "$1\r\n1"),
    ("EXISTS o:k", ":0"),
    ("GET", "-ERR wrong number of arguments for 'get' command"),
    ("PING", "+PONG"),
]


def test_kinds_of_commands_in_one_pipeline_take_effect_in_order(conn: Raw) -> None:
    conn("DEL", "o:k", "o:n")
    conn.send(b"".join([encoded(*sent.split()) for sent, _ in PIPELINE]))
    assert [conn.reply().decode().removesuffix("\r\n") for _ in PIPELINE] == [reply for _, reply in PIPELINE]


def test_an_oversized_argument_is_refused_and_the_connection_goes_on(start_leader, connect) -> None:
    conn = connect(start_leader(value_limit_bytes="1MiB"))
    refusal = b"-ERR an argument has at most 1048576 bytes (value_limit_bytes)"
    inside = encoded("SET", "oversized", "inside")
    conn.send(b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$%d\r\n" % (len(inside) + (8 << 20)))
    assert conn.line().startswith(refusal)
    conn.send(inside)  # No fast path may take it for a request.
    conn.send(bytes(8 << 20) + b"\r\n")
    assert [conn("MULTI"), conn("SET", "oversized", "queued")] == [b"+OK", b"+QUEUED"]
    assert conn("HSET", "h", "f", bytes(2 << 20), "g", "small") == refusal
    assert conn("EXEC").startswith(b"-EXECABORT")
    assert conn("EXISTS", "oversized", "h") == b":0"
    assert conn("GET", bytes(2 << 20)) == refusal


@pytest.mark.parametrize(
    ("last", "expected"),
    [
        (b"*1\r\n$2000000000\r\n", b"-ERR Protocol error: invalid bulk length\r\n"),
        (b"GET 'a\r\n", b"-ERR Protocol error: unbalanced quotes in request\r\n"),
        (encoded("QUIT"), b"+OK\r\n"),
        (b"", b""),
    ],
    ids=["malformed", "quotes", "quit", "end of input"],
)
def test_only_requests_before_the_end_of_the_connection_get_replies(conn: Raw, last: bytes, expected: bytes) -> None:
    conn.send(encoded("SET", "end", "1") + encoded("INCR", "end") + b"GET end\r\n" + last)
    if last:
        conn.send(encoded("SET", "end", "9"))
    else:
        conn.socket.shutdown(socket.SHUT_WR)
    assert conn.rest() == b"+OK\r\n:2\r\n$1\r\n2\r\n" + expected


@pytest.mark.parametrize(
    "begun",
    [
        b"POST / HTTP/1.1\r\nHost: localhost:6400\r\nContent-Length: 20\r\n\r\n",
        # What a web page can send after DNS rebinding to this node's address.
        b"SET http HTTP/1.1\r\n",
        # The beginning of a TLS hello; names and tickets in it may hold a line.
        b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03\n",
    ],
)
def test_requests_of_other_protocols_change_nothing(connect: Connect, begun: bytes) -> None:
    page, other = connect(), connect()
    other("SET", "http", "1")
    page.send(begun + b"SET http 2\r\n")
    assert page.rest() == b""
    assert other("GET", "http") == b"$1\r\n1"


def test_a_client_that_dies_does_not_disturb_others(alone: Served, connect: Connect) -> None:
    other = connect()
    for _ in range(20):
        dying = Raw(alone.resp.port)
        dying.send(
            encoded("SET", "dying", "x" * 1000) * 200 + encoded("INCR", "dying:n") * 50 + encoded("GET", "dying") * 500
        )
        # A reset, not an orderly end.
        dying.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        dying.close()
        assert other("SET", "living", "1") == b"+OK"
        assert other("INCR", "living") == b":2"
    wait_until(lambda: len(alone.resp.connections) == 1)


def test_a_client_that_never_reads_costs_little_and_is_closed(fast_forward: FastForwardHost, connect: Connect) -> None:
    served = lone_leader(fast_forward, idle_timeout_s=300, entry_limit_bytes="3MiB")
    conn, other = connect(served), connect(served)
    conn.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
    assert other("SET", "large", "x" * 1_000_000) == b"+OK"
    refused = threading.Event()

    def send() -> None:
        try:
            while True:
                conn.send(encoded("GET", "large") * 1000)
        except OSError:
            refused.set()

    threading.Thread(target=send, daemon=True).start()
    wait_until(lambda: paused(served) is not None)
    connection = paused(served)
    assert connection is not None
    for _ in range(50):
        assert other("STRLEN", "large") == b":1000000"
    assert connection.transport.get_write_buffer_size() < 4_000_000
    assert (
        connection.requests.parser.buffered_bytes + sum(len(each) for each in connection.requests.backlog) < 2_000_000
    )
    wait_until(lambda: not connection.transport.is_reading())
    assert sum(map(len, served.resp.spools[connection.id])) < 13 << 20
    # The timeout starts again whenever the kernel takes more of the replies.
    wait_until(lambda: fast_forward.pass_time(301) or connection.id not in served.resp.connections)
    assert refused.wait(20)


def test_a_client_that_reads_for_longer_than_the_limit_gets_everything(
    fast_forward: FastForwardHost, connect: Connect
) -> None:
    served = lone_leader(fast_forward, idle_timeout_s=250)
    conn = connect(served)
    assert conn("SET", "large", "x" * 1_000_000) == b"+OK"
    conn.send(encoded("MGET", *["large"] * 60))
    count = 0
    while count < 60_000_000:
        fast_forward.pass_time(10)
        chunk = conn.socket.recv(1_500_000, socket.MSG_WAITALL)
        assert chunk, f"closed after {count} bytes"
        count += len(chunk)


def test_a_delete_of_many_keys_does_not_keep_others_waiting(
    host: Host, start_leader: StartLeader, connect: Connect
) -> None:
    served = start_leader(write_timeout_ms=60_000)
    conn, connection = both_ends(served, connect)
    other = connect(served)
    assert other("PING") == b"+PONG"

    async def pongs_meanwhile() -> int:
        connection.data_received(encoded("DEL", *range(60_000)))
        count = 0
        while is_silent(conn.socket):
            assert await other.call_in_loop("PING") == b"+PONG"
            count += 1
        return count

    pongs = host.run(pongs_meanwhile())
    assert conn.reply() == b":0\r\n"
    # If the command ran in one go, the first PING would wait for its end.
    assert pongs > 1


def paused(served: Served) -> RespConnection | None:
    """The connection whose client does not read."""
    return next((each for each in open_connections(served) if each.write_paused), None)


def test_reading_pauses_while_a_client_has_too_much_in_flight(connect: Connect, alone: Served) -> None:
    """Every request gets its reply, in order, however many arrive at once."""
    conn = connect()
    turns, sets = 60, QUEUE_LIMIT // 10
    most = 0
    one = encoded("SET", "flood", "x") * sets + encoded("INCR", "flood:n")
    threading.Thread(target=conn.send, args=(one * turns,), daemon=True).start()
    for turn in range(1, turns + 1):
        assert all(conn.reply() == b"+OK\r\n" for _ in range(sets))
        assert conn.reply() == b":%d\r\n" % turn
        most = max([most, *[len(each.requests.backlog) for each in open_connections(alone)]])
    assert most < 15_000


def test_what_waits_behind_a_command_is_bounded_in_bytes(start_leader: StartLeader, connect: Connect) -> None:
    served = start_leader()
    conn = connect(served)
    refused = threading.Event()

    def send() -> None:
        with contextlib.suppress(OSError):
            conn.send(encoded("WAIT", "9", "0") + encoded("SET", "large", "x" * 1_000_000) * 50)
        refused.set()

    threading.Thread(target=send, daemon=True).start()
    wait_until(lambda: any(each.follower_wait and each.read_paused_at_s for each in open_connections(served)))
    assert open_connections(served)[0].buffered_bytes < 4_000_000
    assert not refused.is_set()
    conn.socket.shutdown(socket.SHUT_RDWR)
    assert refused.wait(20)


def test_a_pipeline_of_reads_does_not_starve_other_clients(host: Host, start_leader: StartLeader, connect: Connect):
    served = start_leader()
    busy, other = connect(served), connect(served)
    assert busy("PING") == other("PING") == b"+PONG"
    count = 2500

    async def processed_during_three_pings() -> int:
        before = served.resp.commands_processed
        busy.send(b"INFO\r\n" * count)
        for _ in range(3):
            assert await other.call_in_loop("PING") == b"+PONG"
        return served.resp.commands_processed - before

    assert 3 < host.run(processed_during_three_pings()) < count
    assert all(busy.reply()[:1] == b"$" for _ in range(count))


def test_all_unread_replies_together_have_a_limit(start_leader: StartLeader, connect: Connect) -> None:
    served = start_leader(entry_limit_bytes="8MiB")
    other = connect(served)
    assert other("SET", "large", "x" * 1_000_000) == b"+OK"
    greedy = [connect(served) for _ in range(6)]
    for conn in greedy:
        conn.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        assert conn("PING") == b"+PONG"
    for conn in greedy:
        conn.send(encoded("MGET", *["large"] * 60))
    wait_until(lambda: len(open_connections(served)) < 7)
    assert other("PING") == b"+PONG"
    held = sum(connection.buffered_bytes for connection in open_connections(served))
    assert 100_000_000 < held <= BUFFER_LIMIT_BYTES


def test_values_that_are_too_large_together_are_refused_before_the_rest_is_read(conn: Raw) -> None:
    assert conn("MSET", "large", "x" * 1_000_000, "other", "") == b"+OK"
    no_key = ""
    assert b"request fewer keys at once" in conn("MGET", *["large"] * 1000, no_key)


@pytest.mark.parametrize("value", [encoded("GET", "k"), encoded("SET", "k", "v")])
def test_a_value_that_comes_alone_is_not_taken_for_a_command(
    start_leader: StartLeader, connect: Connect, value: bytes
) -> None:
    served = start_leader()
    conn = connect(served)
    head = encoded("SET", "k", value)[: -len(value) - 2]
    conn.send(head)
    wait_until(lambda: any(each.requests.parser.buffered_bytes for each in open_connections(served)))
    conn.send(value)
    wait_until(lambda: any(each.requests.parser.missing_bytes == len(b"\r\n") for each in open_connections(served)))
    conn.send(b"\r\n")
    assert conn.reply() == b"+OK\r\n"
    assert conn("GET", "k") == b"$%d\r\n%b" % (len(value), value)


def open_connections(served: Served) -> list[RespConnection]:
    return list(served.resp.connections.values())


@pytest.mark.parametrize("command", [("WAIT", "9", "0"), ("WAITAOF", "0", "9", "0")])
def test_a_client_that_hangs_up_while_it_waits_is_gone(
    start_leader: StartLeader, connect: Connect, command: tuple[str, ...]
) -> None:
    served = start_leader()
    polite = connect(served)
    for _ in range(5):
        conn = Raw(served.resp.port)
        conn.send(encoded(*command))
        wait_until(lambda: any(each.follower_wait for each in open_connections(served)))
        conn.close()
        wait_until(lambda: len(served.resp.connections) == 1)
    polite.send(encoded(*command))
    polite.socket.shutdown(socket.SHUT_WR)
    assert polite.rest() in (b":0\r\n", b"*2\r\n:0\r\n:0\r\n")


@pytest.mark.skipif(not Path("/proc/net/tcp").exists(), reason="the timers of sockets are read from /proc")
def test_an_idle_connection_has_tcp_keepalive(connect: Connect) -> None:
    conn = connect()
    assert conn("PING") == b"+PONG"
    (_, near), (_, far) = conn.socket.getsockname(), conn.socket.getpeername()

    def timer() -> str:
        rows = [line.split() for line in Path("/proc/net/tcp").read_text(encoding="ascii").splitlines()[1:]]
        [row] = [row for row in rows if (row[1][-4:], row[2][-4:]) == (f"{far:04X}", f"{near:04X}")]
        return row[5].partition(":")[0]

    # Timer 2 is that of keepalive.
    wait_until(lambda: timer() == "02")


def test_connections_above_the_limit_are_refused(start_leader: StartLeader) -> None:
    served = start_leader(max_connections=3)
    held = [Raw(served.resp.port) for _ in range(3)]
    assert all(raw("PING") == b"+PONG" for raw in held)
    extra = Raw(served.resp.port)
    assert extra.rest() == b"-ERR max number of clients reached\r\n"
    held.pop().close()
    wait_until(lambda: len(served.resp.connections) == 2)
    again = Raw(served.resp.port)
    assert again("PING") == b"+PONG"
    for raw in (extra, again, *held):
        raw.close()


def test_a_pipeline_waits_at_the_limit_of_pending_writes(start_leader: StartLeader, connect: Connect) -> None:
    conn = connect(start_leader(max_pending_writes=1))
    conn.send(b"".join([encoded("SET", "busy", n) for n in range(50)]))
    assert [conn.reply() for _ in range(50)] == [b"+OK\r\n"] * 50
    assert conn("SET", "busy", "x") == b"+OK"


@pytest.mark.parametrize(("name", "count", "slots"), [("SET", 40, 1), ("SET", 42, 1), ("Set", 42, 40)])
def test_a_pipeline_of_sets_shares_a_slot_up_to_the_limit_of_pending_writes(
    host: Host, start_leader: StartLeader, connect: Connect, name: str, count: int, slots: int
) -> None:
    served = start_leader(max_pending_writes=40)
    conn, connection = both_ends(served, connect)

    async def in_flight() -> int:
        connection.data_received(b"".join([encoded(name, "shared", n) for n in range(count)]))
        return len(connection.slots)

    assert host.run(in_flight()) == slots
    assert [conn.reply().split()[0] for _ in range(count)] == [b"+OK"] * count
    assert conn("GET", "shared") == b"$2\r\n%d" % (count - 1)
    assert served.node.executor.queue.pending == 0


@pytest.mark.parametrize(
    ("before", "is_fast"),
    [
        ([], True),
        (["SET k v"], True),
        (["GET k"], True),
        (["INCR n", "SET k v EX 100"], True),
        (["MULTI", "SET k v", "EXEC"], True),
        (["MULTI"], False),
    ],
    ids=str,
)
def test_a_set_takes_the_fast_path_whenever_its_connection_is_idle(
    host: Host, start_leader: StartLeader, connect: Connect, before: list[str], is_fast: bool
) -> None:
    served = start_leader()
    conn = connect(served)
    wait_until(lambda: bool(served.resp.connections))
    for command in before:
        conn(*command.split())
    (connection,) = open_connections(served)

    async def takes_fast_path() -> bool:
        connection.data_received(encoded("SET", "k", "new"))
        return not (connection.slots or connection.out)

    assert host.run(takes_fast_path()) is is_fast
    assert conn.reply() == (b"+OK\r\n" if is_fast else b"+QUEUED\r\n")


def test_the_rest_of_a_request_is_never_taken_for_a_set(conn: Raw) -> None:
    inner = encoded("SET", "rest:inner", "x")
    conn.send(encoded("PING") + encoded("SET", "rest:outer", inner).removesuffix(inner + b"\r\n"))
    assert conn.reply() == b"+PONG\r\n"
    conn.send(inner)
    time.sleep(0.05)  # So that it is likely to be read by itself.
    conn.send(b"\r\n")
    assert conn.reply() == b"+OK\r\n"
    assert [conn("EXISTS", "rest:inner"), conn("STRLEN", "rest:outer")] == [b":0", b":%d" % len(inner)]


def both_ends(served: Served, connect: Connect) -> tuple[Raw, RespConnection]:
    """A new client, and the node's end of its connection."""
    conn = connect(served)
    conn("PING")
    (connection,) = open_connections(served)
    return conn, connection


@pytest.mark.parametrize("flushes", [False, True])
def test_a_set_waits_while_its_client_does_not_read(
    host: Host, start_leader: StartLeader, connect: Connect, flushes: bool
) -> None:
    served = start_leader()
    conn, connection = both_ends(served, connect)

    async def held_back() -> int:
        connection.pause_writing()
        if flushes:
            connection.flush()
        connection.data_received(encoded("SET", "k", "v"))
        count = len(connection.requests.backlog)
        connection.resume_writing()
        return count

    assert host.run(held_back()) == 1
    assert conn.reply() == b"+OK\r\n"


@pytest.mark.parametrize("behind", [[], ["INCR n"], ["GET n"], ["NOSUCH"]], ids=str)
def test_a_lone_write_gets_its_reply_before_later_requests(host, start_leader, connect, behind):
    conn, connection = both_ends(start_leader(), connect)

    async def receive():
        for command in ("INCRBY n 7", *behind):
            connection.data_received(encoded(*command.split()))

    host.run(receive())
    assert conn.reply() == b":7\r\n"
    assert all(conn.reply().startswith((b":8", b"$1\r\n7", b"-ERR unknown")) for _ in behind)
    assert (conn("PING"), connection.written_version > 0) == (b"+PONG", True)


@pytest.mark.parametrize(
    ("behind", "reply"),
    [("GET n", b"$1\r\n7\r\n"), ("SET n 8", b"+OK\r\n"), ("INCR n", b":8\r\n"), ("WAIT 1 0", None), (None, None)],
)
def test_a_lone_get_has_its_reply_whatever_follows_before_the_flush(host, start_leader, connect, behind, reply):
    conn, connection = both_ends(start_leader(), connect)
    assert conn("SET", "n", 7) == b"+OK"

    async def receive():
        connection.data_received(encoded("GET", "n"))
        if behind:
            connection.data_received(encoded(*behind.split()))
        else:
            connection.end()

    host.run(receive())
    assert conn.reply() == b"$1\r\n7\r\n"
    if reply:
        assert (conn.reply(), conn("PING")) == (reply, b"+PONG")
    elif not behind:
        assert conn.rest() == b""


@pytest.mark.parametrize("behind", [[], [encoded("PING")]], ids=["stays alone", "another command follows"])
def test_wait_knows_the_version_of_a_lone_set(
    host: Host, start_leader: StartLeader, connect: Connect, behind: list[bytes]
) -> None:
    served = start_leader()
    conn, connection = both_ends(served, connect)

    async def write() -> None:
        for request in (encoded("SET", "k", "v"), *behind):
            connection.data_received(request)

    host.run(write())
    assert conn.reply() == b"+OK\r\n"
    assert connection.written_version == served.node.replica.log.rows["k"].version


def test_a_refused_lone_set_gets_its_error_and_the_connection_continues(
    host: Host, start_leader: StartLeader, connect: Connect
) -> None:
    served = start_leader(max_pending_writes=1)
    conns = [connect(served) for _ in range(2)]
    assert [conn("PING") for conn in conns] == [b"+PONG"] * 2

    async def write_on_both() -> None:
        for connection in served.resp.connections.values():
            connection.data_received(encoded("SET", "k", connection.id))

    host.run(write_on_both())
    assert [conn.reply().split()[0] for conn in conns] == [b"+OK", b"-BUSY"]
    assert [conns[1]("GET", "k"), conns[1]("SET", "k", "v")] == [b"$1\r\n1", b"+OK"]


def test_a_stop_replies_to_requests_in_flight_and_closes(host: Host, start_leader: StartLeader) -> None:
    served = start_leader()
    raw = Raw(served.resp.port)
    assert raw("SET", "k", "v") == b"+OK"
    host.run(served.resp.stop())
    assert raw.rest() == b""
    raw.close()
    assert served.node.resp_port is None
    assert served("GET", "/config").json()["resp_port"] == served.resp.port, "a new proxy would exit without it"
    with pytest.raises(OSError, match="refused"):
        socket.create_connection(("127.0.0.1", served.resp.port), timeout=5)


def test_a_port_in_use_is_an_error_only_if_it_was_set_explicitly(host: Host, start_leader: StartLeader) -> None:
    port = free_ports(1)[0]
    with socket.create_server(("127.0.0.1", port)):
        served = start_leader(resp_port=port)
        assert served.node.resp_port is None
        assert served("GET", "/config").json()["resp_port"] is None
        with pytest.raises(SettingsError, match=f"resp_port={port}.*Choose another"):
            start_leader(resp_port=port, sources={"resp_port": "RETINUE_RESP_PORT"})


# --- tokens ---


@pytest.fixture
def guarded(start_leader: StartLeader, tmp_path: Path) -> tuple[Served, dict[str, str]]:
    file = tmp_path / "tokens"
    known = {role: tokens.create(file, role) for role in tokens.ROLES}
    return start_leader(token_file=file), known


def test_without_a_token_nothing_is_allowed(guarded: tuple[Served, dict[str, str]], connect: Connect) -> None:
    conn = connect(guarded[0])
    for command in (("GET", "k"), ("SET", "k", "v"), ("PING",), ("CLIENT", "LIST"), ("FOO",)):
        assert conn(*command) == b"-NOAUTH Authentication required."
    assert conn("HELLO", "3").startswith(b"-NOAUTH HELLO must be called")
    assert conn("AUTH", "wrong").startswith(b"-WRONGPASS")
    conn.send(b"*100\r\n")
    assert conn.rest() == b"-ERR Protocol error: unauthenticated multibulk length\r\n"


@pytest.mark.parametrize("login", ["AUTH", "HELLO 2 AUTH name"])
@pytest.mark.parametrize("is_inline", [False, True])
def test_a_request_in_the_packet_of_a_login_has_the_limits_of_its_outcome(
    guarded: tuple[Served, dict[str, str]], connect: Connect, login: str, is_inline: bool
) -> None:
    def reply_after(token: str, request: bytes) -> bytes:
        conn = connect(guarded[0])
        conn.send((f"{login} {token}\n".encode() if is_inline else encoded(*login.split(), token)) + request)
        conn.reply()
        return conn.line()

    for request in encoded("MSET", *range(12)), encoded("SET", "k", bytes(20_000)):
        assert reply_after(guarded[1]["write"], request) == b"+OK"
        assert reply_after("wrong", request).startswith(b"-ERR Protocol error: unauthenticated")


def test_an_unauthenticated_client_is_closed(fast_forward: FastForwardHost, connect: Connect, tmp_path: Path) -> None:
    file = tmp_path / "tokens"
    token = tokens.create(file, "read")
    served = lone_leader(fast_forward, token_file=file, idle_timeout_s=300)
    quiet, busy, known = (connect(served) for _ in range(3))
    assert known("AUTH", token) == b"+OK"
    fast_forward.pass_time(200)
    assert busy("PING").startswith(b"-NOAUTH")
    fast_forward.pass_time(101)
    assert busy.rest() == quiet.rest() == b""
    assert known("GET", "k") == b"$-1"
    assert known("RESET") == b"+RESET"
    fast_forward.pass_time(301)
    assert known.rest() == b""


def test_a_revoked_token_ends_its_connections(start_leader: StartLeader, connect: Connect, tmp_path: Path) -> None:
    file = tmp_path / "tokens"
    revoked, lowered, kept = (tokens.create(file, "write") for _ in range(3))
    served = start_leader(token_file=file)
    first, second, third = (connect(served) for _ in range(3))
    for raw, token in ((first, revoked), (second, lowered), (third, kept)):
        assert raw("AUTH", token) == b"+OK"
        assert raw("SET", "k", "v") == b"+OK"
    queued = connect(served)
    assert [queued("AUTH", lowered), queued("MULTI"), queued("SET", "k", "late")] == [b"+OK", b"+OK", b"+QUEUED"]
    lines = file.read_text(encoding="ascii").splitlines()
    file.write_text("\n".join([lines[1].replace("write", "read"), lines[2], ""]), encoding="ascii")
    assert first.rest() == b""
    wait_until(lambda: second("SET", "k", "v").startswith(b"-NOPERM"))
    assert queued("EXEC").startswith(b"*1\r\n-NOPERM")
    assert second("GET", "k") == b"$1\r\nv"
    assert third("SET", "k", "w") == b"+OK"


def test_no_token_is_shown_to_others(guarded: tuple[Served, dict[str, str]], connect: Connect) -> None:
    served, known = guarded
    careless, other = connect(served), connect(served)
    assert careless("AUTH", known["admin"], known["admin"]) == b"+OK"
    assert other("AUTH", known["read"]) == b"+OK"
    listed = other("CLIENT", "LIST").decode()
    assert known["admin"] not in listed
    assert " user=admin " in listed
    assert " user=read " in listed


def test_a_role_may_do_what_it_may_over_http(guarded: tuple[Served, dict[str, str]], connect: Connect) -> None:
    served, known = guarded
    reader, writer = connect(served), connect(served)
    assert reader("AUTH", known["read"]) == b"+OK"
    assert reader("GET", "k") == b"$-1"
    assert reader("GETEX", "k", "PERSIST") == b"-NOPERM this user has no permissions to run the 'getex' command"
    assert reader("SET", "k", "v") == b"-NOPERM this user has no permissions to run the 'set' command"
    assert writer("HELLO", "3", "AUTH", "anybody", known["write"]).startswith(b"%7\r\n")
    assert writer("SET", "k", "v") == b"+OK"
    assert writer("RESET") == b"+RESET"
    assert writer("GET", "k") == b"-NOAUTH Authentication required."


def test_a_value_that_looks_like_a_pipeline_of_sets_stays_a_value(start_leader: StartLeader, connect: Connect) -> None:
    served, value = start_leader(), encoded("SET", "injected", "1") * 100
    conn, request = connect(served), encoded("SET", "key", value)
    start = request.index(value)
    assert conn("PING") == b"+PONG"
    (parser,) = [each.requests.parser for each in served.resp.connections.values()]
    conn.send(request[:start])
    wait_until(lambda: parser.buffered_bytes)
    conn.send(value)
    wait_until(lambda: parser.buffered_bytes >= len(value) or not is_silent(conn.socket))
    conn.send(b"\r\n")
    assert conn.line() == b"+OK"
    assert (conn("EXISTS", "injected"), conn("STRLEN", "key")) == (b":0", b":%d" % len(value))
