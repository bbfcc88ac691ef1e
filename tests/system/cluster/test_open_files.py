"""Many idle clients must not use up the file descriptors that the leader needs for the other nodes."""

import socket
import subprocess
import sys
from contextlib import ExitStack, suppress
from pathlib import Path

import psutil
import pytest

from retinue.client.blocking import call
from retinue.cluster.local.cluster import Cluster
from retinue.errors import RetinueError
from retinue.plumbing.settings import RESP_PORT_OFFSET
from tests.serving import ports_in_a_row
from tests.waiting import wait_until

CLIENTS = 150
"""On each of two ports; together more than a limit of 256 allows."""


def start_with(limit: str, folder: Path) -> Cluster:
    """A leader and a follower whose processes inherit a limit of 256 open files: `S` for the soft one, `H` for both."""
    options = ["--port", str(ports_in_a_row(2)), "--follower-count", "1", "--data-dir", str(folder), "--memory"]
    start = [sys.executable, "-m", "retinue", "start", *options]
    limited = f'ulimit -{"Sn" if limit == "S" else "n"} 256; exec "$@"'
    subprocess.run(["bash", "-c", limited, "bash", *start], check=True, capture_output=True)
    cluster = Cluster.load(folder)
    assert cluster is not None
    return cluster


def writes(cluster: Cluster) -> bool:
    with suppress(RetinueError):
        return call(cluster.url("leader"), "PUT", "/kv/k", body=b"1", timeout_s=5).status == 200
    return False


@pytest.mark.slow(unless=["H"])
@pytest.mark.parametrize("limit", ["S", "H"])
def test_a_follower_reconnects_despite_idle_clients(limit: str, tmp_path: Path) -> None:
    cluster = start_with(limit, tmp_path)
    with ExitStack() as stack:
        stack.callback(cluster.stop)
        clients = []
        for port, request in (
            (cluster.ports[0], b"GET /livez HTTP/1.1\r\nHost: localhost\r\n\r\n"),
            (cluster.ports[0] - RESP_PORT_OFFSET, b"PING\r\n"),
        ):
            for _ in range(CLIENTS):
                clients.append(stack.enter_context(socket.create_connection(("127.0.0.1", port), 20)))
                clients[-1].sendall(request)
        for client in clients:
            client.settimeout(20)
            with suppress(ConnectionError):
                client.recv(100)
        cluster.restart("follower1")
        if limit == "H":
            # All client slots are taken, and one more client needs to write.
            clients[0].close()
        wait_until(lambda: writes(cluster), "the leader has its follower again")
        log = cluster.log_file("leader")
        assert ("the limit is 256: each port accepts" in log.read_text()) == (limit == "H")
        leader = cluster.process("leader")
        _, hard = leader.rlimit(psutil.RLIMIT_NOFILE)
        leader.rlimit(psutil.RLIMIT_NOFILE, (10, hard))
        wait_until(lambda: "Out of file descriptors" in log.read_text(), "the error is logged")
        leader.rlimit(psutil.RLIMIT_NOFILE, (hard, hard))
