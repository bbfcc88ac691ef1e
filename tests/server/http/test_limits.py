"""The limits and timeouts of an HTTP connection, with and without TLS, and the limits on writes over HTTP."""

import contextlib
import select
import socket
from functools import partial

import pytest

from retinue.plumbing.ports import free_ports
from retinue.plumbing.settings import Settings
from tests.plumbing.tls.encrypted import plain, secure, settings_in
from tests.server.http.raw_requests import CHUNKED, HEAD
from tests.server.http.sockets import next_status
from tests.serving import Cluster, read_all, wait_until

LIVE = b"GET /livez HTTP/1.1\r\nHost: localhost\r\n\r\n"
READ = b"GET /kv/limits HTTP/1.1\r\nHost: localhost\r\n\r\n"
HEADER_S, IDLE_S = 300, 1000


def put(size):
    return HEAD + b"Content-Length: %d\r\n\r\n" % size + b"a" * size


def status(connection, request):
    connection.sendall(request)
    return next_status(connection)


class Port:
    """The HTTP port of a new leader, whose clock the test advances."""

    def __init__(self, host, folder, stack, tls, **changes):
        timeouts = {"header_timeout_s": HEADER_S, "idle_timeout_s": IDLE_S}
        security = {} if tls else {"tls": False, "peer_secret_file": None}
        self.served = host.start(settings_in(folder, **timeouts | security | changes))
        self.pass_time, self._host, self._stack, self._tls = host.pass_time, host, stack, tls
        wait_until(lambda: self.served.node.replica.serving)

    @property
    def open(self):
        return list(self.served.http.connections)

    def connect(self):
        connection = self._stack.enter_context((secure if self._tls else plain)(self.served.http.port))
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return connection

    def unsent_bytes(self):
        """What the node holds of its responses, once it has handled what has arrived."""

        async def count():
            return sum(each.transport.get_write_buffer_size() for each in self.open)

        self.pass_time(0)
        return self._host.run(count())


@pytest.fixture(params=[False, True], ids=["plain", "TLS"])
def start(request, fast_forward, tmp_path):
    with contextlib.ExitStack() as stack:
        yield partial(Port, fast_forward, tmp_path, stack, request.param)


def test_a_head_may_have_exactly_16_kib(start):
    connection = start().connect()
    for size, expected in ((16_384, 200), (16_385, 431)):
        head = LIVE[:-2] + b"X: %b\r\n\r\n" % (b"a" * (size - len(LIVE) - 5))
        assert (len(head), status(connection, head)) == (size, expected)
    assert read_all(connection) == b""


def test_a_value_may_have_exactly_its_limit_with_either_framing(start):
    connection = start(value_limit_bytes=100_000).connect()
    for size, expected in ((100_000, 200), (100_001, 413), (5_000_000, 413), (1, 200)):
        assert status(connection, put(size)) == expected
        assert status(connection, HEAD + CHUNKED + b"%x\r\n%b\r\n0\r\n\r\n" % (size, b"a" * size)) == expected


@pytest.mark.parametrize(
    ("sent", "limit_s"),
    [(HEAD, HEADER_S), (put(5)[:-1], IDLE_S), (HEAD + CHUNKED + b"1\r\na\r\n0\r\n", IDLE_S)],
    ids=["head", "body", "chunks"],
)
def test_an_unfinished_request_gets_408_at_its_timeout_and_writes_nothing(start, sent, limit_s):
    port = start()
    connection = port.connect()
    # The response to the first request shows that the node has the second one, which is in the same packet.
    assert status(connection, LIVE + sent) == 200
    port.pass_time(limit_s - 60)
    assert status(connection, b"Content-Length: 1\r\n\r\na" if sent == HEAD else b"\r\n") == 200
    before = port.served.last_version
    assert status(connection, LIVE + sent) == 200
    port.pass_time(limit_s + 1)
    assert next_status(connection) == 408
    assert (read_all(connection), port.served.last_version) == (b"", before)


def test_a_drip_does_not_extend_the_time_for_a_body(start):
    port = start()
    connection = port.connect()
    connection.sendall(put(4)[:-4])
    for count in (1, 2):
        connection.sendall(b"a")
        wait_until(lambda count=count: port.served.http.app.held_bytes == count)
        port.pass_time(0.6 * IDLE_S)
    assert next_status(connection) == 408


def test_each_request_renews_the_idle_timeout(start):
    port = start()
    connection = port.connect()
    for _ in range(3):
        assert status(connection, LIVE) == 200
        port.pass_time(IDLE_S - 60)
    port.pass_time(61)
    assert read_all(connection) == b""


def test_a_handshake_that_stalls_times_out(fast_forward, tmp_path):
    served = fast_forward.start(settings_in(tmp_path, idle_timeout_s=IDLE_S))
    with plain(served.http.port) as connection:
        connection.sendall(b"\x16\x03")
        wait_until(lambda: served.http.connections)
        fast_forward.pass_time(IDLE_S + 1)
        assert read_all(connection) == b""


@pytest.mark.parametrize("size", [8000, 1_000_000], ids=["a little", "much"])
def test_a_client_that_leaves_responses_unread_is_closed(start, size):
    """A little is too little for the transport to report backpressure."""
    port = start()
    connection = port.connect()
    assert status(connection, put(size)) == 200
    port.open[0].transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4096)
    wait_until(lambda: connection.sendall(READ) or port.unsent_bytes(), poll_s=0)
    wait_until(lambda: port.pass_time(IDLE_S) or not port.open, "the node closes the connection")


def test_above_the_limit_on_connections_only_health_checks_are_served(start):
    port = start(max_connections=2)
    admitted = [port.connect() for _ in range(2)]
    assert [status(each, put(1)) for each in admitted] == [200, 200]
    for request, expected in ((put(1), 429), (READ, 429), (LIVE, 200)):
        with port.connect() as connection:
            assert (status(connection, request), read_all(connection)) == (expected, b"")
    admitted[0].close()
    wait_until(lambda: len(port.open) == 1)
    assert status(port.connect(), READ) == 200


def test_buffered_bodies_have_a_limit_over_all_connections(start):
    port = start(max_pending_bytes=200_000)
    first, second = port.connect(), port.connect()
    first.sendall(put(150_001)[:-1])
    wait_until(lambda: port.served.http.app.held_bytes == 150_000)
    assert [status(second, put(100_000)), status(first, b"a"), status(second, put(100_000))] == [429, 200, 200]


def test_unread_responses_cost_the_oldest_connection(start):
    size = 1_000_000
    port = start(max_pending_bytes=2 * size)
    connections = [port.connect() for _ in range(3)]
    assert [status(each, put(size)) for each in connections] == [200] * 3
    for each in port.open:
        each.transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 32_768)
    for connection in connections:
        connection.sendall(READ)
        assert select.select([connection], [], [], 20)[0]
    wait_until(lambda: len(port.open) == 2)
    assert [next_status(each) for each in connections[1:]] == [200, 200]


@pytest.mark.parametrize("limit", [{"max_pending_writes": 2}, {"max_pending_bytes": 150_000}], ids=["count", "bytes"])
def test_pending_writes_have_a_limit(host, request, limit):
    cluster = Cluster(host, on_leader=limit, failover_ms=0)
    request.addfinalizer(cluster.stop)
    write = partial(cluster.leader, "PUT", body=b"a" * 100_000)
    before = write("/kv/first").json()["version"]
    with cluster.holding_back():
        # A write stays pending after its response, which has released its body.
        for count in (1, 2):
            write(f"/kv/{count}?timeout_ms=100")
            wait_until(lambda count=count: cluster.leader.last_version == before + count)
        refused = write("/kv/refused")
        assert (refused.status, refused.json()["outcome"]) == (429, "not_written")
    wait_until(lambda: write("/kv/later").status == 200)
    assert cluster.leader("GET", "/kv/refused").status == 404


def test_a_write_needs_free_disk_space(host, request, tmp_path):
    served = host.start(Settings(port=free_ports(1)[0], data_dir=tmp_path, write_quorum=0, min_free_bytes=1 << 40))
    request.addfinalizer(partial(host.stop, served))
    wait_until(lambda: served.node.cluster.is_disk_low and served("GET", "/kv/a").status == 404)
    refused = served("PUT", "/kv/a", b"a")
    assert (refused.status, refused.json()["outcome"]) == (503, "not_written")


def test_the_conditions_of_a_batch_have_a_limit(alone):
    for count, expected in ((1000, 200), (1001, 422)):
        absent = {f"limits/absent/{number}": 0 for number in range(count)}
        batch = {"writes": [{"key": "limits/batch", "value": 1}], "if_versions": absent}
        assert alone("POST", "/batch", batch).status == expected
