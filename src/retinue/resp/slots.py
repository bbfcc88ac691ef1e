"""The place of a reply among the replies of its connection."""

from __future__ import annotations

from typing import TYPE_CHECKING

from retinue.core.events import Outcome, Result
from retinue.resp.replies import OK, refusal

if TYPE_CHECKING:
    from retinue.resp.connection import RespConnection

# A member of an enumeration costs a lookup each time.
_COMMITTED = Outcome.COMMITTED


class Slot:
    """The place of one reply in the order of a connection's replies; `reply` is `None` until it is known."""

    __slots__ = ("connection", "reply")

    def __init__(self, connection: RespConnection, reply: bytes | None = None) -> None:
        self.connection = connection
        self.reply = reply

    def fill(self, reply: bytes, version: int = 0) -> None:
        """The reply is known, and the version of what was written or found."""
        connection = self.connection
        self.reply = reply
        if version > connection.written:
            connection.written = version
        connection.mark()

    def settle(self, result: Result, reply: bytes = OK, count: int = 1) -> None:
        """A write has ended: `reply` if it has committed, else its error. `count` commands share this slot."""
        if result.outcome is not _COMMITTED:
            self.fill(refusal(self.connection.node, result) * count)
        elif self.connection.lone_slot is self:
            self.connection.reply_at_once(reply, result.version)
        else:
            self.fill(reply * count, result.version)
