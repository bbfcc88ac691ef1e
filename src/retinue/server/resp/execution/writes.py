"""Redis write commands as the executor runs them (`node/writes/executor.py`). Each is also the slot of its reply."""

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

import msgspec

from retinue.core.entries import Change, CollectionRow, Content, Encoding, RichValue, Row, content_of
from retinue.core.events import Result
from retinue.core.keyspace.collection import HASH, Patch
from retinue.core.keyspace.names import Database
from retinue.node.limits import ITEM_BYTES
from retinue.node.writes.batch import State, patch_content
from retinue.node.writes.commands import LARGE_BYTES, Writes
from retinue.plumbing import clock
from retinue.server.resp.connections.reply_budget import BUDGET_BYTES, SMALL_REPLY_BYTES, TOO_MANY_REPLIES, charge_reply
from retinue.server.resp.connections.rewind import rewind_if_over_budget
from retinue.server.resp.connections.slots import Slot
from retinue.server.resp.protocol.replies import OK, WRONG_TYPE, CommandError, error, integer
from retinue.server.resp.slowlog import LARGE_WRITE_BYTES, UNTIL_REPLY

if TYPE_CHECKING:
    from retinue.server.resp.client_state import ClientState
    from retinue.server.resp.connections.connection import RespConnection


class StoredValue(msgspec.Struct, frozen=True, gc=False):
    """A key's value, with its encoding and expiry timestamp."""

    value: bytes
    encoding: int = int(Encoding.RAW)
    expires_ms: int = 0
    patch: Patch | None = None
    """For a collection: its changes, with the collection that they give. `value` is empty then."""


Changes = tuple[Change, ...]

Modifier = Callable[[StoredValue | None], tuple[bytes, StoredValue | None]]
"""The function of a read-modify-write command: it maps a key's stored value to the reply and the new value.

If nothing is to be written, the new value is the very object that it was given. It has no side effects.
"""


class ReadModifyWrite(msgspec.Struct, frozen=True):
    """A command that applies `modify` to the value of each key. With several keys, the integer replies are summed."""

    keys: list[str]
    modify: Modifier
    needs_string: bool = False
    """Whether a key that holds a collection gets a `WRONGTYPE` error."""


class FlushAll(msgspec.Struct, frozen=True):
    """A command that deletes all keys, or all of one database."""

    database: Database | None = None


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
    """The reply of a command from its replies for each key or part: the only one, or the sum of the integers."""
    return replies[0] if len(replies) == 1 else integer(sum([int(reply[1:]) for reply in replies]))


def check_batch(client: ClientState, keys: int, size_bytes: int) -> None:
    """Raise `CommandError` if a write of this size exceeds the operator's `batch_limit` or `batch_limit_bytes`."""
    limits, settings = client.node.limits, client.node.settings
    if keys > limits.batch_keys:
        raise CommandError(f"ERR a batch has at most {settings.batch_limit} keys (batch_limit)")
    if size_bytes > limits.batch_bytes:
        raise CommandError(f"ERR a batch has at most {settings.batch_limit_bytes} bytes (batch_limit_bytes)")


class PutCommand(Slot):
    """A blind write: stores values regardless of the current ones."""

    __slots__ = ("_writes", "keys")
    reads = needs_confirmation = False
    commit_reply = OK

    def __init__(self, connection: RespConnection, changes: Changes) -> None:
        self.connection = connection
        self.reply = None
        self.keys, size_bytes = [], 0
        for change in changes:
            self.keys.append(change.key)
            size_bytes += len(change.value) + ITEM_BYTES
        self.work_s = UNTIL_REPLY if size_bytes > LARGE_WRITE_BYTES else 0.0
        self._writes = [
            (each.key, content_for(StoredValue(each.value, each.encoding, each.expires_ms))) for each in changes
        ]

    def run(self, state: State) -> Writes:
        """Return the writes of the command, which do not depend on `state`."""
        return self._writes

    finish = Slot.resolve


class ReadModifyWriteCommand(Slot):
    """A `ReadModifyWrite` as the executor runs it: it reads each of its keys once, and may write it."""

    __slots__ = ("_modify", "_needs_string", "commit_reply", "keys")
    reads = needs_confirmation = True

    def __init__(self, connection: RespConnection, work: ReadModifyWrite) -> None:
        self.connection = connection
        self.reply, self.work_s = None, 0.0
        self.keys = work.keys if len(work.keys) == 1 else list(dict.fromkeys(work.keys))
        self._needs_string = work.needs_string
        self._modify = work.modify
        self.commit_reply = b""
        """The reply to send if the entry with this command's writes commits."""

    def run(self, state: State) -> Writes:
        """Apply the modifier to each key, keep the reply for the commit, and return the writes."""
        begun_s = clock.node_s()
        if len(self.keys) == 1:
            key = self.keys[0]
            row = state.get(key)
            if row is not None and row.encoding >= HASH and self._needs_string:
                self.commit_reply = error(WRONG_TYPE)
                return ()
            before = None if row is None else stored_value_of(row)
            self.commit_reply, after = self._modify(before)
            if len(self.commit_reply) > SMALL_REPLY_BYTES:
                if self.connection.reply_budget.held_bytes > BUDGET_BYTES + self.connection.limits.reply_bytes:
                    self.commit_reply = TOO_MANY_REPLIES
                    return ()
                self.commit_reply = charge_reply(self.connection, self.commit_reply)
                rewind_if_over_budget(self)
            is_large = after is not before and after is not None and len(after.value) > LARGE_WRITE_BYTES
            self.work_s += UNTIL_REPLY if is_large else clock.node_s() - begun_s
            return () if after is before else ((key, content_for(after)),)
        replies, writes = [], []
        for key in self.keys:
            before = stored_value_of(state.get(key))
            reply, after = self._modify(before)
            replies.append(reply)
            if after is not before:
                writes.append((key, content_for(after)))
        self.commit_reply = sum_of(replies)
        self.work_s += UNTIL_REPLY if ITEM_BYTES * len(writes) > LARGE_WRITE_BYTES else clock.node_s() - begun_s
        return writes

    def finish(self, result: Result) -> None:
        """Send the reply from the command's last `run` if its entry has committed, and otherwise the entry's error."""
        self.resolve(result, self.commit_reply)
