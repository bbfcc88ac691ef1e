"""Redis and Valkey: one primary and five replicas, with `WAIT` or `WAITAOF` as the write quorum.

Redis applies a write before any replica has it. A `WAIT 3 0` in the same packet makes the client wait for three
replicas. `WAIT` does not cover their disks: with `appendfsync always` each syncs before it acknowledges, but that is
not guaranteed. `WAITAOF 1 3`, which Valkey has and Debian's Redis 7.0 lacks, guarantees the sync on the primary and
three replicas. In both cases writes are safe only as long as the primary is not replaced.
"""

from bench.load.generator import LoadResult
from bench.systems.contract import Engine, Tools, Work
from retinue.lab.targets.engines.valkey import SYNCED, ValkeyServers

REPLICAS = 5


class Redis(Engine):
    """Redis, in memory or with its append-only file synced after every event loop turn."""

    server = "redis-server"
    wait = "WAIT 3 0"
    write_mode = "resp-set-wait"

    def __init__(self, tools: Tools, *, synced: bool, name: str = "Redis") -> None:
        options = SYNCED if synced else {}
        servers = ValkeyServers(REPLICAS, options=options, server=self.server, parent=tools.data)
        super().__init__(tools, f"{name} {'always' if synced else 'memory'}", servers)
        self.configuration = (
            f"1 primary, 5 replicas, each write and `{self.wait}` in one packet, "
            + ("appendonly yes, appendfsync always, no rewrites" if synced else "appendonly no")
            + ", no snapshots, diskless sync, no output limit for replicas"
        )

    def prepare(self, work: Work) -> None:
        """Write the keys for a read workload."""
        if work.what == "read":
            self.fill("resp-set", self.servers.ports[0])

    def measure(self, work: Work) -> LoadResult:
        """Write with the quorum, or read from the primary."""
        modes = {"read": "resp-get", "write": self.write_mode}
        return self.load(work, modes.get(work.what, f"resp-{work.what}-wait"), self.servers.ports[0])


class Valkey(Redis):
    """Valkey, with the quorum on disk guaranteed by `WAITAOF 1 3`. Without a `WAIT` it may wait for a heartbeat."""

    server = "valkey-server"
    wait = "WAIT 3 0`, `WAITAOF 1 3 0"
    write_mode = "resp-set-waitaof"

    def __init__(self, tools: Tools) -> None:
        super().__init__(tools, synced=True, name="Valkey")
