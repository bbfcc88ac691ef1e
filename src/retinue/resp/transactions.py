"""MULTI, EXEC and WATCH. A transaction that writes is one command of the executor."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

from retinue.core.entries import Row
from retinue.core.events import Result
from retinue.node.batch import State
from retinue.node.commands import Writes
from retinue.node.watched_keys import WatchedKeys
from retinue.resp.keys import View, key_of
from retinue.resp.parser import ARGUMENT_OVERHEAD_BYTES
from retinue.resp.replies import NO_LIST, OK, REPLY_LIMIT_BYTES, CommandError, array, error
from retinue.resp.reply_budget import charge_reply
from retinue.resp.slots import Slot
from retinue.resp.writes import Changes, Steps, StoredValue, check_batch, content_for, stored_value_of, sum_of
from retinue.tokens import Role

if TYPE_CHECKING:
    from retinue.node.node import Node
    from retinue.resp.commands import Command
    from retinue.resp.connection import RespConnection


class Transaction:
    """The watched keys and queued commands of one connection."""

    def __init__(self, node: Node) -> None:
        self.begun = False
        """The client has sent MULTI."""
        self.failed = False
        """A command could not be queued, so none will run."""
        self.buffered_bytes = 0
        self._node = node
        self._commands: list[tuple[Command, list[bytes]]] = []
        self._watched = WatchedKeys()

    def add(self, command: Command, arguments: list[bytes], limit_bytes: int) -> None:
        """Queue a command. Raises `CommandError`."""
        self._hold(arguments, limit_bytes)
        self._commands.append((command, arguments))

    def watch(self, raw_key: bytes, view: View, limit_bytes: int) -> None:
        """Watch a key. Raises `CommandError`."""
        key = key_of(raw_key)
        if key not in self._watched.versions:
            self._hold([raw_key], limit_bytes)
            self._node.watch_key(self._watched, key, view.row(raw_key))

    def unwatch(self) -> None:
        """Unwatch all keys."""
        self._node.unwatch_keys(self._watched)

    def _hold(self, arguments: list[bytes], limit_bytes: int) -> None:
        size_bytes = sum(map(len, arguments)) + ARGUMENT_OVERHEAD_BYTES * len(arguments)
        if self.buffered_bytes + size_bytes > limit_bytes:
            raise CommandError(f"ERR a transaction has at most {limit_bytes} bytes (batch_limit_bytes)")
        self.buffered_bytes += size_bytes

    @property
    def queued(self) -> int:
        """The number of queued commands."""
        return len(self._commands)

    @property
    def argument_count(self) -> int:
        """The number of arguments of all queued commands."""
        return sum([len(arguments) for _, arguments in self._commands])

    @property
    def writes(self) -> bool:
        """Whether one of the commands may write."""
        return any(command.role is Role.WRITE for command, _ in self._commands)

    def keys(self) -> list[str]:
        """The keys that are watched, or named by a command."""
        keys = dict.fromkeys(self._watched.versions)
        for command, arguments in self._commands:
            for raw in command.keys_in(arguments):
                with suppress(CommandError):  # The command will reply with this error.
                    keys[key_of(raw)] = None
        return list(keys)

    def run(self, client: RespConnection, state: State | None = None) -> tuple[bytes, Writes]:
        """The reply of EXEC, and the last write of each key. Without a `state` the commands read what GET reads."""
        draft = _Draft(self._node, state)
        view, client.view = client.view, draft
        try:
            if self._watched.is_broken(self._node.replica.epoch, draft.find):
                return NO_LIST[client.protocol], ()
            reply = self._run_commands(client, draft)
            if len(draft.changed) > 1:
                size_bytes = sum([len(stored.value) for stored in draft.changed.values() if stored is not None])
                check_batch(client, len(draft.changed), size_bytes)
        except CommandError as failed:
            return error(str(failed)), ()
        finally:
            client.view = view
        return reply, [(key, content_for(stored)) for key, stored in draft.changed.items()]

    def _run_commands(self, client: RespConnection, draft: _Draft) -> bytes:
        replies, size_bytes = [], 0
        for command, arguments in self._commands:
            replies.append(draft.reply(client, command, arguments))
            size_bytes += len(replies[-1])
            if size_bytes > REPLY_LIMIT_BYTES:
                raise CommandError(f"ERR the replies have more than {REPLY_LIMIT_BYTES} bytes: nothing was written")
        return array(replies)


class ExecCommand(Slot):
    """The EXEC of a transaction that writes."""

    __slots__ = ("_commit_reply", "_transaction", "keys")
    reads = True

    def __init__(self, connection: RespConnection, transaction: Transaction) -> None:
        super().__init__(connection)
        self.keys = transaction.keys()
        self._transaction = transaction
        self._commit_reply = b""

    def run(self, state: State) -> Writes:
        """Run all commands."""
        reply, writes = self._transaction.run(self.connection, state)
        self._commit_reply = charge_reply(self.connection, reply)
        return writes

    def finish(self, result: Result) -> None:
        """Reply."""
        self._transaction.unwatch()
        self.settle(result, self._commit_reply)


class _Draft(View):
    """The view inside a transaction: its own changes over the state in which it runs."""

    def __init__(self, node: Node, state: State | None) -> None:
        super().__init__(node)
        self._state = state
        self.changed: dict[str, StoredValue | None] = {}

    def find(self, key: str) -> Row | None:
        if self._state is None:
            return super().find(key)
        if key not in self.changed:
            return self._state.get(key)
        row = self._row(key)
        return None if row is None or 0 < row.expires_ms <= self._state.now_ms else row

    def _row(self, key: str) -> Row | None:
        if key in self.changed:
            stored = self.changed[key]
            return None if stored is None else Row(0, 0, *stored)
        return super()._row(key) if self._state is None else self._state.stored(key)

    def _untrusted(self) -> list[str]:
        return list({*super()._untrusted(), *self.changed, *(self._state.batch.contents if self._state else ())})

    def reply(self, client: RespConnection, command: Command, arguments: list[bytes]) -> bytes:
        """Run a command and return its reply."""
        try:
            # The client's token may have lost the role since the command was queued.
            command.allow(client.role)
            result = command.run(client, arguments)
            assert result is not None, "a command with a deferred reply is never queued"
            return result if isinstance(result, bytes) else self._write(result)
        except CommandError as failed:
            return error(str(failed))

    def _write(self, wanted: Changes | Steps) -> bytes:
        if not isinstance(wanted, Steps):
            self.changed |= {
                change.key: StoredValue(change.value, change.encoding, change.expires_ms) for change in wanted
            }
            return OK
        replies = []
        for key in wanted.keys:
            before = stored_value_of(self.find(key))
            reply, after = wanted.step(before)
            if after is not before:
                self.changed[key] = after
            replies.append(reply)
        return sum_of(replies)
