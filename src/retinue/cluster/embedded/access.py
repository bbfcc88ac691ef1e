"""The clients, addresses and logs that a `LocalCluster` offers to its program."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Generator, Mapping, Sequence
from pathlib import Path
from typing import Any
from weakref import WeakSet

from retinue.client.blocking import Client
from retinue.client.exchange import Request, Response
from retinue.cluster.local.held import HeldCluster
from retinue.cluster.local.logs import read_end
from retinue.cluster.local.proxy import PROXY, ProxyRecord
from retinue.errors import ClusterError


class _ClusterClient(Client):
    """A client that ends with its cluster, and leaves no connection open after `node.client().get(key)`."""

    has_ended = False

    def _run[T](self, flow: Generator[Any, Any, T], send: Callable[[Any], object] | None = None) -> T:
        return super()._run(flow, send or self._send)

    def _send(self, request: Request) -> Response:
        if self.has_ended:  # A retry would reach the next cluster on these ports.
            raise ClusterError("The LocalCluster of this client was stopped or reset: ask it for a new client.")
        return self._connections.send(request)

    def __del__(self) -> None:
        if hasattr(self, "_connections"):  # It is missing if `__init__` has raised.
            self.close()


class EmbeddedCluster(ABC):
    """Access to the `nodes` of a `LocalCluster`. Raises `SettingsError` and `ClusterError`."""

    def __init__(self, nodes: HeldCluster) -> None:
        self.nodes = nodes
        nodes.health.uses_own_credentials = True  # The environment's token and CA belong to another cluster.
        self._clients: WeakSet[_ClusterClient] = WeakSet()

    def client(self, names: Sequence[str], options: Mapping[str, Any]) -> Client:
        """A new client of these nodes."""
        urls = [self.nodes.url(name) for name in names]
        client = _ClusterClient(urls, **{**self.nodes.health.credentials, **options})
        self._clients.add(client)
        return client

    def close_clients(self) -> None:
        """Close the clients that `client` has made."""
        while self._clients:
            client = self._clients.pop()
            client.has_ended = True
            client.close()

    def proxy_url(self) -> str:
        """The URL of the proxy, which is started unless it runs."""
        if not self.nodes.leader_settings.resp:
            raise ClusterError("A proxy needs nodes that serve the Redis protocol: pass resp=True to LocalCluster.")
        self.nodes.check_held()
        return (PROXY.running(self.nodes.data_dir) or self._start_proxy()).url(self.nodes.admin_token)

    @abstractmethod
    def _start_proxy(self) -> ProxyRecord: ...

    def log(self, name: str, lines: int = 40) -> str:
        """The last lines of a node's log."""
        return _last_lines(self.nodes.log_file(name), lines)

    def proxy_log(self, lines: int) -> str:
        """The last lines of the proxy's log."""
        return _last_lines(self.nodes.data_dir / PROXY.log_name, lines)

    def kill_proxy(self) -> None:
        """Crash the proxy, if it runs."""
        self.nodes.check_held()
        PROXY.kill(self.nodes.data_dir)

    def failure(self, message: str, names: Sequence[str]) -> ClusterError:
        """An error with the logs of these nodes."""
        return ClusterError("\n\n".join([message, *(f"Log of {name}:\n{self.log(name)}" for name in names)]))

    def unreported_crashes(self) -> list[str]:
        """The nodes that have exited by themselves, and that nothing starts again."""
        return []

    def exit_failure(self, names: Sequence[str]) -> ClusterError:
        """An error that says why these nodes have exited."""
        reason = self.nodes.last_words(names[0]).removeprefix("retinue: ")
        return self.failure(f"{names[0]} has exited: {reason}", names)


def _last_lines(log: Path, count: int) -> str:
    try:
        return "\n".join(read_end(log, count)[0])
    except OSError:
        return ""
