"""etcd: five members, written to through the JSON gateway of the leader.

A put succeeds once a majority of the five, the leader included, has synced it: three replicas, against our four.
"""

import asyncio

from bench.load.generator import LoadResult
from bench.systems.contract import Engine, Tools, Work
from retinue.lab.targets.engines.etcd import EtcdServers

FOLLOWERS = 4
OPTIONS = {"snapshot-count": "10000000", "quota-backend-bytes": str(8 << 30)}


class Etcd(Engine):
    """etcd, with the first member as the leader."""

    configuration = (
        "5 members with their write-ahead logs on this disk, all puts to the leader's JSON gateway "
        "(POST /v3/kv/put, keep-alive), log level error, no snapshot during a run"
    )

    def __init__(self, tools: Tools) -> None:
        self._members = EtcdServers(FOLLOWERS, options=OPTIONS, parent=tools.data)
        super().__init__(tools, "etcd", self._members)

    def measure(self, work: Work) -> LoadResult:
        """Put through the leader's gateway, after transferring leadership back to it if needed."""
        asyncio.run(self._members.until(self._members.first_leads, "The leadership transfer"))
        return self.load(work, "http-post-etcd", self._members.ports[0])
