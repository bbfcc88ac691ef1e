"""What a read may have to wait for: the core, the lease, a confirmation of the leadership, a version, or a snapshot."""

import asyncio
from collections.abc import Awaitable, Callable

from retinue.core.events import ReadResult, Reason, StrongRead
from retinue.core.lease import RENEW_MS
from retinue.core.standing import ExclusionReason
from retinue.errors import NotServing, Overloaded
from retinue.node.driver.driver import Driver
from retinue.node.refusals import not_leader, read_error, unconfirmed
from retinue.node.requests import CoreRead
from retinue.node.versions import check_not_before_restore, wait_until_trusted
from retinue.node.view import ClusterView
from retinue.plumbing import clock

POLL_S = 0.02
MAX_SNAPSHOTS = 4
"""A dump or a streamed listing of a large table waits while this many snapshots are read: each slows all writes."""
_STALE = "This node is cut off from a leader that can write, or far behind it, so it may have old values: use another."


class ReadWaits:
    """The waits before a node may read, such as for the lease or a version.

    Clients' reads use them, and so do backups and other administrative requests.
    """

    def __init__(self, cluster: ClusterView, driver: Driver) -> None:
        self._cluster = cluster
        self._driver = driver
        self._replica = driver.replica
        self._renewal_due_ms = 0.0

    def may_read(self, *, unless_stale: bool = False) -> bool:
        """Whether a read that does not ask for this node's own copy may be served at once (`core/lease.py`).

        A leader needs its lease, which this call keeps alive. A node that has led must have caught up with its
        successor, because its clients still take it for the leader. With `unless_stale`, a stale follower may not read.
        """
        replica = self._replica
        if (leadership := replica.leadership) is None:
            return not (replica.freshness.is_deposed or (unless_stale and self._cluster.is_stale))
        now_ms = clock.node_s() * 1000
        left_ms = leadership.lease.until_ms - now_ms
        if 0 < left_ms < RENEW_MS and now_ms >= self._renewal_due_ms:
            self._renewal_due_ms = now_ms + RENEW_MS
            self._driver.read(StrongRead(0, "", now_ms + RENEW_MS, by_lease=True))
        return left_ms > 0 and not replica.disputed

    async def wait_until_readable(self, timeout_ms: float | None = None, *, unless_stale: bool = False) -> None:
        """Wait until the reads that have arrived by now may be served; see `may_read`. Raises `NotServing`.

        A follower waits only if it has just started or ceased to lead, because it is then about to catch up.
        """
        driver, replica = self._driver, self._replica
        timeout_ms = timeout_ms or driver.settings.write_timeout_ms
        deadline_ms = driver.now_ms + timeout_ms
        while not self.may_read(unless_stale=unless_stale):
            leadership = replica.leadership
            if leadership is not None:
                result = await driver.read(StrongRead(0, "", deadline_ms, by_lease=True))
                if leadership is not replica.leadership:
                    continue
                if result.reason is not Reason.OK:
                    raise unconfirmed(result.reason)
                return  # The lease itself may be over, if the round has taken longer.
            if driver.due_ms >= min(deadline_ms, replica.freshness.follows_since_ms + timeout_ms):
                raise NotServing(_STALE)
            await asyncio.sleep(POLL_S)

    async def wait_until_trusted(self, version: int) -> None:
        """Wait until the trusted prefix includes `version`. Raises `NotServing` and `Conflict`."""
        self._cluster.refuse_if_shut_out()
        check_not_before_restore(self._driver.replica, version)
        await wait_until_trusted(self._driver, version)

    async def wait_for_state(self, level: str | None) -> None:
        """Wait until the trusted state may be read at a level of `Node.read`. Raises `NotLeader` and `NotServing`."""
        self._cluster.refuse_if_shut_out()
        if level in ("committed", "strong"):
            self.check_committed_list()
        if level != "local":
            await (self.confirm_leadership() if level == "strong" else self.wait_until_readable())
            if level is not None or self._replica.leadership is not None:
                await self._trust_committed()

    async def _trust_committed(self) -> None:
        """Wait until the trusted prefix is durable, and has all that this leader has committed out of order."""
        self.check_committed_list()
        assert self._replica.leadership is not None
        await self.wait_until_trusted(max(self._replica.leadership.committed, default=0))
        await self._driver.synced()

    def check_committed_list(self) -> None:
        """Check that this node can list the committed keys.

        Raises `NotLeader` on a follower, and `NotServing` on a leader that cannot list them yet.
        """
        self._cluster.refuse_if_shut_out()
        if self._replica.leadership is None:
            raise not_leader("a committed list", self._cluster.leader_url())
        self.refuse_unrecovered()

    def refuse_unrecovered(self) -> None:
        """Raise `NotServing` on a leader that does not know yet what is committed."""
        if not self._replica.serving:
            raise read_error(Reason.RECOVERING, self._cluster.leader_url())

    async def confirm_leadership(self) -> None:
        """Wait until followers have confirmed that this node leads. Raises as a strong read does."""
        await self.submit(StrongRead(0, "", self._driver.now_ms + self._driver.settings.write_timeout_ms))

    async def submit(self, read: CoreRead) -> ReadResult:
        """Have the core serve a read. Raises `NotLeader` and `NotServing`."""
        result = await self._driver.read(read)
        if result.reason is not Reason.OK:
            raise read_error(result.reason, self._cluster.leader_url())
        return result

    async def wait_for_snapshot(
        self, after_pause: Callable[[], Awaitable[None]] | None = None, most: int = MAX_SNAPSHOTS
    ) -> None:
        """Wait until another snapshot of the table is allowed. Raises `Overloaded` if `most` of them stay open."""
        # Only a backup can save what a second cluster has acknowledged.
        if self._driver.exclusion.verdict is not ExclusionReason.SECOND_CLUSTER:
            self._cluster.refuse_if_shut_out()
        deadline_ms = self._driver.now_ms + self._driver.settings.write_timeout_ms
        while len(self._driver.replica.log.rows.live_snapshots()) >= most:
            if self._driver.now_ms >= deadline_ms:
                raise Overloaded(f"{most} clients or replicas are reading all keys: retry, or list /kv page by page.")
            await asyncio.sleep(POLL_S)
            if after_pause is not None:
                await after_pause()
