"""Keeps a first leader that has lost its data from bootstrapping a second cluster after a member change.

Its settings may name none of the present members, so it cannot find them. But they keep calling its address. It
therefore listens for them before it bootstraps, and never bootstraps after one of them has called.
"""

import asyncio
import logging
from contextlib import suppress
from typing import TYPE_CHECKING

from retinue.core.events import ClusterFound
from retinue.core.standing import Standing
from retinue.errors import NotServing
from retinue.node.links.handshake import Hello, RosterOffer, printable, split_address
from retinue.plumbing.settings import is_loopback

if TYPE_CHECKING:
    from retinue.node.driver.driver import Driver

log = logging.getLogger(__name__)

LISTEN_S = 2.0
"""How long an empty leader listens before it bootstraps.

Members call a missing node once a second (`exclusion.ASK_EVERY_S`, `peers.MAX_BACKOFF_S`).
"""

LOOPBACK_LISTEN_S, LOOPBACK_CALL_EVERY_S = 0.25, 0.05
"""On loopback: how long an empty leader listens, and how often members call it.

Both are short, because calls are cheap there, and new clusters are frequent.
"""


class BootstrapGuard:
    """Prevents a second bootstrap: an empty first leader listens for members, and the members call it."""

    def __init__(self, driver: Driver) -> None:
        self.listen_s = 0.0
        """How long an empty leader listens. A launcher that knows that its cluster is new leaves this at 0."""
        self._driver = driver
        self._listened = asyncio.Event()
        self._calling: asyncio.Task[None] | None = None

    # --- on the empty leader ---

    def enable(self) -> None:
        """Make an empty leader wait for calls from members before it bootstraps.

        An existing cluster may list this node's address.
        """
        self.listen_s = LOOPBACK_LISTEN_S if is_loopback(self._driver.settings.host) else LISTEN_S

    @property
    def _would_bootstrap(self) -> bool:
        return self._driver.settings.role == "leader" and self._driver.replica.may_bootstrap

    async def listen(self) -> None:
        """Before an empty leader bootstraps, wait up to `listen_s` for members of an existing cluster to call it.

        Call this after the peer port has opened, and before the core starts.
        """
        if self.listen_s and self._would_bootstrap:
            with suppress(TimeoutError):
                await asyncio.wait_for(self._listened.wait(), self.listen_s)
        self._listened.set()

    def on_inquiry(self, caller: Standing, called: str) -> None:
        """Cancel the bootstrap if an authenticated inquiry shows that `called` is a member of an existing cluster."""
        if called in caller.configuration.roster:
            self._on_member(caller.name, caller.cluster_id)

    def on_hello(self, hello: Hello) -> str:
        """Cancel the bootstrap if an authenticated dialer belongs to an existing cluster. Returns a refusal, or ""."""
        if isinstance(hello, RosterOffer) or len(hello.members) == len(self._driver.members):
            self._on_member(hello.name, hello.cluster_id)
        elif self._would_bootstrap and not self._listened.is_set():  # These settings never belonged to that cluster.
            return "The called node is the leader of a new cluster of another size: correct the list of followers."
        return ""

    def _on_member(self, name: str, cluster_id: str) -> None:
        if cluster_id and self._would_bootstrap:
            log.warning(
                "This node has no data, but %s of cluster %s calls it as a member. It joins that cluster, and "
                "bootstraps no new one.",
                *(printable(name), printable(cluster_id)),
            )
            self._driver.post(ClusterFound())
            self._listened.set()

    # --- on the other members ---

    def poll(self) -> None:
        """Begin to send inquiries to the cluster's first leader, if this node misses it. Called at each tick.

        They keep that node from bootstrapping a second cluster if it has lost its data.
        """
        if (self._calling is None or self._calling.done()) and self._address_to_call():
            self._calling = asyncio.create_task(self._keep_calling(), name="calling the first leader")

    async def stop(self) -> None:
        """Stop calling the first leader."""
        if self._calling is not None:
            self._calling.cancel()
            await asyncio.wait([self._calling])

    def _address_to_call(self) -> str:
        """The peer address of the cluster's first leader, if this node misses it and it is on loopback; else "".

        In a cluster of homes it is always "", because a home's node never bootstraps.
        """
        driver = self._driver
        if not driver.replica.trusted_configuration.roster or driver.directory.naming.is_in_home:
            return ""
        if driver.exclusion.verdict or driver.exclusion.has_leader() or driver.peers.dialed_link("leader"):
            return ""
        address = next((each.peer_address for each in driver.members if each.name == "leader" != driver.name), "")
        return address if address and is_loopback(split_address(address)[0]) else ""

    async def _keep_calling(self) -> None:
        while (address := self._address_to_call()) and (inquiries := self._driver.peers.inquiries):
            with suppress(NotServing):
                await self._driver.synced()  # A node has no standing while it syncs.
                await inquiries.ask("leader", address, is_probe=True)
            await asyncio.sleep(LOOPBACK_CALL_EVERY_S)
