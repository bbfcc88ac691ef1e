"""The nodes of a local cluster: their names, ports, directories and settings."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import psutil

from retinue import tokens
from retinue.cluster import state as cluster_state
from retinue.core.quorum import is_member_name
from retinue.errors import ClusterError
from retinue.parsing import switch
from retinue.settings import Settings, join_address, names_of
from retinue.tls.secret_files import CA_FILE

SECRET_FILE = "peer-secret"  # noqa: S105 - a name

PER_NODE = frozenset(
    {"role", "port", "peer_port", "resp_port", "followers", "follower_id", "data_dir", "advertise_url", "peer_host"}
)
"""Settings that differ from node to node. The cluster sets them itself."""


class ClusterLayout:
    """What a local cluster consists of, whether or not it runs. `Cluster` describes the arguments."""

    def __init__(
        self,
        data_dir: Path,
        ports: Sequence[int],
        settings: Mapping[str, str] | None = None,
        sources: Mapping[str, str] | None = None,
    ) -> None:
        self.data_dir = data_dir.absolute()
        self.settings = dict(settings or {})
        self._ports = dict(zip(names_of(len(ports) - 1), ports, strict=True))
        self.members_changed = False
        self.labels: dict[str, str] = {}
        self.token = ""
        self._joining = ""
        self._children: dict[tuple[int, float], psutil.Process] = {}
        self.reload()
        ports = self.ports
        shared: dict[str, Any] = self.settings | self._generated_secret()
        if "distances_ms" in shared and self._has_recorded_distances():
            del shared["distances_ms"]  # They apply by name: during and after a member change, their number may differ.
        followers = tuple(f"http://127.0.0.1:{port}" for port in ports[1:])
        checked = Settings(**shared, role="leader", port=ports[0], followers=followers, sources=sources or {})
        self._host, self._leader_settings = checked.host, checked
        self.ca_file = self.data_dir / CA_FILE if checked.tls else None

    def reload(self) -> None:
        """Take over the member changes that another program has recorded, unless their data is gone."""
        state = cluster_state.read(self.data_dir)
        if state is None or not (state.members_changed or state.joining or self._joining):
            return
        ports = {record.name: record.port for record in state.nodes if is_member_name(record.name)}
        if not state.stopped or any(any((self.data_dir / name).glob("*.db")) for name in ports):
            self._ports, self.members_changed, self._joining = ports, state.members_changed, state.joining
            self.labels = state.labels

    def _has_recorded_distances(self) -> bool:
        """Whether the state file has these distances, for as many nodes."""
        state = cluster_state.read(self.data_dir)
        if state is None or len(state.nodes) != len(self.names):
            return False
        return state.settings.get("distances_ms") == self.settings["distances_ms"]

    @property
    def names(self) -> tuple[str, ...]:
        """The names of the nodes."""
        return tuple(self._ports)

    def display_name(self, name: str) -> str:
        """The operator's name for a node, or else the cluster's."""
        return self.labels.get(name, name)

    @property
    def stopped(self) -> bool:
        """Whether the whole cluster was stopped, or never started. False if its processes crashed."""
        state = cluster_state.read(self.data_dir)
        return state is None or state.stopped

    @property
    def ports(self) -> tuple[int, ...]:
        """The HTTP ports, the leader's first."""
        return tuple(self._ports.values())

    @property
    def admin_token(self) -> str:
        """A token with the role admin; empty if the nodes need none."""
        settings = self._leader_settings
        if not settings.needs_token or settings.peer_secret_file is None:
            return ""
        return tokens.operator_token(tokens.read_secret(settings.peer_secret_file))

    def url(self, name: str) -> str:
        """The HTTP address of a node. Raises `ClusterError` for an unknown name."""
        host = "127.0.0.1" if self._host in ("0.0.0.0", "::") else self._host  # noqa: S104 - compared, not bound
        return f"{self._leader_settings.scheme}://{join_address(host, self._ports[self._check_name(name)])}"

    def node_dir(self, name: str) -> Path:
        """The data directory of a node."""
        return self.data_dir / self._check_name(name)

    def log_file(self, name: str) -> Path:
        """The log file of a node."""
        return self.data_dir / f"{self._check_name(name)}.log"

    def _check_name(self, name: str) -> str:
        if name not in self.names:
            raise ClusterError(f"There is no node {name}: the nodes are {', '.join(self.names)}.")
        return name

    def _chosen(self, names: Sequence[str] | None) -> tuple[str, ...]:
        return self.names if names is None else tuple(self._check_name(name) for name in names)

    def _generated_secret(self) -> dict[str, str]:
        """The `peer_secret_file` setting for a generated secret, if tokens or TLS need one and none is configured."""
        needs_secret = False
        with suppress(ValueError):  # `Settings` reports it
            needs_secret = any(switch(self.settings.get(name, "false")) for name in ("tls", "require_token"))
        needed = (needs_secret or "token_file" in self.settings) and "peer_secret_file" not in self.settings
        return {"peer_secret_file": str(self.data_dir / SECRET_FILE)} if needed else {}

    @contextmanager
    def _locked(self) -> Iterator[None]:
        with cluster_state.locked(self.data_dir):
            self.reload()
            yield
