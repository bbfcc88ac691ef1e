"""HAProxy beside `retinue proxy`, in front of the same leader.

HAProxy only relays bytes: it neither finds a new leader nor hides a failover. So it shows what one more hop must cost.
"""

import os
import shutil

from bench.load.generator import LoadResult
from bench.systems.contract import HOST, Tools, Work
from bench.systems.proxy_process import keep_until_listening
from bench.systems.retinue import resp_port
from bench.systems.three_nodes import ProxiedRetinues
from retinue.lab.targets.engines.programs import ProgramMissing
from retinue.plumbing import processes
from retinue.plumbing.ports import free_ports

PROXY, HAPROXY, DIRECT = "proxy", "HAProxy", "direct"

_CONFIGURATION = """
global
    nbthread 1
    maxconn 300
listen leader
    mode tcp
    timeout connect 10s
    timeout client 60s
    timeout server 60s
    bind {host}:{port}
    server leader {host}:{leader_port}
"""


def installed_haproxy() -> str | None:
    """The program's path. Debian keeps it in a folder that is only on the path of root."""
    return shutil.which("haproxy", path=os.pathsep.join([*os.get_exec_path(), "/usr/sbin"]))


class BothProxies(ProxiedRetinues):
    """The `route` of a workload chooses a proxy, or none. The CPU time of both proxies counts."""

    def __init__(self, tools: Tools) -> None:
        super().__init__(tools)
        self.configuration += ", through HAProxy in TCP mode with one thread, or direct"

    def start(self) -> None:
        """Start the cluster and both proxies."""
        program = installed_haproxy()
        if program is None:
            raise ProgramMissing("HAProxy is not installed: install it (on Debian: apt install haproxy).")
        super().start()
        self._ports = {PROXY: self.port, HAPROXY: free_ports(1)[0], DIRECT: resp_port(self.cluster)}
        file, log_file = self.folder / "haproxy.cfg", self.folder / "haproxy.log"
        file.write_text(_CONFIGURATION.format(host=HOST, port=self._ports[HAPROXY], leader_port=self._ports[DIRECT]))
        keeper = processes.Keeper(None)
        self._cluster.callback(keeper.end)
        self._haproxy = processes.spawn([program, "-db", "-f", str(file)], {}, log_file)
        keep_until_listening(keeper, self._haproxy, log_file)

    def process_ids(self) -> list[int]:
        """The process ids of the nodes and of both proxies."""
        return [*super().process_ids(), self._haproxy.pid]

    def measure(self, work: Work) -> LoadResult:
        """Run commands on the workload's route."""
        self.port = self._ports[work.route]
        return super().measure(work)
