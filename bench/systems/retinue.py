"""Retinue: a leader and five followers with write quorum 3, as `retinue start` creates it."""

from contextlib import ExitStack

from bench.load.generator import LoadResult
from bench.systems.contract import System, Tools, Work
from retinue.cluster.local.cluster import Cluster
from retinue.plumbing.ports import free_ports

FOLLOWERS = 5


def resp_port(cluster: Cluster) -> int:
    """The leader's Redis port."""
    return int(cluster.request("leader", "GET", "/config").checked().json_object["resp_port"])


class Retinue(System):
    """A cluster from this checkout, loaded over HTTP or the Redis protocol."""

    followers = FOLLOWERS

    def __init__(self, tools: Tools, *, synced: bool, protocol: str = "resp") -> None:
        super().__init__(tools, f"retinue {'synced' if synced else 'memory'} {protocol}")
        self.synced, self.protocol = synced, protocol
        self.configuration = f"1 leader, {self.followers} followers, write_quorum {self.write_quorum}, " + (
            "SQLite on this disk, WAL, synchronous FULL" if synced else "memory true"
        )
        self.settings = {
            "write_quorum": str(self.write_quorum),
            "memory": str(not synced).lower(),
            "min_free_bytes": "0",
        }
        self._cluster = ExitStack()

    def start(self) -> None:
        """Start the cluster, and select the port to load."""
        self.cluster = Cluster(self.folder, free_ports(self.followers + 1), self.settings)
        self._cluster.enter_context(self.cluster)
        self.port = resp_port(self.cluster) if self.protocol == "resp" else self.cluster.ports[0]

    def stop(self) -> None:
        """Stop the cluster."""
        self._cluster.close()

    def prepare(self, work: Work) -> None:
        """Write the keys for a read workload."""
        if work.what == "read":
            self.fill("resp-set", self.port)

    def process_ids(self) -> list[int]:
        """The process ids of the nodes."""
        return [self.cluster.process(name).pid for name in self.cluster.names]

    def measure(self, work: Work) -> LoadResult:
        """Write with the quorum, or read what is committed from the leader."""
        if self.protocol == "http":
            return self.load(work, "http-" + {"write": "put"}.get(work.what, work.what), self.port)
        return self.load(work, "resp-" + {"read": "get", "write": "set"}.get(work.what, work.what), self.port)
