"""Clients that are blocked in a pop, or in a read of streams.

`node/writes/waiters.py` decides when they run on the leader, and `node/key_changes.py` on a follower.
"""

import asyncio
import math
from collections.abc import Callable
from typing import TYPE_CHECKING

from retinue.core.events import Result
from retinue.node.writes.batch import State
from retinue.node.writes.pop_receipts import Popped
from retinue.node.writes.waiters import DEPOSED, NO_ROOM, Found, Waiter
from retinue.plumbing import clock
from retinue.server.resp.connections.slots import DeferredSlot
from retinue.server.resp.execution.draft import Atomic, Draft
from retinue.server.resp.keys import ReplyTask
from retinue.server.resp.protocol.replies import NO_LIST

if TYPE_CHECKING:
    from retinue.server.resp.connections.connection import RespConnection

Taken = tuple[bytes, Popped | None]
"""The result of a successful attempt: the reply, and the popped elements if they need a pop receipt."""

Attempt = Callable[[Draft], Taken | None]
"""A function that tries a blocking command once. It returns `None` if there is nothing to take yet."""


class Blocking(Atomic, frozen=True):
    """A command that waits until one of its keys has elements, such as `BLPOP`.

    In a transaction or script it does not wait: only its `work` runs.
    """

    attempt: Attempt
    type: int
    timeout_s: float
    """How long the command may wait; 0 means for ever."""
    read: Callable[[], ReplyTask] | None = None
    """For `XREAD`: a function that tries the read outside the executor. Its reply is empty if there is no entry yet."""
    after_id: int = 0
    """If not 0, a stream has nothing for this command until it has an entry with a higher id."""
    group: bytes | None = None
    """The consumer group that `XREADGROUP` reads."""
    pop_reply: Callable[[Draft, Popped], bytes] | None = None
    """For a pop: a function that builds the reply from the elements that were taken."""
    resolved: Callable[[], list[bytes]] | None = None
    """For `XREAD`: a function that returns the request with the ids that `$` and `+` stand for now."""


class BlockedCommand(DeferredSlot):
    """A blocking command that has begun."""

    __slots__ = ("_attempt", "_popped", "_timer", "_waiter", "commit_reply", "ends_s")

    def __init__(self, connection: RespConnection, blocking: Blocking) -> None:
        super().__init__(connection)
        self._attempt = blocking.attempt
        self.commit_reply = b""
        self._popped: Popped | None = None
        self._waiter: Waiter | None = None
        timeout_s = blocking.timeout_s
        self.ends_s = clock.node_s() + (timeout_s or math.inf)
        self._timer = connection.server.loop.call_later(timeout_s, self._time_out) if timeout_s else None

    def begin(self, blocking: Blocking) -> None:
        """Make the first attempt, after the earlier writes of the connection."""
        client = self.connection
        client.blocked = self
        client.add_slot(self, is_barrier=True)
        waiter = client.node.begin_waiting(client.lane, self, client.id, blocking.keys, blocking.type)
        waiter.after_id, waiter.is_pop = blocking.after_id, blocking.pop_reply is not None
        waiter.group = blocking.group
        self._waiter = waiter if client.blocked is self else None  # The command may have been refused at once.
        if self.is_abandoned:
            self.give_up()

    @property
    def is_abandoned(self) -> bool:
        """Whether the client is gone. As in Redis, a client that has ended its input counts as gone."""
        return self.connection.input_closed or self.connection.transport.is_closing()

    def attempt(self, state: State) -> Found | None:
        """Try the command in the executor, and keep its reply. Returns `None` if it must go on waiting."""
        if self.connection.closing:
            return None
        draft = Draft(self.connection, state)
        self.commit_reply, writes = draft.run(self._work)
        self.work_s += draft.checked_s - draft.begun_s
        if not (self.commit_reply or writes):
            return None
        if draft.taken and writes:
            if self.connection.node.workers.must_hold_back(self.commit_reply, writes):
                return NO_ROOM
            draft.report_taken(self.connection.lane)
        return Found(list(draft.used), writes, self._popped if writes else None, keeps_waiting=not self.commit_reply)

    def _work(self, draft: Draft) -> bytes:
        reply, self._popped = self._attempt(draft) or (b"", None)
        return reply

    def _time_out(self) -> None:
        if self._waiter is not None:
            self._waiter.time_out()

    def give_up(self) -> None:
        """Stop waiting, because the connection ends."""
        if self._waiter is not None:
            self._waiter.give_up()

    def withdraw(self) -> None:
        """End the command before its first attempt."""
        if self._waiter is not None:
            self._waiter.end(None)

    def end(self, result: Result | None) -> None:
        """End the wait, and send the reply: a null if `result` is `None`.

        A node that stops leading closes the connection instead, because job workers reconnect then, but would exit on
        an error reply.
        """
        client = self.connection
        client.blocked = self._waiter = None  # The waiter refers to this command: only the GC would free them.
        if self._timer is not None:
            self._timer.cancel()
        if result is DEPOSED or (result is None and client.closing):
            client.end()
            self.fill(b"")
        elif result is None:
            self.fill(NO_LIST[client.protocol])
        else:
            self.resolve(result, self.commit_reply)


class BlockedRead:
    """A blocked `XREAD` on a node whose executor cannot run commands now, such as a follower.

    It goes on waiting if the node becomes the leader.
    """

    def __init__(self, connection: RespConnection, blocking: Blocking, read: Callable[[], ReplyTask]) -> None:
        self._connection = connection
        self._keys = blocking.keys
        self._raw_keys = [*map(connection.view.key_of, blocking.keys)]
        loop = connection.server.loop
        self._woken: asyncio.Future[None] = loop.create_future()
        self.ends_s = clock.node_s() + (blocking.timeout_s or math.inf)
        self._timer = loop.call_later(blocking.timeout_s, self.give_up) if blocking.timeout_s else None
        connection.node.key_changes.add(self._keys, self._wake)
        connection.start_task(self._reply(read))

    def _reply(self, read: Callable[[], ReplyTask]) -> ReplyTask:
        client = self._connection
        try:
            while client.blocked is self and not client.input_closed:
                yield self._woken
                self._woken = client.server.loop.create_future()
                self._follow_mark()
                if not client.closing and (reply := (yield from read())):
                    return reply
            return b"" if client.closing else NO_LIST[client.protocol]
        finally:
            self.give_up()

    def _follow_mark(self) -> None:
        """Wait under the new stored names of the keys, if those have changed during the wait.

        That happens when the node learns the cluster's mark, the prefix of the names outside database 0.
        """
        client = self._connection
        if client.blocked is self and (keys := [*map(client.view.name_of, self._raw_keys)]) != self._keys:
            client.node.key_changes.remove(self._keys, self._wake)
            client.node.key_changes.add(keys, self._wake)
            self._keys = keys

    def _wake(self) -> None:
        if not self._woken.done():
            self._woken.set_result(None)

    def give_up(self) -> None:
        """Stop waiting for entries, and wake the task that replies."""
        client = self._connection
        if client.blocked is self:
            client.blocked = None
            client.node.key_changes.remove(self._keys, self._wake)
            if self._timer is not None:
                self._timer.cancel()
            self._wake()
