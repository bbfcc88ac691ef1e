"""Memory for the replies of commands in a lane: writes such as `GETEX`, transactions, and reads between writes.

Such a reply is built when the command runs, long after it was submitted, and is held until the commit. So its size
is estimated beforehand, and a connection submits no more commands than `BUDGET_BYTES` covers. If the replies outgrow
that, the pipeline is rewound (`rewind.py`). Writes that run all the same are refused after a further `reply_bytes`.
"""

from __future__ import annotations

from itertools import product
from typing import TYPE_CHECKING

from retinue.core.entries import CollectionRow
from retinue.resp.protocol.replies import CommandError, error
from retinue.tokens import Role

if TYPE_CHECKING:
    from retinue.resp.client_state import ClientState
    from retinue.resp.commands import CommandSpec
    from retinue.resp.connections.connection import RespConnection
    from retinue.resp.keys import View

BUDGET_BYTES = 1 << 20

_GET = frozenset(map(bytes, product(b"Gg", b"Ee", b"Tt")))

_LOOKUPS = {"hget", "hexists", "hlen", "llen", "scard", "sismember", "ttl", "type", "xlen", "zcard", "zscore"}
"""Reads that are cheap on a collection of any size, so that they can be run once more to measure their reply."""

_MUST_WAIT = {"eval", "evalsha", "hkeys", "hvals", "hrandfield", "srandmember", "zrandmember"}
_MUST_WAIT |= {"blmove", "blmpop", "blpop", "brpop", "brpoplpush", "bzmpop", "bzpopmax", "bzpopmin"}
_MUST_WAIT |= {"xautoclaim", "xclaim", "xreadgroup"}
"""Their replies have no known bound. `HKEYS` and `HVALS` must agree on an order of fields, which a batch may change."""

SMALL_REPLY_BYTES = 1024
"""Replies up to this size are not counted: the write window bounds their number."""

TOO_MANY_REPLIES = error(
    "BUSY The pending replies of this connection are too large: nothing was written. Read them, and try again."
)


class ReplyBudget:
    """The replies of the commands in one connection's lane, since it last had none in flight."""

    __slots__ = ("_expected_bytes", "_largest_bytes", "_written_bytes", "can_rewind", "held_bytes", "values_may_grow")

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        """No write is in flight."""
        self.held_bytes = self._expected_bytes = self._largest_bytes = self._written_bytes = 0
        self.values_may_grow = False
        """A write in flight may store more than its request has, as `COPY` does."""
        self.can_rewind = False
        """A read or a transaction is behind other commands. Later writes wait instead of being refused for overload."""

    def estimate(self, view: View, raw_key: bytes) -> int:
        """The size of a key's value when the next write runs: the current one, or that of a write in flight.

        For a collection, that is its average element.
        """
        try:
            row = view.find(view.name_of(raw_key))
        except CommandError:  # The command will reply with this error.
            row = None
        if row is None:
            return self._largest_bytes
        size_bytes = row.size_bytes // row.collection.count if isinstance(row, CollectionRow) else len(row.value)
        return max(size_bytes, self._largest_bytes)

    def bound(self, client: ClientState, command: CommandSpec, arguments: list[bytes], queued_bytes: int = 0) -> int:
        """The size of a reply at most, after the writes in flight and a transaction. `BUDGET_BYTES` if unknown."""
        written_bytes = self._written_bytes + queued_bytes
        if command.role is Role.WRITE and not (command.name in _MUST_WAIT or returns_value(command, arguments)):
            return 0
        if self.values_may_grow or command.movable_keys or not command.keys[0] or command.name in _MUST_WAIT:
            return BUDGET_BYTES
        try:
            if command.name in _LOOKUPS and isinstance(reply := command.run(client, arguments), bytes):
                return len(reply) + written_bytes
            stored_bytes = sum(row.size_bytes for row in map(client.view.row, command.keys_in(arguments)) if row)
        except CommandError:
            return BUDGET_BYTES
        return (stored_bytes + written_bytes) * (len(arguments) - 1)  # Each argument may ask for the same bytes.

    def has_room_for(self, reply_bytes: int) -> bool:
        """Whether replies of this size fit beside those that are expected."""
        return self._expected_bytes + reply_bytes < BUDGET_BYTES and self.held_bytes < BUDGET_BYTES

    def reserve(self, write_bytes: int, reply_bytes: int) -> None:
        """Account for a command that is submitted."""
        self._expected_bytes += reply_bytes
        self._written_bytes += write_bytes
        if write_bytes > self._largest_bytes:
            self._largest_bytes = write_bytes


def returns_value(command: CommandSpec, arguments: list[bytes]) -> bool:
    """Whether the reply to this write is the value of its key."""
    if command.name == "set":
        return not _GET.isdisjoint(arguments[3:])
    return command.returns_value


def charge_reply(connection: RespConnection, reply: bytes, message_bytes: int = 0) -> bytes:
    """Account for a reply and messages that wait for their commit. Returns the reply; nothing if the client is gone."""
    connection.reply_budget.held_bytes += message_bytes
    if connection.transport.is_closing() and connection.proxied is None:  # A circuit may come back for the reply.
        return b""
    connection.reply_budget.held_bytes += len(reply)
    connection.server.track_buffered(len(reply) + message_bytes)
    return reply
