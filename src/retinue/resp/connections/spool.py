"""Input that is read ahead from clients that do not read their replies yet.

Most libraries send a whole pipeline before they read. If the node stopped reading too, each would wait for the other.
"""

from __future__ import annotations

from collections import deque

from retinue.node.limits import ITEM_BYTES, StepLimits


class Spools(dict[int, deque[bytes]]):
    """The chunks of each connection that has some, by its id. All share the memory of half a step."""

    def __init__(self, limits: StepLimits) -> None:
        super().__init__()
        self._limits = limits
        self._size_bytes = 0

    @property
    def has_room(self) -> bool:
        """Whether more may be read ahead."""
        return 2 * self._size_bytes < self._limits.step_bytes

    def add(self, client_id: int, chunk: bytes) -> None:
        """Append a chunk."""
        self.setdefault(client_id, deque()).append(chunk)
        self._size_bytes += len(chunk) + ITEM_BYTES

    def take(self, client_id: int) -> bytes:
        """Remove the first chunk of a connection that has one."""
        chunk = self[client_id].popleft()
        self._size_bytes -= len(chunk) + ITEM_BYTES
        if not self[client_id]:
            del self[client_id]
        return chunk

    def drop(self, client_id: int) -> None:
        """Remove all chunks of a connection."""
        while client_id in self:
            self.take(client_id)
