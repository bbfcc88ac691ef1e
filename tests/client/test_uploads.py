"""Large requests: a node refuses them before it has read them, and then closes the connection."""

import asyncio
import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest
import uvloop

from retinue import AsyncClient, Client
from retinue.errors import TooLarge, Unreachable
from tests.plumbing.tls.encrypted import CA, settings_in, wait_for_leader

each_client = pytest.mark.parametrize("new_loop", [None, asyncio.new_event_loop, uvloop.new_event_loop])


@contextmanager
def putting(new_loop, url, **options):
    """`put` of the blocking client, or of the asyncio client in such a loop."""
    if new_loop is None:
        with Client(url, retry=False, **options) as client:
            yield client.put
    else:
        with asyncio.Runner(loop_factory=new_loop) as runner:
            client = AsyncClient(url, retry=False, **options)
            yield lambda key, value: runner.run(client.put(key, value))


@pytest.fixture(scope="module", params=["plain", "tls"])
def node(request, host, tmp_path_factory):
    limits = {"value_limit_bytes": 5 << 20, "batch_limit_bytes": 8 << 20}
    is_encrypted = request.param == "tls"
    served = host.start(settings_in(tmp_path_factory.mktemp("node"), tls=is_encrypted, **limits))
    yield wait_for_leader(served).http.url, CA if is_encrypted else None
    host.stop(served)


@each_client
def test_a_value_far_past_the_limit_is_too_large(node, new_loop):
    with putting(new_loop, node[0], ca=node[1]) as put:
        with pytest.raises(TooLarge, match="limit"):
            put("large", bytes(100_000_000))
        assert put("small", 1).committed


@each_client
def test_a_large_value_within_the_limit_arrives_whole(node, new_loop):
    value = b"\xff" + bytes(range(251)) * 17_000
    with putting(new_loop, node[0], ca=node[1], timeout_s=60) as put, Client(node[0], ca=node[1]) as reader:
        put("large", value)
        assert reader.get("large").value == value


@each_client
def test_a_request_that_breaks_off_is_not_written(new_loop):
    def hang_up():
        with server.accept()[0] as connection:
            connection.recv(1000)

    with socket.create_server(("127.0.0.1", 0)) as server, ThreadPoolExecutor(1) as threads:
        threads.submit(hang_up)
        url = f"127.0.0.1:{server.getsockname()[1]}"
        with putting(new_loop, url) as put, pytest.raises(Unreachable, match="before the whole request was sent"):
            put("large", bytes(100_000_000))
