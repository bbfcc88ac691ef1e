"""Retinue and Valkey as a job queue would use them: three synced nodes each."""

from bench.load.generator import LoadResult
from bench.systems import job_load
from bench.systems.contract import HOST, Engine, Tools, Work
from bench.systems.proxy_process import running_proxy
from bench.systems.retinue import Retinue
from retinue.lab.targets.engines.valkey import SYNCED, ValkeyServers


class ThreeRetinues(Retinue):
    """Every write waits for the disks of the leader and of one follower."""

    followers, write_quorum = 2, 1

    def __init__(self, tools: Tools) -> None:
        super().__init__(tools, synced=True)

    def measure(self, work: Work) -> LoadResult:
        """Run jobs or commands."""
        if work.what in job_load.LIBRARIES:
            return job_load.run(work, self.port, self.folder)
        return super().measure(work)


class ProxiedRetinues(ThreeRetinues):
    """The same, with all load going through one `retinue proxy`, whose CPU time counts."""

    def __init__(self, tools: Tools) -> None:
        super().__init__(tools)
        self.configuration += ", through retinue proxy"

    def start(self) -> None:
        """Start the cluster and the proxy."""
        super().start()
        nodes = ",".join(f"{HOST}:{port}" for port in self.cluster.ports)
        self._proxy = self._cluster.enter_context(running_proxy(nodes, self.folder / "proxy.log"))
        self.port = self._proxy.port

    def process_ids(self) -> list[int]:
        """The process ids of the nodes and of the proxy."""
        return [*super().process_ids(), self._proxy.process.pid]


class ThreeValkeys(Engine):
    """Commands wait for the disk of one replica. Jobs wait for none, since the libraries cannot ask for that."""

    write_quorum = 1
    configuration = (
        "1 primary, 2 replicas, appendfsync always, no rewrites or snapshots; commands with `WAIT 1 0` and"
        " `WAITAOF 1 1 0` in one packet; jobs wait for no replica"
    )

    def __init__(self, tools: Tools) -> None:
        super().__init__(tools, "Valkey three", ValkeyServers(2, options=SYNCED, parent=tools.data))

    def measure(self, work: Work) -> LoadResult:
        """Run jobs or commands."""
        if work.what in job_load.LIBRARIES:
            return job_load.run(work, self.servers.ports[0], self.servers.folder)
        return self.load(work, f"resp-{work.what}-waitaof", self.servers.ports[0])
