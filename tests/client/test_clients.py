"""Both clients on a real cluster: they follow the leader, and read their own writes on any node."""

from __future__ import annotations

import asyncio
import re
import ssl
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from retinue import AsyncClient, Client
from retinue.client.exchange import tls_context
from retinue.cluster.local import Cluster
from retinue.cluster.ports import free_ports
from retinue.errors import ConditionFailed, KeyNotFound, Unreachable


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("cluster"), free_ports(3), {"write_quorum": "1"}) as started:
        yield started


def nodes_of(cluster: Cluster, first: str = "leader") -> str:
    """All addresses, with this node first."""
    return ",".join(cluster.url(name) for name in sorted(cluster.names, key=lambda name: name != first))


@pytest.mark.parametrize("value", ["blue", "", None, 12345678901234567890, 1.5, {"a": ["\u00e9", True]}, b"\x00\xff"])
def test_values_round_trip(cluster: Cluster, value: object) -> None:
    with Client(nodes_of(cluster, "follower1")) as client:
        receipt = client.put("a/b c", value)
        found = client.get("a/b c")
        assert found is not None
        assert (found.key, found.value, found.version) == ("a/b c", value, receipt.version)


def test_conditions_batches_and_lists(cluster: Cluster) -> None:
    with Client(nodes_of(cluster)) as client:
        first = client.put("list/a", 1, if_absent=True)
        client.put("list/a", 2, if_version=first.version)
        with pytest.raises(ConditionFailed):
            client.put("list/a", 3, if_version=first.version)
        batch = client.batch({"list/b": b"\xff", "list/c": "x"}, deletes=["list/a"])
        assert [(item.key, item.value) for item in client.scan("list/")] == [("list/b", b"\xff"), ("list/c", "x")]
        assert client.scan("list/", limit=1).next == "list/b"
        with pytest.raises(KeyNotFound):
            client.delete("list/a")
        client.delete("list/c")
        assert client.get("list/c") is None
        assert client.get("list/b", min_version=batch.session) is not None
        assert client.status()["role"] == "leader"


def test_read_your_writes_on_a_follower(cluster: Cluster) -> None:
    delays = {"min_delay_ms": 30, "max_delay_ms": 60}
    cluster.request("leader", "PATCH", "/config", delays).checked()

    async def write_and_read() -> None:
        async with AsyncClient(nodes_of(cluster, "follower2")) as client:
            for number in range(5):
                await client.put("own", number)
                found = await client.get("own")
                assert found is not None
                assert (found.value, found.answer["node"]) == (number, "follower2")
                assert [item.value for item in await client.scan("own")] == [number]

    asyncio.run(write_and_read())
    cluster.request("leader", "PATCH", "/config", dict.fromkeys(delays, 0)).checked()


def test_clients_follow_a_promotion(cluster: Cluster) -> None:
    with Client(nodes_of(cluster)) as client:
        client.put("color", "blue")
        cluster.kill("leader")
        with Client(cluster.url("leader"), retry=False) as alone, pytest.raises(Unreachable):
            alone.put("color", "red")
        cluster.request("follower1", "POST", "/promote", {}, timeout_s=30).checked()
        written = client.put("color", "green")
        assert written.answer["epoch"] > 1
        found = client.get("color", read="strong")
        assert found is not None
        assert (found.value, found.answer["node"]) == ("green", "follower1")


def test_tls_servers_are_verified(certificate: tuple[Path, ssl.SSLContext], monkeypatch: pytest.MonkeyPatch) -> None:
    file, server_side = certificate

    async def get_statuses(count: int) -> list[dict[str, object]]:
        server = await asyncio.start_server(respond, "127.0.0.1", 0, ssl=server_side)
        async with server:
            url = f"https://127.0.0.1:{server.sockets[0].getsockname()[1]}"
            async with AsyncClient(url, retry=False) as client:
                statuses = await asyncio.gather(*(client.status() for _ in range(count)))
            with Client(url, retry=False) as blocking:
                return [*statuses, await asyncio.to_thread(blocking.status)]

    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 2\r\n\r\n{}")
        writer.close()

    tls_context.cache_clear()
    with pytest.raises(Unreachable, match="certificate verify failed"):
        asyncio.run(get_statuses(1))
    monkeypatch.setenv("SSL_CERT_FILE", str(file))
    tls_context.cache_clear()
    assert asyncio.run(get_statuses(50)) == [{}] * 51
    tls_context.cache_clear()


def test_importing_the_client_imports_no_store_or_server() -> None:
    program = (
        "import sys; from retinue import Client, AsyncClient; "
        "packages = {name.split('.')[1] for name in sys.modules if name.startswith('retinue.')}; "
        "print(*sorted(packages), 'sqlite3' in sys.modules, 'uvicorn' in sys.modules, 'starlette' in sys.modules)"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True, cwd=Path("/"))
    imported = [
        "_moved",
        "client",
        "core",
        "errors",
        "parsing",
        "platforms",
        "redaction",
        "text_files",
        "tls",
        "tokens",
    ]
    assert done.stdout.split() == [*imported, "False", "False", "False"]


@pytest.mark.parametrize(("page", "printed"), [("README.md", "blue\n"), ("docs/python.md", "blue\n10\n")])
def test_the_programs_of_the_documentation_run(
    cluster: Cluster, capsys: pytest.CaptureFixture[str], page: str, printed: str
) -> None:
    text = (Path(__file__).parents[2] / page).read_text(encoding="utf-8")
    for port, name in zip((8000, 8001, 8002), cluster.names, strict=True):
        text = text.replace(f"http://127.0.0.1:{port}", cluster.url(name))
    names: dict[str, object] = {}
    for program in re.findall(r"```python\n(.*?)```", text, re.DOTALL):
        exec(program, names)
    assert capsys.readouterr().out == printed
    client = names["client"]
    assert isinstance(client, Client)
    client.close()
