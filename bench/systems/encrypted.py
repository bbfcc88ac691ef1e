"""Retinue and Redis with synced writes and TLS everywhere: to clients, and mutual between the servers."""

import secrets
import time
from collections.abc import Sequence
from pathlib import Path

import msgspec

from bench.load.generator import LoadResult, build
from bench.systems.contract import Tools, Work
from bench.systems.redis import REPLICAS, Redis
from bench.systems.retinue import Retinue
from retinue.lab.targets.engines.valkey import SYNCED, ValkeyServers
from retinue.plumbing.ports import free_ports
from retinue.plumbing.tls.certificates import Authority


def _with_tls_generator(tools: Tools) -> Tools:
    return msgspec.structs.replace(tools, generator=build(tools.packages, tls=True))


class EncryptedRetinue(Retinue):
    """A synced cluster with `tls=true`."""

    def __init__(self, tools: Tools) -> None:
        super().__init__(tools, synced=True)
        self.settings["tls"] = "true"
        self.configuration += ", tls true"

    def start(self) -> None:
        """Build the generator with TLS, and start the cluster."""
        self.tools = _with_tls_generator(self.tools)
        super().start()


class _TlsServers(ValkeyServers):
    """Each server also has a TLS port, for the load and for replication. The plain one serves only the set-up."""

    def __init__(self, parent: Path) -> None:
        super().__init__(REPLICAS, options=SYNCED, server=Redis.server, parent=parent)
        self.tls_ports: dict[str, int] = {}

    async def near(self, replica: str) -> int:
        """The primary's TLS port."""
        return self.tls_ports[self.names[0]]

    def launch(self, name: str, command: Sequence[str | Path | int]) -> None:
        """Start a server with a certificate like that of a retinue node."""
        ca, certificate, password = self.folder / "ca.pem", self.folder / "server.pem", "benchmark"
        if not self.tls_ports:
            authority = Authority(secrets.token_bytes())
            ca.write_text(authority.pem, encoding="ascii")
            certificate.write_bytes(authority.issue(["localhost"], time.time(), password.encode()))
            unused = [port for port in free_ports(2 * len(self.ports)) if port not in self.ports]
            self.tls_ports = dict(zip(self.names, unused, strict=False))
        options = {"port": self.tls_ports[name], "replication": "yes", "auth-clients": "optional", "ca-cert-file": ca}
        options |= {"cert-file": certificate, "key-file": certificate, "key-file-pass": password}
        words = [word for option, value in options.items() for word in (f"--tls-{option}", str(value))]
        super().launch(name, [*command, *words])


class EncryptedRedis(Redis):
    """Redis with `appendfsync always` and `tls-replication yes`."""

    def __init__(self, tools: Tools) -> None:
        super().__init__(tools, synced=True)
        self.servers = self._servers = _TlsServers(tools.data)
        self.configuration += ", tls-port, tls-replication yes"

    def start(self) -> None:
        """Build the generator with TLS, and start the servers."""
        self.tools = _with_tls_generator(self.tools)
        super().start()

    def measure(self, work: Work) -> LoadResult:
        """Write with the quorum."""
        return self.load(work, self.write_mode, self._servers.tls_ports[self._servers.names[0]])
