"""The proxy of a local cluster, as a sidecar. `cli/local_proxy.py` is its program."""

import msgspec

from retinue.cluster.local.sidecars import Sidecar
from retinue.cluster.local.supervisor import Supervisor
from retinue.plumbing.interpreter import PYTHON

HOST = "127.0.0.1"


class ProxyRecord(msgspec.Struct, frozen=True):
    """How to reach a proxy and find its process."""

    port: int
    pid: int = 0
    """The process id, or 0. With `started_s` it identifies the process; see `processes.find`."""
    started_s: float = 0.0

    def url(self, token: str = "", db: int | None = 0) -> str:
        """The URL for Redis clients, with a token as the password. If `db` is `None`, it names no database."""
        return f"redis://{f':{token}@' if token else ''}{HOST}:{self.port}{'' if db is None else f'/{db}'}"


PROXY = Sidecar("proxy", ProxyRecord)


def start_proxy(cluster: Supervisor, *, port: int | None = None) -> ProxyRecord:
    """Start the cluster's proxy unless it is running. Raises `ClusterError`.

    By default it takes its previous port if that is free. With `port` it takes that port or fails.
    """
    command = [PYTHON, "-Pm", "retinue.cli.local_proxy", PROXY.name, str(cluster.data_dir)]
    if port is not None:
        command.append(str(port))
    with cluster.locked():
        return PROXY.start(cluster.data_dir, command, cluster.shared_environment())
