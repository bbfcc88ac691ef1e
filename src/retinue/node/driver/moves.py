"""Members whose machine has a new address, and the same disk.

Addresses are in the roster, and changing that needs a quorum, which may need the new addresses. So `retinue move`
sends a move to each node. The node stores it and dials the new address, and a leader that reaches the member
there commits the address. A move ends when the roster no longer has the old one.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from typing import TYPE_CHECKING

import msgspec

from retinue.core.entries import Location
from retinue.core.events import MetadataRequested, Result
from retinue.errors import StorageError
from retinue.settings import join_address, peer_address

if TYPE_CHECKING:
    from retinue.node.driver.driver import Driver

COMMIT_TIMEOUT_MS = 10_000.0

_META = "moves"


class Move(msgspec.Struct, frozen=True):
    """One member's change of address."""

    old_peer_address: str
    url: str


class Moves:
    """The moves that one node knows of, and that its roster lacks."""

    def __init__(self, driver: Driver) -> None:
        self._driver = driver
        self._request: asyncio.Future[Result] | None = None
        self.pending = msgspec.json.decode(driver.store.get_meta(_META) or "{}", type=dict[str, Move])

    def current(self, name: str, location: Location) -> Location:
        """Where the member is that has this location in a roster."""
        move = self.pending.get(name)
        if move is None or move.old_peer_address != location.peer_address:
            return location
        return Location(_peer_address(move.url), move.url, location.label)

    def record(self, urls: Mapping[str, str], listed: Mapping[str, Location]) -> None:
        """Store the URLs of these members, whose recorded locations are `listed`. Raises `StorageError`."""
        moves = self.pending | {name: Move(listed[name].peer_address, url) for name, url in urls.items()}
        self._save({name: move for name, move in moves.items() if _peer_address(move.url) != move.old_peer_address})

    def poll(self) -> None:
        """Forget the moves that have ended. On a leader, commit those that work."""
        replica = self._driver.replica
        roster, leadership = replica.trusted_configuration.roster, replica.leadership
        if not (self.pending and roster):
            return
        replaced = () if leadership is None else leadership.reconfiguration.members.replacing
        moved = {name: self.current(name, each) for name, each in roster.items() if name not in replaced}
        moved = {name: location for name, location in moved.items() if location != roster[name]}
        with suppress(StorageError):  # The driver reports a full disk, and the next poll tries again.
            self._save({name: move for name, move in self.pending.items() if name in moved})
        if leadership is not None and replica.serving and leadership.reachable >= leadership.quorum:
            is_linked_at = self._driver.peers.is_linked_at
            reached = {replica.name, *(name for name, each in moved.items() if is_linked_at(name, each.peer_address))}
            self._commit({name: location for name, location in moved.items() if name in reached})

    def _commit(self, locations: dict[str, Location]) -> None:
        driver = self._driver
        if locations and (self._request is None or self._request.done()):
            metadata = driver.replica.trusted_configuration.metadata
            deadline = driver.now_ms + COMMIT_TIMEOUT_MS
            self._request = driver.call(MetadataRequested(0, metadata, metadata, deadline, locations))

    def _save(self, moves: dict[str, Move]) -> None:
        if moves != self.pending:
            self._driver.store.set_meta(_META, msgspec.json.encode(moves).decode())
            self.pending = moves


def _peer_address(url: str) -> str:
    return join_address(*peer_address(url))
