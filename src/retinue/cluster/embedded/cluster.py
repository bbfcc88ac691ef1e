"""`LocalCluster`: the public interface to nodes that a program starts for itself."""

from __future__ import annotations  # `inspect.signature` would fail on the names that are imported only for typing.

import asyncio
import os
import threading
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING, Any, NoReturn, Self

from retinue.cluster.embedded.exiting import AfterExitHandlers
from retinue.cluster.embedded.node import LocalNode
from retinue.cluster.embedded.options import cluster_arguments, runtime_changes
from retinue.cluster.local.health import START_TIMEOUT_S
from retinue.errors import ClusterError
from retinue.plumbing.platforms import require_posix

if TYPE_CHECKING:
    from retinue.client.arguments import ReadLevel
    from retinue.client.asynchronous import AsyncClient
    from retinue.client.blocking import Client
    from retinue.client.exchange import Address
    from retinue.cluster.embedded.control import ControlledCluster
    from retinue.cluster.embedded.temporary import TemporaryCluster


class LocalCluster:
    """Real nodes on this machine, which end with the programs that use them. Use `with`, `async with`, or `start`.

    `nodes`: how many, the leader included; by default one, or as many as `directory` has.

    `directory`: where the data is kept from one run to the next. Any number of programs can open it at once: the
    first starts the nodes, on the ports of the last run, and they end after the last program. A node that dies is
    started again. Without it, the nodes are this program's alone, and the data is temporary and not synced.

    `settings`: any setting that all nodes share. The defaults differ in `write_quorum="majority"` and
    `leader_returns=False`. `port` is the first of consecutive HTTP ports; without it, free ones are chosen.

    It reads no setting from the environment, and leaves the program's signal handlers, logging and umask unchanged.

    Bad arguments raise `SettingsError`. A node that does not start, or a wait that times out, raises `ClusterError`
    with the nodes' logs.
    """

    def __init__(
        self, nodes: int | None = None, *, directory: str | os.PathLike[str] | None = None, **settings: object
    ) -> None:
        require_posix("retinue.LocalCluster")
        self._options = cluster_arguments(nodes, directory, settings)
        self._cluster: ControlledCluster | None = None
        self._temporary: TemporaryCluster | None = None
        """The last temporary cluster, even if it has ended."""
        self._nodes: dict[str, LocalNode] = {}
        self._directories: dict[Address, str] = {}
        """The directory id for each node address. Asynchronous clients share this dict, so they survive a restart."""
        self._cleanup = ExitStack()
        self._owner = os.getpid()
        self._is_exiting = False
        self._lock = threading.RLock()

    def __repr__(self) -> str:
        return f"<LocalCluster {','.join(self.urls) if self.is_running else 'stopped'}>"

    def __reduce__(self) -> NoReturn:
        cure = "pass its client(), or its proxy_url for a Redis library"
        if self._options.directory is not None:
            cure += f", or let that process open the directory {self._options.directory} itself"
        raise TypeError(f"A LocalCluster cannot be pickled or copied. To use it in another process, {cure}.")

    # --- starting and stopping ---

    def start(self) -> Self:
        """Start the nodes, and return when all have caught up with a leader. Does nothing if it is running.

        If another program has started them in the directory, this waits only for a leader, and only if no node has
        been stopped, killed or paused on purpose.
        """
        with self._lock:
            if self._cluster is None:
                with ExitStack() as cleanup:
                    cluster = self._open(cleanup)
                    self._options.warn_of_ignored_protections(cluster.nodes.leader_settings)
                    self._directories |= cluster.nodes.health.directories
                    cleanup.callback(AfterExitHandlers(self._exit).cancel)
                    self._owner, self._cluster, self._cleanup = os.getpid(), cluster, cleanup.pop_all()
        return self

    def _open(self, cleanup: ExitStack) -> ControlledCluster:
        # These imports are not at the top, because the modules use signals that Windows lacks.
        from retinue.cluster.embedded.shared import SharedCluster
        from retinue.cluster.embedded.temporary import TemporaryCluster

        if self._options.directory is None:
            self._temporary = TemporaryCluster(self._options, cleanup, self._temporary)
            self._temporary.open()
            return self._temporary
        shared = SharedCluster.open(self._options.directory, self._options)
        cleanup.callback(lambda: shared.nodes.end(with_children=not self._is_exiting))
        cleanup.callback(shared.close_clients)
        return shared

    def stop(self) -> None:
        """Stop the nodes, unless another program has their directory open, and remove temporary data.

        Does nothing if it is not running, or in a forked child.
        """
        if self._owner == os.getpid():
            with self._lock:
                self._cluster = None
                self._cleanup.close()

    def _exit(self) -> None:
        self._is_exiting = True
        self.stop()

    def reset(self, *, keep_clients: bool = False) -> None:
        """Replace a temporary cluster by an empty one on the same ports: quickly, unless its members changed.

        Idle Redis connections stay open. The clients from `client` are closed, unless `keep_clients` is true. That
        option also starts the proxy again if it was killed, for the clients that have its URL.
        """
        if self._options.directory is not None:
            raise ClusterError(f"reset would delete the data in {self._options.directory}: leave out directory.")
        with self._lock:
            if self._temporary is not None and self.is_running and self._temporary.is_reusable:
                self._temporary.reset(keep_clients=keep_clients)
            else:
                self.stop()
                self.start()
            if keep_clients and self._temporary is not None and self._temporary.last_proxy_port:
                self._temporary.proxy_url()

    def __enter__(self) -> Self:
        return self.start()

    def __exit__(self, *exception: object) -> None:
        self.stop()

    async def __aenter__(self) -> Self:
        starting = asyncio.get_running_loop().run_in_executor(None, self.start)
        try:
            return await asyncio.shield(starting)
        except asyncio.CancelledError:  # A thread cannot be cancelled.
            await asyncio.gather(starting, return_exceptions=True)
            await self.__aexit__()
            raise

    async def __aexit__(self, *exception: object) -> None:
        await asyncio.to_thread(self.stop)

    @property
    def is_running(self) -> bool:
        """Whether the cluster has been started and not stopped, whatever its nodes do."""
        return self._cluster is not None

    def _running(self) -> ControlledCluster:
        if self._cluster is None:
            raise ClusterError("This LocalCluster is not running: use it in a `with` block, or call its start().")
        return self._cluster

    # --- nodes and addresses ---

    @property
    def nodes(self) -> list[LocalNode]:
        """All nodes, running or not. The list begins with the node that led first."""
        return [self._node(name) for name in self._running().nodes.names]

    @property
    def leader(self) -> LocalNode:
        """The node that leads now, even if it cannot commit. During an election, this waits for the winner."""
        return self._node(self._running().leading())

    @property
    def followers(self) -> list[LocalNode]:
        """All nodes but `leader`, running or not. The node that led first comes last."""
        leader, (first, *others) = self.leader, self.nodes
        return [node for node in (*others, first) if node is not leader]

    def _node(self, name: str) -> LocalNode:
        return self._nodes.setdefault(name, LocalNode(name, self._running))

    @property
    def url(self) -> str:
        """The HTTP address of `leader`."""
        return self._addressed.url

    @property
    def redis_url(self) -> str:
        """The Redis URL of `leader`. To follow a failover, use `proxy_url` or `sentinels`."""
        return self._addressed.redis_url

    @property
    def proxy_url(self) -> str:
        """The Redis URL of a proxy that hides failovers. Reading it starts the proxy unless it runs.

        A proxy that has died starts again on the same port. In a temporary cluster, a forked child can use the proxy,
        but cannot start it.
        """
        with self._lock:
            return self._running().proxy_url()

    def proxy_log(self, lines: int = 1000) -> str:
        """The end of the proxy's log, with at most `lines` lines."""
        return self._running().proxy_log(lines)

    @property
    def _addressed(self) -> LocalNode:
        """The node whose addresses `url` and `redis_url` give: the leader, or the only node even while it is down."""
        return self.nodes[0] if len(self.nodes) == 1 else self.leader

    @property
    def urls(self) -> list[str]:
        """The HTTP addresses of all nodes, for a `Client` that follows a failover."""
        return [node.url for node in self.nodes]

    @property
    def sentinels(self) -> list[tuple[str, int]]:
        """The host and port of each node's Sentinel. The name of the master is `mymaster`."""
        return [node.redis_address for node in self.nodes]

    @property
    def directory(self) -> Path:
        """The directory with the nodes' data and logs."""
        data_dir = self._running().nodes.data_dir
        return self._options.directory or data_dir

    @property
    def token(self) -> str:
        """An admin token; empty unless `require_token` or `token_file` is set."""
        return self._running().nodes.admin_token

    @property
    def ca_file(self) -> Path | None:
        """The certificate that verifies the nodes; `None` without `tls`."""
        return self._running().nodes.ca_file

    def client(self, *, read: ReadLevel = "committed", **options: Any) -> Client:
        """A new client of all nodes. It takes the options of `Client`, and is closed with the cluster."""
        cluster = self._running()
        return cluster.client(cluster.nodes.names, {"read": read, **options})

    def async_client(self, *, read: ReadLevel = "committed", **options: Any) -> AsyncClient:
        """A new `AsyncClient` of all nodes. Close it on its event loop, as `async with` does."""
        from retinue.client.asynchronous import AsyncClient

        health = self._running().nodes.health
        self._directories |= health.directories
        defaults: dict[str, Any] = {**health.credentials, "_directories": self._directories}
        return AsyncClient(self.urls, read=read, **defaults | options)

    # --- faults and waits ---

    def wait_for_leader(self, timeout_s: float = START_TIMEOUT_S) -> LocalNode:
        """Wait until a leader takes writes and every node that can reach it follows it, and return that leader.

        Raises `ClusterError` after `timeout_s`, which is 30 s by default.
        """
        return self._node(self._running().wait_for_leader(timeout_s).node)

    def wait_for_replication(self, timeout_s: float = START_TIMEOUT_S) -> None:
        """Wait until the followers have all that is committed, except those down, paused, isolated or held back.

        Raises `ClusterError` after `timeout_s`, which is 30 s by default.
        """
        self._running().wait_for_replication(timeout_s)

    def isolate(self, *nodes: LocalNode) -> None:
        """Partition these nodes from the others until `heal`, also across restarts. Clients still reach all."""
        if not nodes or any(node not in self.nodes for node in nodes):
            raise ClusterError("isolate takes nodes of this cluster, such as cluster.leader or *cluster.followers.")
        self._running().nodes.isolate(*{node.name for node in nodes})

    def heal(self) -> None:
        """End all partitions, and wait until the nodes have caught up."""
        self._running().heal()

    def kill_proxy(self) -> None:
        """Crash the proxy with SIGKILL. It stays down until `proxy_url` is read again."""
        with self._lock:
            self._running().kill_proxy()

    def configure(self, **settings: object) -> None:
        """Change `write_quorum` or the simulated network (delays, `loss`, `seed`) on the running cluster."""
        self._running().configure(runtime_changes(settings))
