"""Memory for the replies of commands in a lane: writes such as `GETEX`, transactions, and reads between writes.

Such a reply is built when the command runs, long after it was submitted, and is held until the commit. So its size
is estimated beforehand (`reply_estimates.py`), and a connection submits no more commands than `BUDGET_BYTES` covers. If
the replies outgrow that, the pipeline is rewound (`rewind.py`). Writes that run all the same are refused after a
further `reply_bytes`.
"""

from typing import TYPE_CHECKING

from retinue.server.resp.protocol.replies import error

if TYPE_CHECKING:
    from retinue.server.resp.connections.connection import RespConnection

BUDGET_BYTES = 1 << 20

SMALL_REPLY_BYTES = 1024
"""The size up to which a reply does not count against `BUDGET_BYTES`.

The scheduler's limit on writes in flight bounds the number of such replies.
"""

TOO_MANY_REPLIES = error(
    "BUSY The pending replies of this connection are too large: nothing was written. Read them, and try again."
)


class ReplyBudget:
    """Counts the expected and the actual bytes of the replies in one connection's lane, against `BUDGET_BYTES`.

    The count restarts whenever the connection has no command in flight.
    """

    __slots__ = ("_expected_bytes", "can_rewind", "held_bytes", "largest_write_bytes")

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        """Empty the budget, because no write is in flight."""
        self.held_bytes = self._expected_bytes = self.largest_write_bytes = 0
        self.can_rewind = False
        """Whether a read or a transaction waits behind other commands, so that the pipeline may be rewound.

        A rewind (`rewind.py`) takes commands out of the lane, to start them again later. While this is set, later
        writes wait instead of being refused for overload.
        """

    def has_room_for(self, reply_bytes: int) -> bool:
        """Whether further replies of this size fit into `BUDGET_BYTES`, beside those that are already expected."""
        return self._expected_bytes + reply_bytes < BUDGET_BYTES and self.held_bytes < BUDGET_BYTES

    def reserve(self, write_bytes: int, reply_bytes: int) -> None:
        """Count the expected reply of a command that joins the lane, and keep the size of the largest write."""
        self._expected_bytes += reply_bytes
        if write_bytes > self.largest_write_bytes:
            self.largest_write_bytes = write_bytes


def charge_reply(connection: RespConnection, reply: bytes, message_bytes: int = 0) -> bytes:
    """Count a reply, and pub/sub messages of `message_bytes`, as memory that a connection holds until the commit.

    Returns the reply, or empty bytes if the client is gone.
    """
    connection.reply_budget.held_bytes += message_bytes
    if connection.transport.is_closing() and connection.proxied is None:  # A circuit may come back for the reply.
        return b""
    connection.reply_budget.held_bytes += len(reply)
    connection.server.track_buffered(len(reply) + message_bytes)
    return reply
