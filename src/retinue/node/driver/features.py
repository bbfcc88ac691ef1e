"""Features that the previous release cannot decode, and when they may be used. Each has a peer protocol version.

A feature is open once every member was seen to speak its version. Only a leader sees them all, so it sends the common
version with its pings, and every node stores it: it holds after a restart, under a new leader, and with members down.
It is not a log entry, because a member may still be downgraded until a feature is used. Its link then lowers it.
A node whose store has used a feature keeps it open, and refuses links with nodes that could not decode its data.
"""

from typing import TYPE_CHECKING

from retinue.core.origin import base_version
from retinue.errors import DiskFull, StorageError
from retinue.node.links.handshake import BYTES_PROTOCOL
from retinue.node.storage.rows import BYTES_FORMAT

if TYPE_CHECKING:
    from retinue.node.driver.driver import Driver

_META = "common_protocol"


class Features:
    """What one node knows of the peer protocol versions of all members."""

    def __init__(self, driver: Driver) -> None:
        self._driver = driver
        self._peers = peers = driver.peers
        self._stored = peers.common_protocol = int(driver.store.get_meta(_META) or 0)
        peers.on_protocols, peers.on_common_protocol = self._update, self._adopt
        peers.needed_protocol, driver.directory.on_first_configuration = self._needed_protocol, self._update
        self._update()

    def is_open(self, protocol: int) -> bool:
        """Whether all members are known to speak this version, also those that are down."""
        return protocol <= self._peers.common_protocol or protocol <= self._peers.offered_protocols.oldest

    def _needed_protocol(self) -> int:
        return BYTES_PROTOCOL if self._driver.store.format == BYTES_FORMAT else 0

    def _update(self) -> None:
        driver, peers = self._driver, self._peers
        others = [member.name for member in driver.members if member.name != driver.name]
        if others:
            unseen = peers.protocols.newest if self._has_just_bootstrapped else peers.common_protocol
            self._record(min(peers.spoken.get(name, unseen) for name in others))
        else:
            peers.common_protocol = peers.protocols.newest if driver.members else 0

    @property
    def _has_just_bootstrapped(self) -> bool:
        """Whether this node has just bootstrapped or restored its cluster.

        Such a cluster has no members of an earlier release, unless a link shows one.
        """
        replica = self._driver.replica
        return replica.bootstrapped and replica.log.trusted == base_version(replica.cluster_id)

    def _adopt(self, sender: str, version: int) -> None:
        """Adopt the peer protocol version that, according to a ping, all members speak.

        That happens only if this node has stored no such version, or if the sender leads, because the leader's links
        are newer than this node's. The first case is needed because a leader's first ping comes before it is known to
        lead.
        """
        peers = self._peers
        if 0 < version != self._stored and (not self._stored or sender == self._driver.replica.heard_leader):
            peers.spoken.clear()
            self._record(min(version, peers.protocols.newest))

    def _record(self, version: int) -> None:
        if version != self._peers.common_protocol:
            self._peers.common_protocol = version
            self._peers.ping_all()
        if version != self._stored:
            try:
                self._driver.store.set_meta(_META, str(version))
            except StorageError as error:
                if not isinstance(error, DiskFull):  # Else the next ping or link tries again.
                    self._driver.fail(error)
            else:
                self._stored = version
