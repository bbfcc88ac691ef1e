"""A cluster that tests break and heal in turn, because starting a process takes most of a second."""

from __future__ import annotations

import itertools
from typing import Any

from retinue.checking.history import Operation
from retinue.cluster.local import Cluster
from retinue.errors import RetinueError
from tests.cluster.verification import status, wait_for_agreement
from tests.cluster.workload import Load, NodesClient
from tests.waiting import wait_until

SETTINGS = {"write_quorum": 3, "min_delay_ms": 0, "max_delay_ms": 0}


class SharedCluster:
    """Six nodes and the history of their clients, which is checked once, after the last test.

    So every write to a key that a recording client uses must be recorded, and client and key names are never reused.
    `settings`: the baseline that `heal` restores.
    """

    def __init__(self, cluster: Cluster, **settings: object) -> None:
        self.cluster = cluster
        self._settings = SETTINGS | settings
        self.history: list[Operation] = []
        self._numbers = itertools.count(1)

    def client(self, node: str = "leader") -> NodesClient:
        """A new client of this node, without retries."""
        return NodesClient(f"c{next(self._numbers)}", self.cluster, self.history, [node])

    def load(self, clients: int = 8) -> Load:
        """Clients that read and write keys of their own."""
        return Load(self.cluster, self.history, f"load{next(self._numbers)}", clients)

    def promote(self, name: str, **body: object) -> dict[str, Any]:
        """Make a node the leader."""
        return self.cluster.request(name, "POST", "/promote", body, timeout_s=15).checked().json_object

    def configure(self, **settings: object) -> None:
        """Change settings on the leader."""
        self.cluster.request("leader", "PATCH", "/config", settings, timeout_s=15).checked()

    def restore(self) -> None:
        """Heal the cluster and wait until all nodes have converged. No client may write meanwhile."""
        self.heal()
        wait_for_agreement(self.cluster, 60)
        wait_until(self._are_all_live, "the leader has a link to each follower", 60)

    def heal(self) -> None:
        """Get all nodes running, connected and following `leader`, with the baseline settings."""
        cluster = self.cluster
        for name in cluster.names:
            if cluster.running(name):
                cluster.resume(name)
        cluster.launch()
        wait_until(lambda: all(self._responds(name) for name in cluster.names), "all nodes respond", 60)
        for name in cluster.names:
            cluster.heal(name)
        wait_until(self._follows_first_leader, "all nodes follow the first leader", 60, 0.3)
        config = cluster.request("leader", "GET", "/config").checked().json_object
        if any(config[name] != value for name, value in self._settings.items()):
            self.configure(**self._settings)

    def _are_all_live(self) -> bool:
        """A follower that has missed no write agrees with the others before its link is back."""
        return {each["state"] for each in status(self.cluster, "leader")["followers"]} == {"live"}

    def _responds(self, name: str) -> bool:
        try:
            return self.cluster.request(name, "GET", "/livez").status == 200
        except RetinueError:
            return False

    def _follows_first_leader(self) -> bool:
        """Whether all nodes follow the first leader; if not, it is promoted again."""
        statuses = [status(self.cluster, name) for name in self.cluster.names]
        if statuses[0]["role"] == "leader" and {each["leader"] for each in statuses} == {"leader"}:
            return True
        self.cluster.request("leader", "POST", "/promote?timeout_ms=5000", {}, timeout_s=15)
        return False
