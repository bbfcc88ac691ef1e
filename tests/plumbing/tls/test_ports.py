"""With TLS, the ports keep the limits and the behaviour that they have without it."""

import contextlib
import os
import socket
import ssl

import pytest

from retinue import Client
from retinue.node.links.peers import UNAUTHENTICATED_LIMIT
from retinue.server.http.connections import RESERVE_CONNECTIONS
from tests.plumbing.tls.encrypted import CA, is_closed, plain, secure, settings_in, wait_for_leader
from tests.serving import read_all, wait_until

PING = b"GET /ping HTTP/1.1\r\nHost: localhost\r\n\r\n"


def test_every_plain_request_is_refused_by_both_accept_loops(encrypted):
    with contextlib.ExitStack() as stack:
        connections = [stack.enter_context(plain(encrypted.http.port)) for _ in range(100)]
        for connection in connections:
            connection.sendall(PING)
        for response in map(read_all, connections):
            assert response.startswith(b"HTTP/1.1 400 ")
            assert b"write https://" in response


def test_plain_text_on_the_redis_port_is_refused(encrypted):
    with plain(encrypted.resp.port) as connection:
        connection.sendall(b"SET plain 1\r\n")
        assert read_all(connection).startswith(b"-ERR this port uses TLS")


def send_and_half_close(port, request, *, notify):
    """Send a request, then `close_notify` or only a FIN, and return the response."""
    incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
    tls = ssl.create_default_context(cadata=CA).wrap_bio(incoming, outgoing, server_hostname="localhost")
    with plain(port) as raw:
        while tls.version() is None:
            try:
                tls.do_handshake()
            except ssl.SSLWantReadError:
                raw.sendall(outgoing.read())
                incoming.write(raw.recv(65_536))
        tls.write(request)
        if notify:
            with contextlib.suppress(ssl.SSLWantReadError):
                tls.unwrap()
        raw.sendall(outgoing.read())
        if not notify:
            raw.shutdown(socket.SHUT_WR)
        incoming.write(read_all(raw))
    return tls.read()


@pytest.mark.parametrize("notify", [True, False])
def test_a_write_gets_its_response_after_a_half_close(encrypted, notify):
    put = b"PUT /kv/half HTTP/1.1\r\nHost: localhost\r\nContent-Type: text/plain\r\nContent-Length: 1\r\n\r\nx"
    assert send_and_half_close(encrypted.http.port, put, notify=notify).startswith(b"HTTP/1.1 20")
    assert send_and_half_close(encrypted.resp.port, b"SET half y\r\n", notify=notify) == b"+OK\r\n"


def test_unread_replies_are_counted_and_survive_a_close(host, start):
    served, value = wait_for_leader(start()), os.urandom(1 << 20)
    with Client(served.http.url, ca=CA) as client:
        client.put("large", value)
    with secure(served.resp.port) as connection:
        connection.sendall(b"MGET" + b" large" * 16 + b"\r\n")
        wait_until(lambda: any(each.write_paused for each in list(served.resp.connections.values())))
        (server_side,) = served.resp.connections.values()
        assert server_side.transport.get_write_buffer_size() > 0
        connection.sendall(b"QUIT\r\n")
        assert read_all(connection) == b"*16\r\n" + b"$1048576\r\n%b\r\n" % value * 16 + b"+OK\r\n"


def test_a_client_that_does_not_read_is_closed(fast_forward, tmp_path):
    served = wait_for_leader(fast_forward.start(settings_in(tmp_path, idle_timeout_s=300)))
    with Client(served.http.url, ca=CA) as client:
        client.put("large", "x" * 1_000_000)
    with secure(served.http.port) as connection:
        connection.sendall(b"GET /kv/large HTTP/1.1\r\nHost: localhost\r\n\r\n" * 30)
        wait_until(lambda: served.http.app.connections.unread)
        wait_until(lambda: fast_forward.pass_time(300) or not served.http.connections)


def test_a_close_does_not_wait_for_the_client(fast_forward, tmp_path):
    served = wait_for_leader(fast_forward.start(settings_in(tmp_path, idle_timeout_s=300)))
    wait_until(lambda: not served.http.connections)
    with secure(served.http.port) as idle:
        wait_until(lambda: served.http.connections)
        fast_forward.pass_time(301)
        wait_until(lambda: not served.http.connections)
        assert read_all(idle) == b""


def test_connections_in_the_handshake_count_towards_the_limits(start, monkeypatch):
    monkeypatch.setattr("retinue.node.links.peers.HANDSHAKE_TIMEOUT_S", 60)
    served = start(max_connections=2, header_timeout_s=60)
    limits = {served.http.port: 2 + RESERVE_CONNECTIONS, served.resp.port: 2}
    limits[served.node.settings.peer_port] = UNAUTHENTICATED_LIMIT
    with contextlib.ExitStack() as stack:

        def begin_handshake(port):
            """Send the first byte at once: a silent client would be taken for one without TLS."""
            connection = stack.enter_context(plain(port))
            with contextlib.suppress(OSError):
                connection.sendall(b"\x16")
            return connection

        held = {port: [begin_handshake(port) for _ in range(limit + 40)] for port, limit in limits.items()}
        wait_until(lambda: all(sum(map(is_closed, connections)) == 40 for connections in held.values()))


def test_a_redis_client_above_the_limit_learns_why(start):
    served = start(max_connections=1)
    with secure(served.resp.port), secure(served.resp.port) as refused:
        assert read_all(refused) == b"-ERR max number of clients reached\r\n"


def test_invalid_http_is_explained_and_closed_cleanly(encrypted):
    with secure(encrypted.http.port) as connection:
        connection.sendall(b"\0 is no request")
        assert b"not valid HTTP" in read_all(connection)


def test_a_failed_handshake_logs_nothing(encrypted, caplog):
    for port in (encrypted.http.port, encrypted.resp.port):
        with plain(port) as connection:
            connection.sendall(b"\x16\x03\x01\x00\x04\x09\x00\x00\x00")
            assert read_all(connection).startswith(b"\x15")
    assert not [record for record in caplog.records if record.exc_info]
