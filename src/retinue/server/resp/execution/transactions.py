"""MULTI, EXEC and WATCH. A transaction that writes is one command of the executor."""

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING

import msgspec

from retinue.core.events import Outcome, Result
from retinue.core.keyspace.names import Database
from retinue.node.writes.watched_keys import WatchedKeys, WatchedStream, stream_state
from retinue.server.resp.execution.atomic import AtomicCommand
from retinue.server.resp.execution.draft import Atomic, Draft
from retinue.server.resp.keys import View
from retinue.server.resp.protocol.parser import ARGUMENT_OVERHEAD_BYTES
from retinue.server.resp.protocol.replies import ERROR_BYTE, NO_LIST, CommandError, array, reply_too_large
from retinue.tokens import Role

if TYPE_CHECKING:
    from retinue.node.node import Node
    from retinue.server.resp.commands import CommandSpec
    from retinue.server.resp.connections.connection import RespConnection

_WRITE = Role.WRITE  # Each access to an enum member costs a lookup.

PORTABLE_KEYS, PORTABLE_LENGTH = 1000, 10_000
"""The most watched keys that a circuit takes to its next link, and the greatest total length of their names."""


class PortableWatch(msgspec.Struct, array_like=True):
    """What another leader needs to tell whether watched keys have been written. See `WatchedKeys`."""

    versions: dict[str, int]
    since: int
    mark: str


class TransactionState:
    """The watched keys and queued commands of one connection."""

    def __init__(self, node: Node) -> None:
        self.begun = False
        """Whether the client has sent MULTI."""
        self.failed = False
        """Whether a command could not be queued, so that none will run."""
        self.writes = False
        """Whether one of the queued commands may write."""
        self.buffered_bytes = 0
        self.commands: list[tuple[CommandSpec, list[bytes]]] = []
        self.argument_count = 0
        self.concerns_client = False
        """Whether a queued command, such as `SELECT`, may read or change the client's state.

        Later commands then wait.
        """
        self._selected: Database | None = None
        """The database that was selected at the end of the transaction's last run; `None` if that run broke off."""
        self._errors: list[bytes] = []
        """The error replies that the queued commands gave when they last ran."""
        self._mark = ""
        """The cluster's mark, if the stored name of a watched key begins with it; otherwise empty.

        The mark is the prefix of the names outside database 0; see `core/keyspace/names.py`.
        """
        self._node = node
        self._watched = WatchedKeys()

    def add(self, command: CommandSpec, arguments: list[bytes], limit_bytes: int) -> int:
        """Queue a command, and return the memory that it takes. Raises `CommandError`."""
        size_bytes = self._hold(arguments, limit_bytes)
        self.commands.append((command, arguments))
        self.argument_count += len(arguments)
        if command.role is _WRITE:
            self.writes = True
        elif not command.reads_keyspace:
            self.concerns_client = True
        return size_bytes

    def watch(self, raw_key: bytes, view: View, limit_bytes: int) -> None:
        """Watch a key. Raises `CommandError`."""
        key = view.name_of(raw_key)
        if key not in self._watched.versions and key not in self._watched.streams:
            self._hold([raw_key], limit_bytes)
            if not self._mark and key.startswith(view.database.mark):
                self._mark = view.database.mark
            row = view.row(raw_key)
            if row is not None and (state := stream_state(row)) is not None:
                self._watched.streams[key] = WatchedStream(row.version, state)
            else:
                self._node.watch_key(self._watched, key, row)

    @property
    def is_watching(self) -> bool:
        """Whether any key is watched."""
        return bool(self._watched.versions or self._watched.streams)

    @property
    def portable_watch(self) -> PortableWatch | None:
        """The watched keys with their versions, for the next link of a circuit.

        It is `None` if no key is watched, if too many are, or if one has been written.
        """
        watched = self._watched
        versions = watched.versions | {key: stream.version for key, stream in watched.streams.items()}
        if watched.is_dirty or not 0 < len(versions) <= PORTABLE_KEYS or sum(map(len, versions)) > PORTABLE_LENGTH:
            return None
        return PortableWatch(versions, watched.since, self._mark)

    def restore_watch(self, watch: PortableWatch) -> asyncio.Task[None]:
        """Watch again the keys that the client watched on an earlier link of its circuit.

        Returns a task that finishes checking whether they have changed. No EXEC may run before that task is done.
        """
        for key in watch.versions:
            self._node.watch_key(self._watched, key, None)
        self._watched.versions, self._mark = dict(watch.versions), watch.mark
        self._watched.is_dirty |= any(map(self._node.cluster.has_untrusted_write, watch.versions))
        return asyncio.create_task(self._check_absent_keys(watch))

    async def _check_absent_keys(self, watch: PortableWatch) -> None:
        """Break the watch if the log shows that a watched key which was absent may have had a value in between."""
        absent = {key for key, version in watch.versions.items() if not version}
        if absent and await self._node.watches.may_have_written(absent, watch.since):
            self._watched.is_dirty = True

    def break_watch(self, view: View) -> None:
        """Make the next EXEC do nothing, as if a watched key had changed.

        This is for keys that the client watched on an earlier link of its circuit, and that may have changed since.
        """
        self._node.watch_key(self._watched, view.name_of(b"\0"), None)
        self._watched.is_dirty = True

    def repeat_client_commands(self, connection: RespConnection, reply: bytes) -> None:
        """Repeat the queued `AUTH`, `HELLO` and `SELECT` commands, which change the client's state.

        This is for a transaction that has already run on an earlier link of the circuit, and got `reply` there.
        """
        self.unwatch()
        has_run = reply.startswith(b"*") and reply not in NO_LIST.values()
        for command, arguments in self.commands if has_run else ():
            if command.name in ("auth", "hello", "select"):
                with suppress(CommandError):
                    command.run(connection, arguments)

    def unwatch(self) -> None:
        """Unwatch all keys."""
        self._watched.streams.clear()
        if self._watched.versions:
            self._node.unwatch_keys(self._watched)

    def note_refusal(self) -> None:
        """Report to the node that this transaction was refused.

        If a worker was recording a job in it that it had popped, the node puts that job back.
        """
        self._node.workers.note_failed_transaction([arguments for _, arguments in self.commands])

    def _hold(self, arguments: list[bytes], limit_bytes: int) -> int:
        size_bytes = sum(map(len, arguments)) + ARGUMENT_OVERHEAD_BYTES * len(arguments)
        if self.buffered_bytes + size_bytes > limit_bytes:
            setting = self._node.limits.setting_of(limit_bytes)
            raise CommandError(f"ERR a transaction has at most {limit_bytes} bytes ({setting})")
        self.buffered_bytes += size_bytes
        return size_bytes

    @property
    def has_only_scripts(self) -> bool:
        """Whether each queued command is a script."""
        return all(command.name in ("eval", "evalsha") for command, _ in self.commands)

    def keys(self, view: View) -> list[str]:
        """The stored names of the keys that are watched, or that a queued command names.

        The keys of the commands after a `SELECT` are in another database, and are found only when the transaction runs.
        """
        named = {raw_key: None for command, arguments in self.commands for raw_key in command.keys_in(arguments)}
        return [*self._watched.versions, *self._watched.streams, *map(view.name_of, named)]

    def run(self, draft: Draft) -> bytes:
        """Run the commands unless a watched key has changed, and return the reply of EXEC."""
        self._selected, self._errors = None, []
        is_renamed = self._mark not in ("", draft.database.mark)
        if is_renamed or (self.is_watching and self._watched.is_broken(self._node.cluster.epoch, draft.find)):
            return NO_LIST[draft.client.protocol]
        replies, size_bytes = [], 0
        for command, arguments in self.commands:
            replies.append(reply := draft.reply(command, arguments))
            draft.check()
            size_bytes += len(reply)
            if reply and reply[0] == ERROR_BYTE:
                self._errors.append(reply)
            if size_bytes > draft.limits.reply_bytes:
                raise reply_too_large(draft.limits, "split the transaction")
        self._selected = draft.database
        return array(replies)

    def run_reads(self, connection: RespConnection) -> None:
        """Run a transaction that does not write, and reply."""
        try:
            reply, _ = Draft(connection).run(self.run)
            connection.send_reply(reply)
            self.conclude(connection)
        finally:
            self.unwatch()

    def conclude(self, connection: RespConnection) -> None:
        """Apply the transaction's last run to its connection: keep the selected database, and count its errors."""
        if self._selected is not None:
            connection.view = connection.server.views[self._selected.number]
            for reply in self._errors:
                connection.server.count_errors(reply)


class ExecCommand(AtomicCommand):
    """The EXEC of a transaction that writes."""

    __slots__ = ("transaction",)
    is_rewindable = True

    def __init__(self, connection: RespConnection, transaction: TransactionState) -> None:
        super().__init__(connection, Atomic(transaction.keys(connection.view), transaction.run))
        self.transaction = transaction

    def finish(self, result: Result) -> None:
        """Unwatch the keys, and reply.

        If the transaction was refused, a popped job that it was to record is put back.
        """
        self.transaction.unwatch()
        circuit = self.connection.lane.circuit
        if result.outcome is Outcome.COMMITTED:
            self.transaction.conclude(self.connection)
        elif self.reply is None and (circuit is None or circuit.is_live):  # Otherwise it will start again.
            self.transaction.note_refusal()
        super().finish(result)
