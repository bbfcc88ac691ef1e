"""The asyncio transport: keep-alive, response framing, and transport errors."""

import asyncio
import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from retinue import Client
from retinue.client.exchange import NotSent, Response, ResponseLost, parse_address
from retinue.client.pool import Pool, Pools
from retinue.errors import SettingsError
from retinue.plumbing.ports import free_ports
from tests.lab.serving import Rude, rude_server
from tests.serving import WAIT_S
from tests.waiting import until

OK = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n{}"


def exchange(
    *script: bytes | None, times: int = 1, method: str = "GET", close: bool = False
) -> tuple[list[Response], Rude]:
    """Send requests through a pool to a server with these scripted responses; return the responses and the server."""

    async def run() -> tuple[list[Response], Rude]:
        async with rude_server(*script, close=close) as server:
            pool = Pool(parse_address(server.url))
            try:
                responses = []
                for _ in range(times):
                    responses.append(await pool.request(method, "/x", timeout_s=WAIT_S))
                    await asyncio.sleep(0.01)
                return responses, server
            finally:
                pool.close()

    return asyncio.run(run())


def test_one_connection_serves_many_requests() -> None:
    responses, server = exchange(OK, times=5)
    assert [response.status for response in responses] == [200] * 5
    assert server.connections == 1


@pytest.mark.parametrize(
    "raw",
    [
        b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n3\r\n[1,\r\n2\r\n2]\r\n0\r\n\r\n",
        b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\n[1,2]",
        b"HTTP/1.0 200 OK\r\nContent-Length: 5\r\n\r\n[1,2]",
        b"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 5\r\n\r\n[1,2]",
    ],
    ids=["chunked", "after a 100", "HTTP/1.0", "connection: close"],
)
def test_response_framings(raw: bytes) -> None:
    responses, _ = exchange(raw, times=2)
    assert [response.json() for response in responses] == [[1, 2], [1, 2]]


def test_a_response_delimited_by_connection_close() -> None:
    responses, server = exchange(b"HTTP/1.0 200 OK\r\n\r\n[1,2]", times=2, close=True)
    assert [response.json() for response in responses] == [[1, 2], [1, 2]]
    assert server.connections == 2


@pytest.mark.parametrize(
    ("raw", "reason"),
    [
        (b"SSH-2.0-OpenSSH\r\n", "is not HTTP"),
        (b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\n[1", "without a response|connection lost"),
        (None, "without a response|connection lost"),
    ],
    ids=["another protocol", "half a response", "none"],
)
def test_a_lost_response(raw: bytes | None, reason: str) -> None:
    with pytest.raises(ResponseLost, match=reason):
        exchange(raw, method="PUT", close=True)


def test_a_request_timeout() -> None:
    async def run() -> None:
        async with rude_server(OK, b"") as server:
            pool = Pool(parse_address(server.url))
            await pool.request("GET", "/")  # So that the timeout cannot pass while connecting.
            await pool.request("GET", "/", timeout_s=0.05)

    with pytest.raises(ResponseLost, match=r"within 0\.05 s"):
        asyncio.run(run())


def test_a_refused_connection() -> None:
    with pytest.raises(NotSent, match="Connection refused"):
        asyncio.run(Pool(parse_address(f"127.0.0.1:{free_ports(1)[0]}")).request("GET", "/"))


def test_a_read_is_retried_after_an_idle_connection_was_closed_and_a_write_is_not() -> None:
    responses, server = exchange(OK, None, OK, times=2)
    assert [response.status for response in responses] == [200, 200]
    assert server.connections == 2
    with pytest.raises(ResponseLost):
        exchange(OK, None, OK, times=2, method="PUT")


def test_a_cancelled_request_closes_its_connection() -> None:
    async def run() -> int:
        async with rude_server(b"", OK) as server:
            pool = Pool(parse_address(server.url))
            first = asyncio.create_task(pool.request("GET", "/first"))
            await until(lambda: server.requests)
            first.cancel()
            with pytest.raises(asyncio.CancelledError):
                await first
            response = await pool.request("GET", "/second")
            pool.close()
            assert response.status == 200
            return server.connections

    assert asyncio.run(run()) == 2


def test_a_connection_in_use_is_closed_after_its_response() -> None:
    with closing(socket.create_server(("127.0.0.1", 0))) as server, ThreadPoolExecutor(1) as pool:
        client = Client(f"127.0.0.1:{server.getsockname()[1]}")
        status = pool.submit(client.status)
        connection, _ = server.accept()
        with connection:
            connection.settimeout(5)
            connection.recv(1000)
            client.close()
            connection.sendall(OK)
            assert status.result() == {}
            assert connection.recv(1) == b""


def test_the_token_is_sent_with_every_request() -> None:
    async def run() -> list[bytes]:
        async with rude_server(OK) as server:
            pool = Pools("abc").at(server.url)
            await pool.request("PUT", "/x", {"value": "blue"})
            pool.close()
            return server.requests

    (request,) = asyncio.run(run())
    assert b"\r\nAuthorization: Bearer abc\r\n" in request
    assert request.endswith(b'\r\n\r\n{"value":"blue"}')


@pytest.mark.parametrize(
    ("text", "url"),
    [
        ("localhost:8000", "http://localhost:8000"),
        ("http://127.0.0.1:8000/", "http://127.0.0.1:8000"),
        ("http://[::1]:8000/store/", "http://[::1]:8000/store"),
        ("https://example.org", "https://example.org:443"),
    ],
)
def test_addresses(text: str, url: str) -> None:
    assert parse_address(text).url == url


@pytest.mark.parametrize(
    "text", ["", "http://", "ftp://host", "http://host:port", "http://host:0", "http://host:1?x=1", "http://a b"]
)
def test_invalid_addresses(text: str) -> None:
    with pytest.raises(SettingsError, match="is not a valid server address"):
        parse_address(text)


@pytest.mark.parametrize("text", ["http://me:SECRET@host:port", "me:SECRET/x@host", "ftp://me:a@SECRET@host"])
def test_a_refused_address_is_shown_without_its_password(text: str) -> None:
    with pytest.raises(SettingsError, match=r"\*\*\*@host") as refused:
        parse_address(text)
    assert "SECRET" not in refused.value.detail


def test_a_token_that_is_not_a_valid_header_value() -> None:
    with pytest.raises(SettingsError, match="RETINUE_TOKEN"):
        Pools("a\r\nX: y")
