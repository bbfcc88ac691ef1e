"""The gate of features that an older member cannot decode. Each is named by its version of the peer protocol.

A feature is open once every member was seen to speak its version. Only a leader sees them all, so it sends the common
version with its pings, and every node stores it: it holds after a restart, under a new leader, and with members down.
It is not a log entry, because a member may still be downgraded until a feature is used. Its link then lowers it.

Collections, databases and consumer groups stay in the state, so the first use of each is a log entry: its *flag*. Then
no older member gets a link (`directory.py`), so none can collect the promises for a take-over, and nobody asks what the
members speak.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import ExitStack
from typing import TYPE_CHECKING

from retinue.errors import DiskFull, StorageError
from retinue.node.driver.directory import protocol_of_flags
from retinue.node.writes.host import flag_request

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
        self._update()

    def is_open(self, protocol: int) -> bool | None:
        """Whether all members speak this version; `None` if some were never seen, and the others do."""
        peers = self._peers
        if peers.common_protocol >= protocol or peers.protocols.oldest >= protocol:
            return True
        return False if any(self.lacking(protocol).values()) else None

    def lacking(self, protocol: int) -> dict[str, int]:
        """The members that may not speak this version, each with the one that it may speak; 0 if that is unknown."""
        if self._peers.protocols.oldest >= protocol:
            return {}
        return {name: version for name, version in self._versions().items() if version < protocol}

    def lacking_flag(self, flag: Mapping[str, str]) -> dict[str, int]:
        """Like `lacking`, without the founders that have never been part of the cluster: it loses nothing with them.

        Only the bootstrap node knows those. It has seen every first disk, and any other disk votes by an entry.
        """
        replica, lacking = self._driver.replica, self.lacking(protocol_of_flags(flag))
        voted = replica.first_node_ids.keys() | replica.trusted_configuration.members.keys()
        return {name: spoken for name, spoken in lacking.items() if spoken or name in voted or not replica.bootstrapped}

    def request_flag(self, flag: Mapping[str, str]) -> bool:
        """Begin to commit a flag, unless a change is in flight. False if a member rules it out."""
        driver, protocol = self._driver, protocol_of_flags(flag)
        request = flag_request(driver.replica, 0, driver.now_ms + driver.settings.write_timeout_ms, flag)
        if request is None or protocol in driver.directory.requests:
            return True
        if self.lacking_flag(flag):
            return False
        changing = ExitStack()
        changing.enter_context(driver.directory.changing(protocol))
        driver.call(request).add_done_callback(lambda _: changing.close())
        return True

    def _versions(self) -> dict[str, int]:
        driver, peers = self._driver, self._peers
        others = (member.name for member in driver.members if member.name != driver.name)
        return {name: peers.spoken.get(name, self._stored) for name in others}

    def _update(self) -> None:
        if versions := self._versions():
            self._record(min(versions.values()))
        else:
            self._peers.common_protocol = self._peers.protocols.newest if self._driver.members else 0

    def _adopt(self, sender: str, version: int) -> None:
        """The leader's links are newer than this node's. Its first ping comes before it is known to lead."""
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
