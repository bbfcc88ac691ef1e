"""The docs on migrating to Valkey and on backups: their commands are run verbatim on real servers."""

import os
import re
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

import psutil
import pytest
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from retinue.plumbing.ports import free_ports
from retinue.plumbing.settings import PEER_PORT_OFFSET
from tests.manual import code_blocks, marked_part
from tests.server.resp.psync import VALKEY, everything, external_server, path_of
from tests.server.resp.serving import Connect, Raw
from tests.serving import Cluster, Served, wait_until

ROOT = Path(__file__).parents[3]


def is_running(process):
    with suppress(psutil.NoSuchProcess):
        return process.status() != psutil.STATUS_ZOMBIE
    return False


class Page:
    """The commands in the marked parts of a page, with free ports in place of its own, in a folder of their own."""

    def __init__(self, folder: Path, name: str, parts: list[str], retinue_port: int) -> None:
        text = "".join(marked_part(f"docs/{name}", part) for part in parts)
        servers = sorted({*re.findall(r"(?:6379|6380|700\d)\b", text)})
        self.ports = dict(zip(servers, free_ports(len(servers)), strict=True))
        for port, free in {**self.ports, "6400": retinue_port}.items():
            text = re.sub(rf"\b{port}\b", str(free), text)
        text = text.replace("--daemonize yes", "--daemonize yes --bind 127.0.0.1")
        # The port on which the nodes of a cluster talk would be 10,000 higher, and may be taken.
        bus = f"--cluster-enabled yes --cluster-port $((port + {PEER_PORT_OFFSET}))"
        text = text.replace("--cluster-enabled yes", bus).replace("python tests", f"{sys.executable} {ROOT}/tests")
        self._blocks = iter(code_blocks(text, "sh"))
        self._environment = {**os.environ, "PATH": f"{path_of(VALKEY).parent}:{os.environ['PATH']}"}
        self._folder = folder
        self._ran = []

    def run_next(self) -> str:
        """Run the next block; what it printed."""
        self._ran.append(next(self._blocks))
        return self._run(self._ran[-1])

    def restart(self, port):
        """Shut a server down, and start it by the line that last started it."""
        own = self.ports[port]
        starts = [line for line in "".join(self._ran).splitlines() if "valkey-server" in line]
        line = [line for line in starts if f"--port {own}" in line or "--port $port" in line][-1]
        with redis.Redis(port=own, retry=Retry(NoBackoff(), 0)) as client:
            process = psutil.Process(client.info()["process_id"])
            client.shutdown(nosave=True, now=True)
        wait_until(lambda: not is_running(process))
        self._run(f'port={own}; {line}; until [ "$(valkey-cli -p $port ping)" = PONG ]; do sleep 0.1; done')

    def _run(self, script):
        command = ["bash", "-euo", "pipefail", "-c", script]
        done = subprocess.run(
            command, cwd=self._folder, env=self._environment, capture_output=True, text=True, timeout=60, check=False
        )
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def everything_at(self, port: str) -> dict[bytes, tuple[bytes, int]]:
        """What the server has that is on this port in the page."""
        with redis.Redis(port=self.ports[port]) as client:
            return everything(client)

    def is_ready(self, port):
        """Whether this server of a cluster serves keys."""
        return "cluster_state:ok" in self._run(f"valkey-cli -p {self.ports[port]} cluster info")

    def stop(self) -> None:
        """End all servers that the page has started."""
        for port in self.ports.values():
            with redis.Redis(port=port, retry=Retry(NoBackoff(), 0)) as client, suppress(redis.ConnectionError):
                client.shutdown(nosave=True, now=True, force=True)


OpenPage = Callable[[str, list[str], Served], Page]
"""Gives these parts of the page of this name, for this node."""


@pytest.fixture
def open_page(tmp_path: Path) -> Iterator[OpenPage]:
    """Opens pages whose servers end with the test."""
    opened = []

    def open_one(name: str, parts: list[str], served: Served) -> Page:
        opened.append(Page(tmp_path, name, parts, served.resp.port))
        return opened[-1]

    yield open_one
    for page in opened:
        page.stop()


def fill(conn: Raw) -> None:
    """Bytes of all kinds and lengths; every other value has a TTL."""
    for number in range(500):
        conn("SET", f"moving:{number}", bytes([number % 256]) * number, *(("PX", 9_000_000) if number % 2 else ()))


def everything_of(served: Served) -> dict[bytes, tuple[bytes, int]]:
    with redis.Redis(port=served.resp.port) as client:
        return everything(client)


@pytest.mark.timeout(180)
@pytest.mark.slow
def test_an_application_moves_with_its_data(new_cluster: Cluster, connect: Connect, open_page: OpenPage) -> None:
    page = open_page("reference/valkey.md", ["replicated", "cluster", "application"], new_cluster.leader)
    conn = connect(new_cluster.leader)
    fill(conn)
    page.run_next()
    page.run_next()
    conn("DEL", "moving:1", "moving:2")
    conn("SET", "moving:3", "changed meanwhile", "PX", 8_000_000)
    page.run_next()
    ours = everything_of(new_cluster.leader)
    assert len(ours) > 498
    assert page.everything_at("6379") == ours
    assert page.everything_at("6380") == ours

    # retinue still runs, so a restarted server could replicate from it again.
    with redis.Redis(port=page.ports["6379"]) as client:
        client.set("after the move", "kept")
    page.restart("6379")
    with redis.Redis(port=page.ports["6379"]) as client:
        assert client.info()["role"] == "master"
    assert page.everything_at("6379") == ours | {b"after the move": (b"kept", -1)}

    page.run_next()
    page.run_next()
    shares = [page.everything_at(port) for port in ("7001", "7002", "7003")]
    assert all(len(share) > 100 for share in shares)
    assert sum(map(len, shares)) == len(ours)
    assert {key: value for share in shares for key, value in share.items()} == ours
    changed = next(iter(shares[0]))
    with redis.Redis(port=page.ports["7001"]) as client:
        client.set(changed, "kept")
    page.restart("7001")
    wait_until(lambda: page.is_ready("7001"))
    assert page.everything_at("7001") == shares[0] | {changed: (b"kept", -1)}
    # The last block is the application, at the old address and at both new ones.
    assert page.run_next().count("passed") == 3 * 4


def test_valkey_loads_a_backup(start_leader, connect, open_page, tmp_path):
    served = start_leader()
    conn = connect(served)
    fill(conn)
    before = everything_of(served)
    page = open_page("reference/redis.md", ["rdb"], served)
    page.run_next()
    (tmp_path / "backup.rdb").rename(tmp_path / "primary.rdb")
    with external_server(VALKEY, tmp_path, dir=str(tmp_path)) as valkey:
        assert everything(valkey) == before
