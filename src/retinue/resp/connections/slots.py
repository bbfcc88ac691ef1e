"""Reply slots, which keep a connection's replies in request order."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from retinue.core.events import Outcome, Reason, Result
from retinue.resp.connections.states import LONE_WRITE
from retinue.resp.protocol.replies import INTERNAL_ERROR, OK, CommandError, error, refusal

if TYPE_CHECKING:
    from collections.abc import Generator

    from retinue.node.tasks import Pause
    from retinue.resp.connections.connection import RespConnection
    from retinue.resp.keys import ReplyTask

log = logging.getLogger("retinue.resp.slots")

# Each access to an enum member costs a lookup.
_COMMITTED = Outcome.COMMITTED


class Slot:
    """The position of one reply among a connection's replies."""

    __slots__ = ("connection", "reply", "request")
    request: list[bytes]
    """Set if the request was started in a turn; see `rewind.py`."""
    is_rewindable = False
    """Whether this is a read or a transaction in the lane."""

    def __init__(self, connection: RespConnection, reply: bytes | None = None) -> None:
        self.connection = connection
        self.reply = reply
        """`None` while the reply is pending."""

    def fill(self, reply: bytes, version: int = 0) -> None:
        """Set the reply, and record the version that the command wrote or read."""
        connection = self.connection
        self.reply = reply
        if version > connection.written_version:
            connection.written_version = version
        connection.schedule_flush()

    def withdraw(self) -> None:
        """Give up the reply, because the request will start again."""
        self.reply = b""

    def resolve(self, result: Result, reply: bytes = OK, count: int = 1) -> None:
        """Finish a write: with `reply` if it has committed, else with its error. `count` commands share this slot."""
        if result.outcome is not _COMMITTED:
            self.connection.has_failed_write |= self.reply is None  # A withdrawn write will start again.
            if result.reason in (Reason.TIMEOUT, Reason.EXPIRED, Reason.UNCONFIRMED):
                self.connection.scheduler.note_timeout()
            self.fill(refusal(self.connection.node, result) * count)
        elif self.connection.state is LONE_WRITE:
            self.connection.reply_now(reply, result.version)
        else:
            self.fill(reply * count, result.version)

    settle = resolve  # the earlier name

    def fill_from(self, task: ReplyTask) -> Generator[Pause, None, None]:
        """Step a task while its client is connected, and set its reply."""
        try:
            while not self.connection.closed:
                yield next(task)
        except StopIteration as done:
            self.fill(done.value)
        except CommandError as failed:
            self.fill(error(str(failed)))
        except Exception:
            log.exception("the task of a command failed")
            self.fill(error(INTERNAL_ERROR))


class DeferredSlot(Slot):
    """The slot of a command that may take any time, such as `WAIT`. Only the subclass of blocking commands writes."""

    __slots__ = ()
