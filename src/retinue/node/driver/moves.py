"""Members whose machine has a new address, and the same disk.

Addresses are in the roster, and changing that needs a quorum, which may need the new addresses. So `retinue move`
sends a move to each node. The node stores it and dials the new address, and a leader that reaches the member
there commits the address. A move ends when the roster no longer has the old one.

The nodes of a local cluster get each other's addresses at every start (`Settings.local_members`). A stored address may
lead to a copy of their directory, which has the same ids. So these moves replace any address until the node has caught
up, and are never stored.
"""

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from typing import TYPE_CHECKING

import msgspec

from retinue.core.entries import Location
from retinue.core.events import MetadataRequested, Result
from retinue.errors import StorageError
from retinue.node.links.handshake import split_address
from retinue.plumbing.parsing import join_address
from retinue.plumbing.settings import peer_address

if TYPE_CHECKING:
    from retinue.node.driver.driver import Driver

COMMIT_TIMEOUT_MS = 10_000.0

_META = "moves"
_ANY_ADDRESS = ""


class Move(msgspec.Struct, frozen=True):
    """One member's change of address."""

    old_peer_address: str
    url: str


class Moves:
    """The changes of members' addresses that one node knows of, and that its roster does not have yet."""

    def __init__(self, driver: Driver) -> None:
        self._driver = driver
        self._request: asyncio.Future[Result] | None = None
        self.pending = msgspec.json.decode(driver.store.get_meta(_META) or "{}", type=dict[str, Move])
        self.pending |= {name: Move(_ANY_ADDRESS, url) for name, url in driver.settings.local_members.items()}

    def current(self, name: str, location: Location) -> Location:
        """The present location of a member that a roster lists at `location`: the new one if it has moved."""
        move = self.pending.get(name)
        if move is None or not self._applies(move, location.peer_address):
            return location
        return Location(_peer_address(move.url), move.url, location.label)

    def _applies(self, move: Move, address: str) -> bool:
        if move.old_peer_address != _ANY_ADDRESS:
            return move.old_peer_address == address
        (host, port), (new_host, new_port) = split_address(address.lower()), peer_address(move.url)
        return port != new_port or (host != new_host and not self._driver.settings.listens_everywhere)

    def record(self, urls: Mapping[str, str], listed: Mapping[str, Location]) -> None:
        """Store new URLs of members, by name. Raises `StorageError`.

        `listed` has the locations that the roster or the settings record, without any pending move.
        """
        moves = self.pending | {name: Move(listed[name].peer_address, url) for name, url in urls.items()}
        self._save({name: move for name, move in moves.items() if _peer_address(move.url) != move.old_peer_address})

    def narrow(self, listed: Mapping[str, Location]) -> None:
        """Once this node has caught up, let the URLs of `Settings.local_members` replace only the `listed` addresses.

        Until then they replace any address. A node that has caught up has seen the rosters of all earlier epochs, so
        any later address is an operator's choice, as for a member that is replaced.
        """
        replica, start = self._driver.replica, self._driver.replica.follower.start
        if replica.serving or (start is not None and replica.log.trusted >= start - 1):
            self.pending = {
                name: Move(move.old_peer_address or listed[name].peer_address, move.url)
                for name, move in self.pending.items()
                if move.old_peer_address or (name in listed and self._applies(move, listed[name].peer_address))
            }

    def poll(self) -> None:
        """Forget the changes of address that no longer apply to the roster.

        A leader also commits the new address of each member that it reaches there.
        """
        replica = self._driver.replica
        roster, leadership = replica.trusted_configuration.roster, replica.leadership
        if not roster:
            return
        replaced = {} if leadership is None else leadership.reconfiguration.members.replacing
        moved = {name: self.current(name, each) for name, each in roster.items()}
        moved = {name: location for name, location in moved.items() if location != roster[name]}
        kept = {name for name, move in self.pending.items() if name in moved or move.old_peer_address == _ANY_ADDRESS}
        # A move must not divert the leader from a replacement.
        kept -= {name for name, each in replaced.items() if self._diverts(name, each.progress.new_location)}
        with suppress(StorageError):  # The driver reports a full disk, and the next poll tries again.
            self._save({name: move for name, move in self.pending.items() if name in kept})
        if leadership is not None and replica.serving and leadership.reachable >= leadership.quorum:
            is_linked_at = self._driver.peers.is_linked_at
            reached = {replica.name, *(name for name, each in moved.items() if is_linked_at(name, each.peer_address))}
            self._commit({name: location for name, location in moved.items() if name in reached - replaced.keys()})

    def _diverts(self, name: str, location: Location | None) -> bool:
        return location is not None and self.current(name, location) != location

    def _commit(self, locations: dict[str, Location]) -> None:
        driver = self._driver
        if locations and (self._request is None or self._request.done()):
            metadata = driver.replica.trusted_configuration.metadata
            deadline = driver.now_ms + COMMIT_TIMEOUT_MS
            self._request = driver.call(MetadataRequested(0, metadata, metadata, deadline, locations))

    def _save(self, moves: dict[str, Move]) -> None:
        if (stored := self._without_local(moves)) != self._without_local(self.pending):
            self._driver.store.set_meta(_META, msgspec.json.encode(stored).decode())
        self.pending = moves

    def _without_local(self, moves: dict[str, Move]) -> dict[str, Move]:
        return {name: move for name, move in moves.items() if name not in self._driver.settings.local_members}


def _peer_address(url: str) -> str:
    return join_address(*peer_address(url))
