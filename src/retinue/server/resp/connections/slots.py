"""Reply slots, which keep a connection's replies in request order."""

import logging
from typing import TYPE_CHECKING

from retinue.core.events import Outcome, Reason, Result
from retinue.plumbing import clock
from retinue.server.resp.connections.states import LONE_WRITE
from retinue.server.resp.protocol.replies import ERROR_BYTE, INTERNAL_ERROR, OK, CommandError, error, refusal

if TYPE_CHECKING:
    from collections.abc import Generator

    from retinue.node.tasks import Pause
    from retinue.server.resp.connections.connection import RespConnection
    from retinue.server.resp.keys import ReplyTask
    from retinue.server.resp.slowlog import Origin

log = logging.getLogger(__name__)

# Each access to an enum member costs a lookup.
_COMMITTED = Outcome.COMMITTED


class Slot:
    """The position of one reply among a connection's replies."""

    __slots__ = ("connection", "origin", "reply", "request", "work_s")
    origin: Origin
    """The command and its start time, for the slow log. It is set if `dispatch.start` has left the reply pending."""
    request: list[bytes]
    """The words of the request, so that it can start again if its pipeline is rewound (`rewind.py`).

    They are set only if the request was started in a turn of the scheduler.
    """
    is_rewindable = False
    """Whether the command is a read or a transaction in the lane, from which a pipeline can start again later."""

    def __init__(self, connection: RespConnection, reply: bytes | None = None) -> None:
        self.connection = connection
        self.reply = reply
        """The encoded reply; `None` while it is pending."""
        self.work_s = 0.0
        """The time that the node has worked on the command, for the slow log."""

    def fill(self, reply: bytes, version: int = 0) -> None:
        """Set the reply, and record the version that the command wrote or read."""
        connection = self.connection
        if (reply and reply[0] == ERROR_BYTE) or self.work_s >= connection.slowlog.threshold_s:
            self._record(reply)
        self.reply = reply
        if version > connection.written_version:
            connection.written_version = version
        connection.schedule_flush()

    def _record(self, reply: bytes) -> None:
        """Update the statistics for this reply: count it if it is an error, and log its command if that was slow.

        Nothing is recorded for a request that was withdrawn to start again.
        """
        if self.reply is not None:
            return
        if reply and reply[0] == ERROR_BYTE:
            self.connection.server.count_errors(reply)
        if hasattr(self, "origin"):
            self.connection.slowlog.add(self.connection, self.origin, self.work_s)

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
            if (reply and reply[0] == ERROR_BYTE) or self.work_s >= self.connection.slowlog.threshold_s:
                self._record(reply)
            self.connection.reply_now(reply, result.version)
        else:
            self.fill(reply * count, result.version)

    def fill_from(self, task: ReplyTask) -> Generator[Pause]:
        """Run a task slice by slice while its client is connected, and set the reply to its result."""
        try:
            while not self.connection.closed:
                begun_s = clock.node_s()
                try:
                    pause = next(task)
                finally:
                    self.work_s += clock.node_s() - begun_s
                yield pause
            self._record(b"")  # The client may have left because the command was slow.
        except StopIteration as done:
            self.fill(done.value)
        except CommandError as failed:
            self.fill(error(str(failed)))
        except Exception:
            log.exception("the task of a command failed")
            self.fill(error(INTERNAL_ERROR))


class DeferredSlot(Slot):
    """The place of the reply to a command that may take any time, such as `WAIT`.

    Such a command writes nothing, unless it is of the subclass `BlockedCommand`.
    """

    __slots__ = ()
