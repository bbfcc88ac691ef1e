"""Listening sockets: port 0, a port in use, an invalid host."""

import socket

import pytest

from retinue.errors import SettingsError
from retinue.plumbing.settings import Settings
from retinue.server.http.server import HttpServer
from tests.serving import Host, Served


def refused(runner: Host, served: Served, **changes: object) -> SettingsError:
    server = HttpServer(served.node, Settings(followers=(), **changes))  # type: ignore[arg-type]
    with pytest.raises(SettingsError) as caught:
        runner.run(server.start())
    runner.run(server.stop())
    return caught.value


def test_port_0_takes_a_free_one(host: Host, alone: Served) -> None:
    server = HttpServer(alone.node, Settings(port=0))
    host.run(server.start())
    assert server.port > 0
    assert server.url == f"http://127.0.0.1:{server.port}"
    with socket.create_connection(("127.0.0.1", server.port), timeout=5) as raw:
        raw.sendall(b"GET /config HTTP/1.0\r\n\r\n")
        assert b'"port":%d' % server.port in raw.recv(65_536)
    host.run(server.stop())


def test_a_name_may_resolve_to_several_addresses(host: Host, alone: Served) -> None:
    server = HttpServer(alone.node, Settings(host="localhost", port=0))
    host.run(server.start())
    for *_, address in socket.getaddrinfo("localhost", server.port, type=socket.SOCK_STREAM):
        socket.create_connection((str(address[0]), server.port), timeout=5).close()
    host.run(server.stop())


def test_a_port_in_use_fails_startup(host: Host, alone: Served) -> None:
    error = refused(host, alone, port=alone.http.port)
    assert error.detail.startswith(f"port={alone.http.port} on 127.0.0.1 cannot be used: ")


def test_a_non_local_address_fails_startup(host: Host, alone: Served) -> None:
    assert "192.0.2.1" in refused(host, alone, host="192.0.2.1", port=8000, insecure=True).detail
    assert "host=" in refused(host, alone, host="no.such.host.invalid", port=8000, insecure=True).detail


def test_stopping_twice_is_harmless(host: Host, alone: Served) -> None:
    server = HttpServer(alone.node, Settings(port=0))
    host.run(server.start())
    host.run(server.stop())
    host.run(server.stop())
