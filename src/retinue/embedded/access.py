"""What a program gets of its `LocalCluster`: clients, addresses and logs."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Generator, Mapping, Sequence
from pathlib import Path
from typing import Any, TypeVar
from weakref import WeakSet

from retinue.client.blocking import Client, call
from retinue.client.exchange import Request, Response
from retinue.cluster.health import HEALTH_TIMEOUT_S
from retinue.cluster.local import Cluster
from retinue.cluster.logs import read_end
from retinue.cluster.proxy import PROXY, ProxyRecord
from retinue.errors import ClusterError
from retinue.settings import PREFIX, RESP_PORT_OFFSET

T = TypeVar("T")


class _ClusterClient(Client):
    """A client that ends with its cluster, and leaves no connection open after `node.client().get(key)`."""

    has_ended = False

    def _run(self, steps: Generator[Any, Any, T], send: Callable[[Any], object] | None = None) -> T:
        return super()._run(steps, send or self._send)

    def _send(self, request: Request) -> Response:
        if self.has_ended:  # A retry would reach the next cluster on these ports.
            raise ClusterError("The LocalCluster of this client was stopped or reset: ask it for a new client.")
        return self._connections.send(request)

    def __del__(self) -> None:
        if hasattr(self, "_connections"):  # not after bad arguments
            self.close()


class EmbeddedCluster(Cluster, ABC):
    """The nodes of a `LocalCluster`, temporary or in a directory. Raises `SettingsError` and `ClusterError`."""

    def __init__(self, data_dir: Path, ports: Sequence[int], settings: Mapping[str, str] | None = None) -> None:
        super().__init__(data_dir, ports, settings)
        self.has_ended = False
        self._clients: WeakSet[_ClusterClient] = WeakSet()

    @property
    def credentials(self) -> dict[str, Any]:
        """The token and CA of a client. Those in the environment belong to another cluster."""
        return {"token": self.admin_token, "ca": self.ca_file or ""}

    def request(
        self, name: str, method: str, path: str, body: object = None, timeout_s: float = HEALTH_TIMEOUT_S
    ) -> Response:
        """Send one HTTP request to a node."""
        return call(self.url(name), method, path, body, timeout_s=timeout_s, **self.credentials)

    def client(self, names: Sequence[str], options: Mapping[str, Any]) -> Client:
        """A new client of these nodes."""
        client = _ClusterClient([self.url(name) for name in names], **{**self.credentials, **options})
        self._clients.add(client)
        return client

    def close_clients(self) -> None:
        """Close the clients that `client` has made."""
        while self._clients:
            client = self._clients.pop()
            client.has_ended = True
            client.close()

    def redis_port(self, name: str) -> int:
        """A node's port of the Redis protocol; 0 if that is off."""
        return self._ports[name] - RESP_PORT_OFFSET if self._leader_settings.resp else 0

    def proxy_url(self) -> str:
        """The URL of the proxy, which is started unless it runs."""
        if not self._leader_settings.resp:
            raise ClusterError("A proxy needs nodes that serve the Redis protocol: pass resp=True to LocalCluster.")
        return (PROXY.running(self.data_dir) or self._start_proxy()).url(self.admin_token)

    @abstractmethod
    def _start_proxy(self) -> ProxyRecord: ...

    def log(self, name: str, lines: int = 40) -> str:
        """The last lines of a node's log."""
        return _last_lines(self.log_file(name), lines)

    def proxy_log(self, lines: int) -> str:
        """The last lines of the proxy's log."""
        return _last_lines(self.data_dir / PROXY.log_name, lines)

    def kill_proxy(self) -> None:
        """Crash the proxy, if it runs."""
        PROXY.kill(self.data_dir)

    def failure(self, message: str, names: Sequence[str]) -> ClusterError:
        """An error with the logs of these nodes."""
        return ClusterError("\n\n".join([message, *(f"Log of {name}:\n{self.log(name)}" for name in names)]))

    def unreported_crashes(self) -> list[str]:
        """The nodes that have exited by themselves, and that nothing starts again."""
        return []

    def exit_failure(self, names: Sequence[str]) -> ClusterError:
        """An error that says why these nodes have exited."""
        return self.failure(f"{names[0]} has exited: {self.last_words(names[0]).removeprefix('retinue: ')}", names)

    def _environment(self, name: str) -> dict[str, str]:
        """Name the Redis port, so that a node refuses to start if another program has it: tests would write there."""
        environment = super()._environment(name)
        return environment | {f"{PREFIX}RESP_PORT": str(port)} if (port := self.redis_port(name)) else environment


def _last_lines(log: Path, count: int) -> str:
    try:
        return "\n".join(read_end(log, count)[0])
    except OSError:
        return ""
