"""The clients behind nginx."""

import asyncio
import shutil
import socket
import subprocess
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from retinue import AsyncClient, Client
from retinue.errors import QuorumTimeout, RetinueError, Unreachable
from retinue.plumbing.ports import free_ports
from tests.serving import Cluster, Host, Served
from tests.waiting import wait_until

pytestmark = pytest.mark.full

CONFIG = """
daemon off; master_process off; pid {folder}/pid; error_log stderr crit; events {{}}
http {{
    access_log off; client_body_temp_path {folder}; proxy_temp_path {folder};
    fastcgi_temp_path {folder}; uwsgi_temp_path {folder}; scgi_temp_path {folder};
    server {{ listen 127.0.0.1:{port}; location / {{ proxy_http_version 1.1; {directives} }} }}
}}
"""

StartProxy = Callable[[str], str]


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


@pytest.fixture
def nginx(tmp_path: Path) -> Iterator[StartProxy]:
    program = shutil.which("nginx") or shutil.which("nginx", path="/usr/sbin")
    if program is None:
        pytest.skip("needs nginx (on Debian: apt install nginx-light)")
    with ExitStack() as running:

        def start(directives: str) -> str:
            (port,) = free_ports(1)
            config = tmp_path / f"{port}.conf"
            config.write_text(CONFIG.format(folder=tmp_path, port=port, directives=directives))
            running.callback(running.enter_context(subprocess.Popen([program, "-c", config])).kill)
            wait_until(lambda: is_listening(port))
            return f"http://127.0.0.1:{port}"

        yield start


def test_keys_conditions_and_watches_pass(alone: Served, nginx: StartProxy) -> None:
    url = nginx(f"proxy_pass {alone.http.url}; gzip on; gzip_types *; gzip_min_length 1;")
    with Client(url) as client, closing(client.watch("proxied/")) as changes:
        key = "proxied//../a b?%"
        client.put(key, 1)
        assert next(changes).value == 1
        client.put(key, 2, if_version=client.get(key).version)
        assert (next(changes).key, client.get(key).value) == (key, 2)


def test_a_write_that_outlasts_the_proxy_is_written_once(host: Host, nginx: StartProxy) -> None:
    cluster = Cluster(host, failover_ms=0)
    leader = cluster.leader
    try:
        url = nginx(f"proxy_pass {leader.http.url}; proxy_read_timeout 100ms;")
        leader("PATCH", "/config", {"min_delay_ms": 400, "max_delay_ms": 400}).checked()
        before = leader.last_version
        with Client(url, timeout_s=60) as client:
            receipt = client.put("slow", 1)
        assert (receipt.answer["replayed"], receipt.version, leader.last_version) == (True, before + 1, before + 1)
    finally:
        cluster.stop()


def test_a_502_is_not_a_definite_write_failure(nginx: StartProxy) -> None:
    with Client(nginx(f"proxy_pass http://127.0.0.1:{free_ports(1)[0]};"), retry=False) as client:
        with pytest.raises(QuorumTimeout, match="502"):
            client.put("k", 1)
        with pytest.raises(Unreachable, match="502"):
            client.get("k")


def test_a_proxy_that_rewrites_keys_is_reported(alone: Served, nginx: StartProxy) -> None:
    alone("PUT", "/kv/merged/a", {"value": "of another key"})
    with Client(nginx(f"proxy_pass {alone.http.url}/;")) as client:
        for key in ("merged//a", "merged//absent"):
            with pytest.raises(RetinueError, match="pass paths unchanged"):
                client.get(key)


def test_a_header_of_several_lines_is_accepted(alone: Served, nginx: StartProxy) -> None:
    policy = "default-src 'self';\n    img-src *;\n    "
    url = nginx(f'proxy_pass {alone.http.url}; add_header Content-Security-Policy "{policy}" always;')

    async def put_asynchronously():
        async with AsyncClient(url, retry=False) as client:
            await client.put("folded/a", 2)

    with Client(url, retry=False) as client, closing(client.watch("folded/")) as changes:
        assert client.put("folded/a", 1).committed
        assert next(changes).value == 1
        asyncio.run(put_asynchronously())
        assert (next(changes).value, client.get("folded/a").value, client.get("folded/b")) == (2, 2, None)
