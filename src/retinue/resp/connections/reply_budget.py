"""Memory for the replies of writes that return a value, such as `GETEX`.

Such a reply is built when the write runs, long after it was submitted, and is held until the write commits. So its size
is estimated beforehand, and a connection submits no more writes than `BUDGET_BYTES` covers. If the values have grown
meanwhile, the replies count towards the server's buffer limit, and beyond that of a reply the writes are refused.
"""

from __future__ import annotations

from contextlib import suppress
from itertools import product
from typing import TYPE_CHECKING

from retinue.core.entries import CollectionRow
from retinue.resp.protocol.replies import CommandError, error

if TYPE_CHECKING:
    from retinue.resp.commands import CommandSpec
    from retinue.resp.connections.connection import RespConnection
    from retinue.resp.keys import View

BUDGET_BYTES = 1 << 20

_GET = frozenset(map(bytes, product(b"Gg", b"Ee", b"Tt")))

SMALL_REPLY_BYTES = 1024
"""Replies up to this size are not counted: the write window bounds their number."""

TOO_MANY_REPLIES = error(
    "BUSY The pending replies of this connection are too large: nothing was written. Read them, and try again."
)


class ReplyBudget:
    """The replies of one connection's writes, since it last had none in flight."""

    __slots__ = ("_expected_bytes", "_largest_write_bytes", "held_bytes")

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        """No write is in flight."""
        self.held_bytes = self._expected_bytes = self._largest_write_bytes = 0

    @property
    def is_used_up(self) -> bool:
        """Whether further writes must wait until all replies are sent."""
        return self._expected_bytes > BUDGET_BYTES or self.held_bytes > BUDGET_BYTES

    def estimate(self, view: View, raw_key: bytes) -> int:
        """The size of a key's value when the next write runs: the current one, or that of a write in flight.

        For a collection, that is its average element.
        """
        with suppress(CommandError):  # The command will reply with this error.
            if (row := view.row(raw_key)) is not None:
                size_bytes = (
                    row.size_bytes // row.collection.count if isinstance(row, CollectionRow) else len(row.value)
                )
                return max(size_bytes, self._largest_write_bytes)
        return self._largest_write_bytes

    def reserve(self, write_bytes: int, reply_bytes: int) -> None:
        """Account for a write that is submitted."""
        self._expected_bytes += reply_bytes
        if write_bytes > self._largest_write_bytes:
            self._largest_write_bytes = write_bytes


def returns_value(command: CommandSpec, arguments: list[bytes]) -> bool:
    """Whether the reply to this write is the value of its key."""
    if command.name == "set":
        return not _GET.isdisjoint(arguments[3:])
    return command.returns_value


def charge_reply(connection: RespConnection, reply: bytes, message_bytes: int = 0) -> bytes:
    """Account for a reply and messages that wait for their commit. Returns the reply; nothing if the client is gone."""
    connection.reply_budget.held_bytes += message_bytes
    if connection.transport.is_closing():
        return b""
    connection.reply_budget.held_bytes += len(reply)
    connection.server.track_buffered(len(reply) + message_bytes)
    return reply
