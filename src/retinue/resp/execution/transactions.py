"""MULTI, EXEC and WATCH. A transaction that writes is one command of the executor."""

from __future__ import annotations

from typing import TYPE_CHECKING

from retinue.core.events import Outcome, Result
from retinue.core.names import Database
from retinue.node.limits import LONG_BYTES
from retinue.node.writes.watched_keys import WatchedKeys
from retinue.resp.execution.draft import Atomic, AtomicCommand, Draft
from retinue.resp.keys import View
from retinue.resp.protocol.parser import ARGUMENT_OVERHEAD_BYTES
from retinue.resp.protocol.replies import NO_LIST, CommandError, array, reply_too_large
from retinue.tokens import Role

if TYPE_CHECKING:
    from retinue.node.node import Node
    from retinue.resp.commands import CommandSpec
    from retinue.resp.connections.connection import RespConnection


class TransactionState:
    """The watched keys and queued commands of one connection."""

    def __init__(self, node: Node) -> None:
        self.begun = False
        """The client has sent MULTI."""
        self.failed = False
        """A command could not be queued, so none will run."""
        self.writes = False
        """One of the commands may write."""
        self.buffered_bytes = 0
        self.selects = False
        """One of the commands is `SELECT`."""
        self._selected: Database | None = None
        """The database at the end of the last run, if that was complete."""
        self._mark = ""
        """That of the first marked name among the watched keys."""
        self._node = node
        self._commands: list[tuple[CommandSpec, list[bytes]]] = []
        self._watched = WatchedKeys()

    def add(self, command: CommandSpec, arguments: list[bytes], limit_bytes: int) -> None:
        """Queue a command. Raises `CommandError`."""
        self._hold(arguments, limit_bytes)
        self._commands.append((command, arguments))
        self.selects |= command.name == "select"
        self.writes |= command.role is Role.WRITE

    def watch(self, raw_key: bytes, view: View, limit_bytes: int) -> None:
        """Watch a key. Raises `CommandError`."""
        key = view.name_of(raw_key)
        if key not in self._watched.versions:
            self._hold([raw_key], limit_bytes)
            if not self._mark and key.startswith(view.database.mark):
                self._mark = view.database.mark
            self._node.watch_key(self._watched, key, view.row(raw_key))

    def unwatch(self) -> None:
        """Unwatch all keys."""
        self._node.unwatch_keys(self._watched)

    def note_refusal(self) -> None:
        """The transaction was refused. If it records a popped job in a hash, as Celery does, the job goes back."""
        values = [arguments[-1] for command, arguments in self._commands if command.name == "hset"]
        self._node.give_back_recorded(values)

    def _hold(self, arguments: list[bytes], limit_bytes: int) -> None:
        size_bytes = sum(map(len, arguments)) + ARGUMENT_OVERHEAD_BYTES * len(arguments)
        if self.buffered_bytes + size_bytes > limit_bytes:
            setting = self._node.limits.setting_of(limit_bytes)
            raise CommandError(f"ERR a transaction has at most {limit_bytes} bytes ({setting})")
        self.buffered_bytes += size_bytes

    @property
    def queued(self) -> int:
        """The number of queued commands."""
        return len(self._commands)

    @property
    def has_only_scripts(self) -> bool:
        """Whether each queued command is a script."""
        return all(command.name in ("eval", "evalsha") for command, _ in self._commands)

    @property
    def argument_count(self) -> int:
        """The number of arguments of all queued commands."""
        return sum([len(arguments) for _, arguments in self._commands])

    def keys(self, view: View) -> list[str]:
        """The keys that are watched, or named by a command. Those after a `SELECT` are found by running it."""
        named = [view.name_of(raw) for command, arguments in self._commands for raw in command.keys_in(arguments)]
        return [*self._watched.versions, *named]

    def run(self, draft: Draft) -> bytes:
        """Run the commands unless a watched key has changed, and return the reply of EXEC."""
        if self.buffered_bytes > LONG_BYTES:
            draft.clock.announce()
        self._selected = None
        if self._mark not in ("", draft.database.mark) or self._watched.is_broken(self._node.cluster.epoch, draft.find):
            return NO_LIST[draft.client.protocol]
        replies, size_bytes = [], 0
        for command, arguments in self._commands:
            replies.append(draft.reply(command, arguments))
            draft.check()
            size_bytes += len(replies[-1])
            if size_bytes > draft.limits.reply_bytes:
                raise reply_too_large(draft.limits, "split the transaction")
        self._selected = draft.database
        return array(replies)

    def keep_database(self, connection: RespConnection) -> None:
        """The last run counts, and so does its `SELECT`."""
        if self._selected is not None:
            connection.view = connection.server.views[self._selected.number]


class ExecCommand(AtomicCommand):
    """The EXEC of a transaction that writes."""

    __slots__ = ("transaction",)

    def __init__(self, connection: RespConnection, transaction: TransactionState) -> None:
        super().__init__(connection, Atomic(transaction.keys(connection.view), transaction.run))
        self.transaction = transaction

    def finish(self, result: Result) -> None:
        """Reply."""
        self.transaction.unwatch()
        if result.outcome is Outcome.COMMITTED:
            self.transaction.keep_database(self.connection)
        else:
            self.transaction.note_refusal()
        super().finish(result)
