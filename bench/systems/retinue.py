"""Our own cluster: a leader and five followers, write quorum 3, as `retinue start` makes it."""

from __future__ import annotations

from contextlib import ExitStack

from bench.generator import LoadResult
from bench.systems.contract import System, Tools, Work
from retinue.cluster.local import Cluster
from retinue.cluster.ports import free_ports

FOLLOWERS = 5


def resp_port(cluster: Cluster) -> int:
    """The port of the leader's Redis-protocol door."""
    return int(cluster.request("leader", "GET", "/config").checked().told["resp_port"])


class Retinue(System):
    """A cluster of this checkout, reached through its HTTP or its Redis-protocol door."""

    def __init__(self, tools: Tools, *, synced: bool, door: str = "resp") -> None:
        super().__init__(tools, f"retinue {'synced' if synced else 'memory'} {door}")
        self.synced, self.door = synced, door
        self.configuration = f"1 leader, {FOLLOWERS} followers, write_quorum 3, " + (
            "SQLite on this disk, WAL, synchronous FULL" if synced else "memory true"
        )
        self._cluster = ExitStack()

    def start(self) -> None:
        """Start the cluster and look up its ports."""
        settings = {"write_quorum": "3", "memory": str(not self.synced).lower(), "min_free_bytes": "0"}
        self.cluster = Cluster(self.folder, free_ports(FOLLOWERS + 1), settings)
        self._cluster.enter_context(self.cluster)
        self.port = resp_port(self.cluster) if self.door == "resp" else self.cluster.ports[0]

    def stop(self) -> None:
        """Stop the cluster."""
        self._cluster.close()

    def prepare(self, work: Work) -> None:
        """Keys to read."""
        if work.what == "read":
            self.fill("resp-set", self.port)

    def process_ids(self) -> list[int]:
        """The nodes."""
        return [self.cluster.process(name).pid for name in self.cluster.names]

    def measure(self, work: Work) -> LoadResult:
        """Write with the quorum, or read what is committed from the leader."""
        if self.door == "http":
            return self.load(work, "http-put", self.port)
        return self.load(work, {"read": "resp-get", "write": "resp-set", "incr": "resp-incr"}[work.what], self.port)
