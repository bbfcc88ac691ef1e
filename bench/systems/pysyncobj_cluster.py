"""PySyncObj: Raft as a Python library, five nodes in memory.

It has no door to connect to: the program that writes is a node. So it is measured twice: loaded inside the process of
the leader, where a write costs no request from outside, with as many under way as the others get connections; and
through a small door in that process, by the same generator as the others.
"""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from types import TracebackType

import msgspec

from bench.generator import LoadResult
from bench.systems.contract import HOST, KEYS, Engine, Tools, Work, result_of
from retinue.cluster.ports import free_ports
from retinue.errors import ClusterError
from retinue.lab.targets.programs import ProgramMissing
from retinue.lab.targets.servers import Servers

REQUIREMENT = "pysyncobj==0.3.17"
NODES = 5
_PROGRAM = Path(__file__).with_name("pysyncobj_node.py")


class PySyncObjServers(Servers):
    """Four followers, and a leader that is controlled through its standard input and output."""

    port: int
    """The port on which the leader accepts Redis `SET` commands."""

    def __init__(self, tools: Tools) -> None:
        super().__init__(NODES - 1, parent=tools.data)
        self.leader: subprocess.Popen[str] | None = None
        self._packages = tools.packages

    async def start(self) -> None:
        """Install the library if needed, start the nodes, and wait until the first one leads."""
        node = ["/usr/bin/env", f"PYTHONPATH={self._install()}", sys.executable, "-P", str(_PROGRAM)]
        self.port = next(port for port in free_ports(NODES + 1) if port not in self.ports)
        addresses = [f"{HOST}:{port}" for port in self.ports]
        for name, own in zip(self.names[1:], addresses[1:], strict=True):
            self.launch(name, [*node, own, *(other for other in addresses if other != own)])
        self._launch_leader([*node, *addresses, "--door", str(self.port)])
        if self._read_line() != "leads":
            raise ClusterError(f"PySyncObj elected no leader; last log line: {self._last_words()}")

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        leader, self.leader = self.leader, None
        if leader is not None:
            leader.kill()
            leader.communicate()
        await super().__aexit__(kind, error, trace)

    def request(self, line: str) -> str:
        """Send one line to the leader, and return its one-line response."""
        assert self.leader is not None
        print(line, file=self.leader.stdin, flush=True)
        return self._read_line()

    def _launch_leader(self, command: list[str]) -> None:
        """Unlike `launch`, connect pipes to standard input and output."""
        with (self.folder / "leader.log").open("w") as log:
            self.leader = subprocess.Popen(
                command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log, text=True, start_new_session=True
            )

    def _read_line(self) -> str:
        assert self.leader is not None
        assert self.leader.stdout is not None
        line = self.leader.stdout.readline().strip()
        if not line:
            raise ClusterError(f"The PySyncObj leader exited; last log line: {self._last_words()}")
        return line

    def _install(self) -> Path:
        """The folder with the package from PyPI, which is put there if need be."""
        folder = self._packages / REQUIREMENT
        if not folder.is_dir():
            unfinished = folder.with_name(f"{REQUIREMENT}.{os.getpid()}")
            pip = [sys.executable, "-m", "pip", "install", "--quiet", "--disable-pip-version-check", "--no-deps"]
            done = subprocess.run([*pip, "--target", str(unfinished), REQUIREMENT], capture_output=True, check=False)
            if done.returncode:
                said = (done.stderr.decode().strip() or "no reason given").splitlines()[-1]
                raise ProgramMissing(f"{REQUIREMENT} cannot be installed from PyPI: {said}")
            unfinished.rename(folder)
        return folder


class PySyncObj(Engine):
    """Four nodes that follow, and one that leads and does the rounds."""

    servers: PySyncObjServers

    def __init__(self, tools: Tools, *, door: bool) -> None:
        super().__init__(tools, "PySyncObj door" if door else "PySyncObj inside", PySyncObjServers(tools))
        self.door = door
        self.configuration = (
            "5 nodes in memory, no journal, ReplDict, "
            + ("SET by a door on the poller of the leader" if door else "written to in the leader's process")
            + ", appendEntriesUseBatch, appendEntriesPeriod 1 ms, batches and buffers of 1 MiB, "
            "no compaction during a run, ticked by hand"
        )

    def start(self) -> None:
        """See that it can be had and comes up."""
        super().start()
        self.stop()

    def measure(self, work: Work) -> LoadResult:
        """Let the leader write, or load its door."""
        return self.load(work, "resp-set", self.servers.port) if self.door else self._drive(work)

    def prepare(self, work: Work) -> None:
        """Start the nodes, for this work only.

        With a message to every follower each millisecond an idle cluster would take a good part of the machine.
        """
        super().start()

    def finish(self) -> None:
        """Stop them again."""
        self.stop()

    def process_ids(self) -> list[int]:
        """The nodes; that of the leader also does the writing, if there is no door."""
        leader = self.servers.leader
        return super().process_ids() + ([leader.pid] if leader is not None else [])

    def _drive(self, work: Work) -> LoadResult:
        wanted = {
            "in_flight": work.connections,
            "seconds": work.seconds,
            "warm_up": work.warm_up,
            "value_bytes": work.value_bytes,
            "keys": KEYS,
        }
        told = msgspec.json.decode(self.servers.request(msgspec.json.encode(wanted).decode()))
        return result_of(work, told["taken_us"], told["all"], told["errors"])
