"""The program of a local cluster's proxy, which `cluster/local/proxy.py` starts.

It differs from `retinue proxy` in that it writes a record, and ends by itself. It reads the token and the CA from the
cluster's directory, so they are on no command line.
"""

import sys
from functools import partial
from pathlib import Path
from urllib.parse import urlsplit

import psutil

from retinue.cli import output
from retinue.cli.destination import ChosenCluster
from retinue.client.trust import PROCESS_DIRECTORIES
from retinue.cluster.local import holders
from retinue.cluster.local.cluster import Cluster
from retinue.cluster.local.lifetime import Lifetime
from retinue.cluster.local.proxy import HOST, PROXY, ProxyRecord
from retinue.errors import ClusterError, RetinueError
from retinue.plumbing import processes
from retinue.plumbing.local_users.users import users_of
from retinue.plumbing.log_output import log_to_stderr
from retinue.plumbing.ports import taken_port
from retinue.server.proxy.server import run


def _run(data_dir: Path, port: int | None = None) -> None:
    cluster = Cluster.load(data_dir)
    if cluster is None:
        raise ClusterError(f"There is no cluster in {data_dir}.")
    lifetime = Lifetime(data_dir, PROXY, needs_holders=port is not None or holders.is_held(data_dir))
    if port is None and (previous := PROXY.read(data_dir)) and taken_port(HOST, [previous.port]) is None:
        port = previous.port
    log_to_stderr("info")
    PROCESS_DIRECTORIES.update(cluster.health.directories)
    on_url = partial(_record, data_dir, lifetime)
    is_temporary, users = holders.is_temporary(data_dir), users_of(cluster.private_directory)
    run(partial(_access, cluster), HOST, port, on_url, outlasts_resets=is_temporary, users=users)


def _access(cluster: Cluster) -> ChosenCluster:
    """The URLs, admin token and CA of a local cluster.

    They are read anew, because `retinue rotate` changes the token.
    """
    return ChosenCluster(tuple(map(cluster.url, cluster.names)), cluster.admin_token, str(cluster.ca_file or ""))


def _record(data_dir: Path, lifetime: Lifetime, url: str) -> None:
    own = psutil.Process()
    output.note(f"The proxy listens at {url}")
    PROXY.write(data_dir, ProxyRecord(urlsplit(url).port or 0, own.pid, processes.started_s(own)))
    lifetime.end_when_unwanted()


if __name__ == "__main__":
    try:
        _run(Path(sys.argv[2]), *map(int, sys.argv[3:4]))
    except RetinueError as error:
        output.warn(error.detail)
        sys.exit(error.exit_code)
