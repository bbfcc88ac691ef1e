"""`retinue proxy` as a child process."""

import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import psutil

from bench.systems.contract import HOST
from retinue.errors import ClusterError
from retinue.plumbing import processes
from retinue.plumbing.ports import free_ports

START_TIMEOUT_S, POLL_S = 60.0, 0.05


def own_environment() -> dict[str, str]:
    """This program's environment, without what names a cluster of the user."""
    return {name: value for name, value in os.environ.items() if not name.startswith("RETINUE_")}


class Proxy:
    """A proxy for the cluster of a `RETINUE_URL`, on a free port."""

    def __init__(self, cluster_url: str, log_file: Path) -> None:
        (self.port,) = free_ports(1)
        command = [*processes.RETINUE, "proxy", "--port", str(self.port)]
        self.process = processes.spawn(command, own_environment() | {"RETINUE_URL": cluster_url}, log_file)

    def url(self, token: str, database: int) -> str:
        """What an application with this token is given."""
        return f"redis://:{token}@{HOST}:{self.port}/{database}"


def _is_listening(process: psutil.Process) -> bool:
    """Whether a process has opened its port."""
    return any(each.status == psutil.CONN_LISTEN for each in process.net_connections())


def keep_until_listening(keeper: processes.Keeper, proxy: psutil.Process, log_file: Path) -> None:
    """Hand a new proxy to the keeper, and wait until it listens. Raises `ClusterError`."""
    keeper.keep(proxy)
    deadline_s = time.monotonic() + START_TIMEOUT_S
    while keeper.ended or not _is_listening(proxy):
        if keeper.ended or time.monotonic() > deadline_s:
            raise ClusterError(f"The proxy does not start: {log_file.read_text(errors='replace')[-300:]}")
        time.sleep(POLL_S)


@contextmanager
def running_proxy(cluster_url: str, log_file: Path) -> Iterator[Proxy]:
    """A proxy that listens, and ends with the block or with this program. Raises `ClusterError`."""
    keeper = processes.Keeper(None)
    try:
        proxy = Proxy(cluster_url, log_file)
        keep_until_listening(keeper, proxy.process, log_file)
        yield proxy
    finally:
        keeper.end()
