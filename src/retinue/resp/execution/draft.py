"""Atomic work on several keys: a transaction, a script, or a command such as `RENAME`.

The work runs against a *draft*, its own changes over the state. The executor then writes the last change of each key as
part of one entry.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from functools import partial
from itertools import chain
from typing import TYPE_CHECKING

import msgspec

from retinue.core.collection import ELEMENT_BYTES
from retinue.core.containers import garbage
from retinue.core.entries import CollectionRow, Row
from retinue.core.events import Outcome, Result
from retinue.core.names import TAKEN_JOBS_NAME
from retinue.node.limits import ITEM_BYTES, LONG_ITEMS, WORKER_KEYS
from retinue.node.ttl import alive
from retinue.node.writes.batch import State
from retinue.node.writes.commands import Lane, Writes
from retinue.resp.connections.reply_budget import SMALL_REPLY_BYTES, TOO_MANY_REPLIES, charge_reply
from retinue.resp.connections.slots import Slot
from retinue.resp.execution.step_clock import StepClock
from retinue.resp.execution.writes import (
    Changes,
    KeySteps,
    StoredValue,
    check_batch,
    content_for,
    stored_value_of,
    sum_of,
)
from retinue.resp.keys import View
from retinue.resp.protocol.replies import OK, WRONG_TYPE, CommandError, StepTooLarge, error, refusal
from retinue.resp.pubsub import EARLIER_WRITE_FAILED, Message, Outbox

if TYPE_CHECKING:
    from retinue.resp.client_state import ClientState
    from retinue.resp.commands import CommandSpec
    from retinue.resp.connections.connection import RespConnection

PARTLY_REMOVED = "this removal exceeds one entry, and only some of it was done: send it again"

KEY_S = 1e-5
"""The time of the work counts towards a step of the executor like one key for each such span."""


class Aborted(Exception):
    """The work ends with this error as its only reply, and writes nothing."""


class Atomic(msgspec.Struct, frozen=True):
    """A command that works on a draft, and returns its reply. It may use more keys than these."""

    keys: list[str]
    work: Callable[[Draft], bytes]


class Repeated(Atomic, frozen=True):
    """A removal that may exceed one step. Outside transactions and scripts, it runs again while `is_unfinished`."""


class Draft(View):
    """The view of atomic work, for which time stands still.

    Without a `state` it reads what `GET` reads, and must not be changed.
    """

    def __init__(self, client: ClientState, state: State | None = None) -> None:
        super().__init__(client.node, client.view.database)
        self.client = client
        self.used: dict[str, None] = {}
        """The keys that were read or changed."""
        self.has_listed_keys = False
        self.clock = StepClock(client.node.limits, client.node.announce_long_step)
        self.outbox = Outbox()
        """The messages to send if the work commits."""
        begun_ns = time.time_ns()
        self.now_ns, self.now_ms = lambda: begun_ns, lambda: begun_ns // 1_000_000
        self.is_writable = state is not None
        self.changed_elements = 0
        self.taken: list[bytes] = []
        """The elements that were removed from lists and sorted sets, and may be jobs."""
        self.is_unfinished = False
        """See `Repeated`."""
        self._state = state
        self._now_ms = self.now_ms() if state is None else state.now_ms
        self._changed: dict[str, StoredValue | None] = {}
        self._changed_bytes = self._key_bytes = self._patched_keys = 0

    def run(self, work: Callable[[Draft], bytes]) -> tuple[bytes, Writes]:
        """The reply of `work`, and the last write of each key."""
        client = self.client
        view, client.view = client.view, self
        try:
            reply = work(self)
            self.check()
        except (Aborted, CommandError) as failed:
            self.outbox.messages.clear()
            for stored in self._changed.values():
                if stored is not None and stored.patch is not None:
                    stored.patch.base.open()  # Undo a large patch now, while the step is announced.
            return error(str(failed)), ()
        finally:
            client.view = view
        return reply, [(key, content_for(stored)) for key, stored in self._changed.items()]

    def check(self) -> None:
        """Announce the work if it is long. Raises `CommandError` beyond a limit."""
        if self.clock.is_over():
            raise StepTooLarge(self.clock.error)
        if garbage and self.clock.is_long:
            garbage.clear()  # No task frees it until the work ends.
        limits = self.limits
        held_bytes = self._key_bytes + self._changed_bytes + ITEM_BYTES * self.changed_elements
        if held_bytes + self.outbox.size_bytes > limits.step_bytes:
            raise StepTooLarge(f"ERR {limits.memory_error}")
        if (keys := len(self._changed)) <= limits.batch_keys and self._changed_bytes <= limits.batch_bytes:
            return
        if keys > 1 or self.changed_elements > 1:
            is_worker = self.changed_elements and 1 < keys <= WORKER_KEYS and self._changed_bytes < limits.worker_bytes
            if not is_worker:  # Under an operator's `batch_limit`, a collection counts half.
                check_batch(self.client, keys - self._patched_keys // 2, self._changed_bytes)

    # --- reading ---

    def find(self, key: str) -> Row | None:
        """The row of a key. No value expires while the work runs."""
        if key not in self.used:
            self.used[key] = None
            self._key_bytes += len(key) + ITEM_BYTES
        if key in self._changed:
            row = self._row(key)
            return None if row is None or 0 < row.expires_ms <= self._now_ms else row
        if self._state is None:
            return alive(self._replica, key, super()._row(key), self._now_ms)
        return self._state.get(key)

    def get(self, key: str) -> StoredValue | None:
        """The stored value of a key."""
        return stored_value_of(self.find(key))

    def candidates(self, prefix: bytes) -> Iterable[str]:
        """Every key with `prefix` that may exist, perhaps twice. Until the index is built, this passes over all."""
        if not self._rows.is_sorted:
            self._node.start_index()
            if len(self._rows) > LONG_ITEMS:
                self.clock.announce()
        keys = chain(self._rows.keys_of(self.database, prefix), self._untrusted())
        return (key for key in keys if self.key_of(key).startswith(prefix))

    def _row(self, key: str) -> Row | None:
        if key in self._changed:
            stored = self._changed[key]
            if stored is not None and stored.patch is not None:
                return CollectionRow(0, 0, b"", stored.encoding, stored.expires_ms, collection=stored.patch.collection)
            return None if stored is None else Row(0, 0, stored.value, stored.encoding, stored.expires_ms)
        return super()._row(key) if self._state is None else self._state.stored(key)

    def _untrusted(self) -> list[str]:
        self.has_listed_keys = True
        batch = self._state.batch.contents if self._state else ()
        return self.database.among({*super()._untrusted(), *self._changed, *batch})

    # --- writing ---

    def put(self, key: str, stored: StoredValue | None) -> None:
        """Change a key; `None` deletes it. A patch that is not fresh must build on what the key has."""
        if (before := self._changed.get(key)) is not None:
            self._changed_bytes -= len(before.value)
        if stored is not None and (patch := stored.patch) is not None:
            self._patched_keys += key not in self._changed
            self.changed_elements += len(patch.changes)
            self._changed_bytes += patch.size_bytes - ELEMENT_BYTES[stored.encoding] * len(patch.changes)
            if before is not None and before.patch is not None and not patch.is_fresh:
                before.patch.absorb(patch)
                stored = msgspec.structs.replace(stored, patch=before.patch)
        elif stored is not None:
            self._changed_bytes += len(stored.value)
        self._changed[key] = stored
        if key not in self.used:
            self.used[key] = None
            self._key_bytes += len(key) + ITEM_BYTES

    def take(self, elements: list[bytes]) -> None:
        """Note elements that the client takes, and may record or put back."""
        self.taken += elements
        self.limits.allow_return(max(map(len, elements)))

    def report_taken(self, lane: Lane) -> None:
        """Tell the reserve what the work has taken. If it saves the ids, their list is a key of the work."""
        if self._node.note_taken(lane, self.taken):
            self.used[TAKEN_JOBS_NAME] = None

    def reply(self, command: CommandSpec, arguments: list[bytes]) -> bytes:
        """Run a command and return its reply."""
        try:
            # The client's token may have lost the role since the command was queued.
            command.allow(self.client.role)
            result = command.run(self.client, arguments)
            if isinstance(result, bytes):
                return result
            if isinstance(result, Atomic):
                return result.work(self)
            assert isinstance(result, (tuple, KeySteps)), "a flush or a deferred reply is never run here"
            return self._write(result)
        except StepTooLarge as failed:
            raise Aborted(str(failed)) from None
        except CommandError as failed:
            return error(str(failed))

    def _write(self, wanted: Changes | KeySteps) -> bytes:
        if not isinstance(wanted, KeySteps):
            for change in wanted:
                self.put(change.key, StoredValue(change.value, change.encoding, change.expires_ms))
            return OK
        replies = []
        for key in wanted.keys:
            before = self.get(key)
            if wanted.needs_string and before is not None and before.patch is not None:
                raise CommandError(WRONG_TYPE)
            reply, after = wanted.step(before)
            if after is not before:
                self.put(key, after)
            replies.append(reply)
        return sum_of(replies)


class AtomicCommand(Slot):
    """Atomic work as the executor runs it."""

    __slots__ = ("_commit_reply", "_has_writes", "_is_unfinished", "_messages", "_work", "keys", "needs_confirmation")
    reads = True

    def __init__(self, connection: RespConnection, atomic: Atomic) -> None:
        super().__init__(connection)
        self.keys = list(dict.fromkeys(atomic.keys))
        self._work = atomic.work
        self._commit_reply = b""
        self._messages: list[Message] = []
        self._has_writes = self._is_unfinished = self.needs_confirmation = False

    def run(self, state: State) -> Writes:
        """Do the work, and add the keys that it turned out to use."""
        connection, draft = self.connection, Draft(self.connection, state)
        reply, writes = draft.run(self._work)
        if draft.taken and writes:
            draft.report_taken(connection.lane)
        self.keys = list(dict.fromkeys(self.keys) | draft.used)
        self.needs_confirmation = bool(self.keys) or draft.has_listed_keys  # `PUBLISH` depends on no key.
        outbox, self._is_unfinished = draft.outbox, draft.is_unfinished
        state.work = int((time.monotonic() - draft.clock.begun_s) / KEY_S)
        if len(reply) + outbox.size_bytes > SMALL_REPLY_BYTES:
            if connection.reply_budget.held_bytes > draft.limits.reply_bytes:
                self._commit_reply, self._messages = TOO_MANY_REPLIES, []
                return ()
            reply = charge_reply(connection, reply, outbox.size_bytes)
        self._commit_reply, self._messages, self._has_writes = reply, outbox.messages, bool(writes)
        return writes

    def finish(self, result: Result) -> None:
        """Deliver the messages, and reply."""
        if not self._messages or result.outcome is not Outcome.COMMITTED:
            self.resolve(result, self._commit_reply)
        elif self.connection.has_failed_write:  # One that was refused alone, in the same batch.
            self.resolve(result, self._commit_reply if self._has_writes else error(EARLIER_WRITE_FAILED))
        else:
            self.connection.server.pubsub.publish(self._messages, partial(self.resolve, result, self._commit_reply))


class RepeatedCommand(AtomicCommand):
    """A `Repeated` removal. Its replies are summed, and later commands must wait for it."""

    __slots__ = ("_replies",)

    def __init__(self, connection: RespConnection, repeated: Repeated) -> None:
        super().__init__(connection, repeated)
        self._replies: list[bytes] = []

    def finish(self, result: Result) -> None:
        """Run again, or reply."""
        is_committed = result.outcome is Outcome.COMMITTED
        reply = self._commit_reply if is_committed else refusal(self.connection.node, result)
        if reply[:1] == b"-":
            self.connection.has_failed_write = True
            # The code of the error stays, because clients retry or fail over on it.
            self.fill(error(f"{reply[1:].split()[0].decode()} {PARTLY_REMOVED}") if self._replies else reply)
        elif self._is_unfinished:
            self._replies.append(reply)
            self.connection.node.submit(self.connection.lane, self, is_limited=False)
        else:
            self.resolve(result, sum_of([*self._replies, reply]))
