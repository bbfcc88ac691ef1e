"""The executor's commands for work on a draft, such as a script or a transaction.

Each command is also the `Slot` that keeps the place of its reply.
"""

from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING

from retinue.core.entries import Row
from retinue.core.events import Outcome, Result
from retinue.node.work import ITEM_S
from retinue.node.writes.batch import State
from retinue.node.writes.circuits import UNKNOWN_REPLY
from retinue.node.writes.commands import Writes
from retinue.node.writes.messages import Message
from retinue.server.resp.connections.reply_budget import BUDGET_BYTES, SMALL_REPLY_BYTES, TOO_MANY_REPLIES, charge_reply
from retinue.server.resp.connections.rewind import rewind_if_over_budget
from retinue.server.resp.connections.slots import Slot
from retinue.server.resp.execution.draft import Aborted, Atomic, Draft, Repeated
from retinue.server.resp.execution.writes import sum_of
from retinue.server.resp.protocol.replies import error, refusal
from retinue.server.resp.pubsub import EARLIER_WRITE_FAILED
from retinue.server.resp.slowlog import LARGE_WRITE_BYTES, UNTIL_REPLY

if TYPE_CHECKING:
    from retinue.server.resp.commands import CommandSpec
    from retinue.server.resp.connections.connection import RespConnection

PARTLY_REMOVED = "this removal exceeds one entry, and only some of it was done: send it again"
READ_AGAIN = "TRYAGAIN this read is between writes whose outcome is unknown: send it again"

_LOGGED: Sequence[Message] = [(b"", b"")]
"""The placeholder for a command's pub/sub messages, if they are written to the log.

Such messages are delivered from the log, whatever becomes of their command.
"""


class AtomicCommand(Slot):
    """Atomic work as the executor runs it."""

    __slots__ = ("_has_writes", "_is_unfinished", "_messages", "_work", "commit_reply", "keys", "needs_confirmation")
    reads = True

    def __init__(self, connection: RespConnection, atomic: Atomic) -> None:
        self.connection = connection
        self.reply, self.work_s = None, 0.0
        self.keys = atomic.keys if len(atomic.keys) == 1 else list(dict.fromkeys(atomic.keys))
        self._work = atomic.work
        self.commit_reply = b""
        self._messages: Sequence[Message] = ()
        self._has_writes = self._is_unfinished = self.needs_confirmation = False

    def run(self, state: State) -> Writes:
        """Run the command's work on a draft, and return its writes.

        Any further keys that it used are added to `keys`.
        """
        connection, draft = self.connection, Draft(self.connection, state)
        reply, writes = draft.run(self._work)
        if draft.taken and writes:
            draft.report_taken(connection.lane)
        if [*draft.used] != self.keys:
            self.keys = list(dict.fromkeys(self.keys) | draft.used)
        self.needs_confirmation = len(self.keys) > 0 or draft.has_listed_keys  # `PUBLISH` depends on no key.
        self._is_unfinished = draft.is_unfinished
        state.work = (draft.checked_s - draft.begun_s) / ITEM_S
        is_large = writes and draft.held_bytes > LARGE_WRITE_BYTES
        self.work_s += UNTIL_REPLY if is_large else draft.checked_s - draft.begun_s
        if len(reply) + draft.message_bytes > SMALL_REPLY_BYTES:
            if connection.reply_budget.held_bytes > BUDGET_BYTES + draft.limits.reply_bytes and not self.is_rewindable:
                self.commit_reply, self._messages = TOO_MANY_REPLIES, ()
                return ()
            reply = charge_reply(connection, reply, draft.message_bytes)
            rewind_if_over_budget(self)
        self.commit_reply, self._messages, self._has_writes = reply, draft.messages, len(writes) > 0
        state.overwritten = draft.overwritten
        if draft.internal_writes and (writes or connection.proxied is not None):
            state.internal_writes = draft.internal_writes
        if draft.messages and connection.node.circuits.logs_messages:
            state.messages, self._messages = draft.messages, _LOGGED
            connection.server.pubsub.follow_log()
        return writes

    def finish(self, result: Result) -> None:
        """Deliver the pub/sub messages that the work has published, if it has committed, and then reply."""
        if not self._messages or result.outcome is not Outcome.COMMITTED:
            self.resolve(result, self.commit_reply)
        elif self._messages is _LOGGED:
            self.connection.server.pubsub.deliver_logged()
            self.connection.server.pubsub.publish((), partial(self.resolve, result, self.commit_reply))
        elif self.connection.has_failed_write:  # A write of the pipeline was refused while this one was in flight.
            self.resolve(result, self.commit_reply if self._has_writes else error(EARLIER_WRITE_FAILED))
        else:
            self.connection.server.pubsub.publish(self._messages, partial(self.resolve, result, self.commit_reply))


class RepeatedCommand(AtomicCommand):
    """A `Repeated` removal, which runs in parts until it is done. Their replies are summed, and later commands wait."""

    __slots__ = ("_part_reply", "_replies")

    def __init__(self, connection: RespConnection, repeated: Repeated) -> None:
        super().__init__(connection, repeated)
        self._replies: list[bytes] = []

    def run(self, state: State) -> Writes:
        """Remove as many of the remaining elements as fit into one step, and return the writes.

        The reply is known only when the last of these steps has run.
        """
        writes = super().run(state)
        self._part_reply = self.commit_reply
        if self._is_unfinished or self._replies:
            is_complete = not self._is_unfinished and self._part_reply[:1] == b":"
            self.commit_reply = sum_of([*self._replies, self._part_reply]) if is_complete else UNKNOWN_REPLY
        return writes

    def finish(self, result: Result) -> None:
        """Submit this command again if it has more elements to remove; reply if it is done or has failed."""
        is_committed = result.outcome is Outcome.COMMITTED
        reply = self._part_reply if is_committed else refusal(self.connection.node, result)
        if reply[:1] == b"-":
            self.connection.has_failed_write = True
            # The code of the error stays, because clients retry or fail over on it.
            self.fill(error(f"{reply[1:].split()[0].decode()} {PARTLY_REMOVED}") if self._replies else reply)
        elif self._is_unfinished:
            self._replies.append(reply)
            self.connection.node.submit(self.connection.lane, self, is_limited=False)
        else:
            self.resolve(result, self.commit_reply)


class _EarlierView(Draft):
    """A draft that shows some keys as they were before an entry. Work that needs any other key raises `Aborted`."""

    def __init__(self, connection: RespConnection, rows: dict[str, Row | None]) -> None:
        super().__init__(connection)
        self._earlier_rows = rows

    def find(self, key: str) -> Row | None:
        if key not in self._earlier_rows:
            raise Aborted(READ_AGAIN)
        return self._earlier_rows[key]


class PipelinedRead(AtomicCommand):
    """A read between two writes of a pipeline, which the executor runs in order with them.

    It sees the earlier writes of its batch. If the batch fails, the read does not, but runs again without it.
    """

    __slots__ = ("_committed_rows",)
    is_rewindable = True

    def __init__(self, connection: RespConnection, command: CommandSpec, arguments: list[bytes]) -> None:
        keys = list(map(connection.view.name_of, command.keys_in(arguments)))
        super().__init__(connection, Atomic(keys, partial(Draft.reply, command=command, arguments=arguments)))
        self._committed_rows: dict[str, Row | None] | None = None

    def run(self, state: State) -> Writes:
        """Run the read with the earlier writes of the batch, and keep its keys' rows from before that batch."""
        super().run(state)
        self._committed_rows = {key: self.connection.view.find(key) for key in self.keys}
        self.needs_confirmation = False
        return ()

    def finish(self, result: Result) -> None:
        """Send the reply. If the batch that the read has seen did not commit, first run the read again without it."""
        if result.outcome is Outcome.COMMITTED:
            self.fill(self.commit_reply)
            return
        if self.reply is not None:  # An earlier read of the refused lane has rewound the pipeline.
            return
        if (circuit := self.connection.lane.circuit) is not None and not circuit.is_live:
            self.fill(b"")
            return
        # The node may show an entry of unknown outcome by now, and with it the writes that follow this read.
        node, is_unknown = self.connection.node, result.outcome is Outcome.UNKNOWN
        draft = _EarlierView(self.connection, self._committed_rows or {}) if is_unknown else Draft(self.connection)
        reply, _ = draft.run(self._work)
        reply = charge_reply(self.connection, error(READ_AGAIN) if is_unknown and draft.has_listed_keys else reply)
        if self.connection.proxied is not None:
            self.connection.proxied.circuit.correct(self, reply)
        if self._committed_rows is None:  # This read has not run, so neither have the commands behind it.
            rewind_if_over_budget(self)
        if node.is_syncing():
            node.when_synced(partial(self.fill, reply))
        else:
            self.fill(reply)
