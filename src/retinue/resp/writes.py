"""Redis write commands as the executor runs them (`node/writes/executor.py`). Each is also the slot of its reply."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

import msgspec

from retinue.core.collection import HASH, Patch
from retinue.core.entries import Change, CollectionRow, Content, Encoding, RichValue, Row, content_of
from retinue.core.events import Outcome, Result
from retinue.node.writes.batch import State, patch_content
from retinue.node.writes.commands import LARGE_BYTES, Writes
from retinue.resp.replies import REPLY_LIMIT_BYTES, WRONG_TYPE, CommandError, error, integer
from retinue.resp.reply_budget import SMALL_REPLY_BYTES, TOO_MANY_REPLIES, charge_reply
from retinue.resp.slots import Slot

if TYPE_CHECKING:
    from retinue.resp.client_state import ClientState
    from retinue.resp.connection import RespConnection

PARTLY_WRITTEN = "this command runs in parts, and only some were written: send it again"


class StoredValue(msgspec.Struct, frozen=True, gc=False):
    """A key's value, with its encoding and expiry timestamp."""

    value: bytes
    encoding: int = int(Encoding.RAW)
    expires_ms: int = 0
    patch: Patch | None = None
    """Of a collection, whose `value` is empty: what is to be written, and the outcome."""


Changes = tuple[Change, ...]

KeyStep = Callable[[StoredValue | None], tuple[bytes, StoredValue | None]]
"""One command on one key: maps the stored value to the reply and the new stored value.

It returns the identical object if nothing is to be written, and has no side effects.
"""


class KeySteps(msgspec.Struct, frozen=True):
    """A read-modify-write command: one step, applied to each key. With several keys, the integer replies are summed."""

    keys: list[str]
    step: KeyStep
    needs_string: bool = False
    """Whether a collection is an error."""


WRONG_TYPE_REPLY = error(WRONG_TYPE)


class FlushAll:
    """A command that deletes all keys."""


def stored_value_of(row: Row | None) -> StoredValue | None:
    """The stored value of a row."""
    if row is None:
        return None
    if row.encoding >= HASH and isinstance(row, CollectionRow):
        return StoredValue(b"", row.encoding, row.expires_ms, Patch(row.collection))
    return StoredValue(row.value, row.encoding, row.expires_ms)


def content_for(stored: StoredValue | None) -> Content:
    """Convert a stored value to its form in a batch."""
    if stored is None:
        return None
    if stored.patch is not None:
        return patch_content(stored.patch, stored.expires_ms)
    if len(stored.value) >= LARGE_BYTES:  # As text it would be copied twice, and JSON could make it six times as long.
        return RichValue("", stored.value, stored.encoding, stored.expires_ms)
    return content_of(stored.value, stored.encoding, stored.expires_ms)


def sum_of(replies: Sequence[bytes]) -> bytes:
    """The reply of a command, from the replies of its steps."""
    return replies[0] if len(replies) == 1 else integer(sum([int(reply[1:]) for reply in replies]))


def check_batch(client: ClientState, keys: int, size_bytes: int) -> None:
    """Raise `CommandError` if one batch cannot write so much."""
    settings = client.node.settings
    if keys > settings.batch_limit:
        raise CommandError(f"ERR a batch has at most {settings.batch_limit} keys (batch_limit)")
    if size_bytes > settings.batch_limit_bytes:
        raise CommandError(f"ERR a batch has at most {settings.batch_limit_bytes} bytes (batch_limit_bytes)")


class PutCommand(Slot):
    """A blind write: stores values regardless of the current ones."""

    __slots__ = ("_writes", "keys")
    reads = needs_confirmation = False

    def __init__(self, connection: RespConnection, changes: Changes) -> None:
        self.connection = connection
        self.reply = None
        self.keys = [change.key for change in changes]
        self._writes = [(each.key, content_of(each.value, each.encoding, each.expires_ms)) for each in changes]

    def run(self, state: State) -> Writes:
        """Return the values."""
        return self._writes

    finish = Slot.resolve


class StepsCommand(Slot):
    """Reads each of its keys once, and may write it."""

    __slots__ = ("_needs_string", "_step", "commit_reply", "keys")
    reads = needs_confirmation = True

    def __init__(self, connection: RespConnection, keys: list[str], step: KeyStep, needs_string: bool = False) -> None:
        self.connection = connection
        self.reply = None
        self.keys = keys
        self._needs_string = needs_string
        self._step = step
        self.commit_reply = b""
        """The reply if the entry commits."""

    def run(self, state: State) -> Writes:
        """Run the step on each key."""
        if len(self.keys) == 1:
            key = self.keys[0]
            row = state.get(key)
            if row is not None and row.encoding >= HASH and self._needs_string:
                self.commit_reply = WRONG_TYPE_REPLY
                return ()
            before = None if row is None else stored_value_of(row)
            self.commit_reply, after = self._step(before)
            if len(self.commit_reply) > SMALL_REPLY_BYTES:
                if self.connection.reply_budget.held_bytes > REPLY_LIMIT_BYTES:
                    self.commit_reply = TOO_MANY_REPLIES
                    return ()
                self.commit_reply = charge_reply(self.connection, self.commit_reply)
            return () if after is before else ((key, content_for(after)),)
        replies, writes = [], []
        for key in self.keys:
            before = stored_value_of(state.get(key))
            reply, after = self._step(before)
            replies.append(reply)
            if after is not before:
                writes.append((key, content_for(after)))
        self.commit_reply = sum_of(replies)
        return writes

    def finish(self, result: Result) -> None:
        """Reply."""
        self.resolve(result, self.commit_reply)


class Parts:
    """The outcome of a command that commits in several parts. The part that ends last replies for all."""

    def __init__(self, count: int) -> None:
        self._count = count
        self._ended: list[tuple[Result, bytes]] = []

    def finish(self, slot: Slot, result: Result, reply: bytes) -> None:
        """Note the end of a part. After the last, reply with the sum, or with an error if a part has failed."""
        ended = self._ended
        ended.append((result, reply))
        if len(ended) < self._count:
            slot.fill(b"", result.version if result.outcome is Outcome.COMMITTED else 0)
            return
        replies = [reply for each, reply in ended if each.outcome is Outcome.COMMITTED]
        failures = [each for each, _ in ended if each.outcome is not Outcome.COMMITTED]
        errors = [each for each in replies if each[:1] == b"-"]
        has_written = any(each[:1] != b"-" and each != integer(0) for each in replies)
        if unknown := [each for each in failures if each.outcome is Outcome.UNKNOWN]:
            slot.resolve(unknown[0])
        elif failures:
            slot.resolve(failures[0])
            if has_written and slot.reply:  # Its code stays, because clients retry or fail over on it.
                slot.fill(error(f"{slot.reply[1:].split()[0].decode()} {PARTLY_WRITTEN}"))
        elif errors:
            slot.resolve(result, error(f"ERR {PARTLY_WRITTEN}") if has_written else errors[0])
        else:
            slot.resolve(result, sum_of(replies))


class _Chunk(StepsCommand):
    """A part of a command with more keys than a batch may have."""

    __slots__ = ("_parts",)

    def __init__(self, connection: RespConnection, keys: list[str], step: KeyStep, parts: Parts) -> None:
        super().__init__(connection, keys, step)
        self._parts = parts

    def finish(self, result: Result) -> None:
        """See `Parts`."""
        self._parts.finish(self, result, self.commit_reply)


def commands_for(connection: RespConnection, steps: KeySteps) -> list[StepsCommand]:
    """One atomic command; several if there are more keys than `batch_limit`."""
    keys, limit = list(dict.fromkeys(steps.keys)), connection.node.settings.batch_limit
    if len(keys) <= limit:
        return [StepsCommand(connection, keys, steps.step)]
    starts = range(0, len(keys), limit)
    parts = Parts(len(starts))
    return [_Chunk(connection, keys[start : start + limit], steps.step, parts) for start in starts]
