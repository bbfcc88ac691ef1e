"""The program of a local cluster's proxy, which `cluster/proxy.py` starts.

It differs from `retinue proxy` in that it writes a record, and ends by itself. It reads the token and the CA from the
cluster's directory, so they are on no command line.
"""

from __future__ import annotations

import os
import signal
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from urllib.parse import urlsplit

import psutil

from retinue.cli import output
from retinue.cli.destination import ChosenCluster
from retinue.client.trust import PROCESS_DIRECTORIES
from retinue.cluster import processes
from retinue.cluster.holders import is_held
from retinue.cluster.local import Cluster
from retinue.cluster.ports import taken_port
from retinue.cluster.proxy import HOST, PROXY, ProxyRecord
from retinue.errors import ClusterError, RetinueError
from retinue.log_output import log_to_stderr
from retinue.proxy.server import run

_POLL_S = 0.5


def _run(data_dir: Path, port: int | None = None, parent: int = 0) -> None:
    cluster = Cluster.load(data_dir)
    if cluster is None:
        raise ClusterError(f"There is no cluster in {data_dir}.")
    has_ended = partial(_has_owner_ended, cluster, parent, is_embedded=port is not None)
    if port is None and (previous := PROXY.read(data_dir)) and taken_port(HOST, [previous.port]) is None:
        port = previous.port
    log_to_stderr("info")
    PROCESS_DIRECTORIES.update(cluster.health.directories)
    on_url = partial(_record, data_dir, has_ended)
    # Only a temporary cluster has a parent, and only that is reset.
    run(partial(_access, cluster), HOST, port, on_url, is_insecure=False, outlasts_resets=bool(parent))


def _access(cluster: Cluster) -> ChosenCluster:
    """Read anew for each call, because `retinue rotate` changes the token."""
    return ChosenCluster(tuple(map(cluster.url, cluster.names)), cluster.admin_token, str(cluster.ca_file or ""))


def _record(data_dir: Path, has_ended: Callable[[], bool], url: str) -> None:
    own = psutil.Process()
    output.note(f"The proxy listens at {url}")
    PROXY.write(data_dir, ProxyRecord(urlsplit(url).port or 0, own.pid, processes.started_s(own)))
    threading.Thread(target=_end_with_owner, args=(has_ended,), daemon=True).start()


def _has_owner_ended(cluster: Cluster, parent: int, *, is_embedded: bool) -> bool:
    """Its owner is the parent if there is one, else the holders of a `LocalCluster`, else the running cluster."""
    if parent:
        return os.getppid() != parent
    record = PROXY.read(cluster.data_dir)
    is_replaced = record is None or record.pid != os.getpid()
    return is_replaced or (not is_held(cluster.data_dir) if is_embedded else cluster.stopped)


def _end_with_owner(has_ended: Callable[[], bool]) -> None:
    over = 0
    while over < 2:  # Two polls must agree, because the only node is briefly stopped while it restarts.
        time.sleep(_POLL_S)
        with suppress(ClusterError):  # The next poll may be able to read the state file.
            over = over + 1 if has_ended() else 0
    os.kill(os.getpid(), signal.SIGTERM)


if __name__ == "__main__":
    try:
        _run(Path(sys.argv[2]), *map(int, sys.argv[3:]))
    except RetinueError as error:
        output.warn(error.detail)
        sys.exit(error.exit_code)
