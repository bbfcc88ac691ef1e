"""Pub/Sub messages in the log: while a proxy is in use, a command's entry also stores the messages that it publishes.

They are stored as an internal string. Subscribers get them from the trusted prefix, in the order of versions. So a
version, the *cursor*, says what a subscriber has got, and any later leader can send it the rest. `circuits.py` deletes
old messages.
"""

import itertools
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

import msgspec

from retinue.core.keyspace.names import MESSAGES_PREFIX
from retinue.node.limits import ITEM_BYTES
from retinue.node.writes.batch import internal_content
from retinue.node.writes.commands import Writes
from retinue.node.writes.queue import WriteQueue

LOGGED_BYTES = 21 << 20
"""The most bytes that an entry stores of one command's messages, or of a circuit's replies.

Above that, it stores only placeholders.

The size covers a value of the default limit. Twice this in base64 fits into a frame beside the largest entry.
"""

KEEP_MS, KEEP_BYTES = 60_000.0, 32 << 20
"""Messages are kept for so long, and up to this total size."""

Message = tuple[bytes, bytes]
"""A channel and a payload."""

Published = tuple[int, Sequence[Message]]
"""A version, and messages of its entry."""

_decode = msgspec.msgpack.Decoder(list[tuple[bytes, bytes | None]]).decode


@dataclass(slots=True)
class _Pending:
    messages: Sequence[Message]
    size_bytes: int
    version: int = 0


class Kept(NamedTuple):
    """The row with the messages of one command."""

    version: int
    name: str
    size_bytes: int
    since_ms: float


class MessageLog:
    """The logged messages, as the leader sees them."""

    def __init__(self, queue: WriteQueue) -> None:
        self.keep_ms, self.keep_bytes = KEEP_MS, KEEP_BYTES
        self.pending: dict[str, _Pending] = {}
        """By name, the messages that `collect` has yet to return."""
        self._queue, self._replica = queue, queue.replica
        self._numbers = itertools.count()
        self._kept: deque[Kept] = deque()
        self._kept_bytes = self._collected = 0

    def reset(self) -> None:
        """After a change of leadership, rebuild the list of stored messages. A new leader finds them in its table.

        It need not deliver them, because it has no subscriber yet that waits for them.
        """
        self.pending, self._kept, self._kept_bytes = {}, deque(), 0
        rows = self._replica.log.rows.internal_rows(MESSAGES_PREFIX) if self._replica.serving else {}
        for version, name in sorted((row.version, name) for name, row in rows.items()):
            self._keep(version, name, len(rows[name].value) + 2 * ITEM_BYTES)

    @property
    def cursor(self) -> int:
        """The version up to which `collect` has returned all messages."""
        return self._collected if self.pending else self._replica.log.trusted

    @property
    def lacks_versions(self) -> bool:
        """Whether messages that were added since the last `collect` still lack a version.

        A flush must then wait, or they might never be found.
        """
        return bool(self.pending) and not next(reversed(self.pending.values())).version

    def add(self, messages: Sequence[Message]) -> Writes:
        """The write that logs the messages of one command."""
        if not messages:
            return ()
        self._collected = self.cursor
        if len(value := msgspec.msgpack.encode(messages)) > LOGGED_BYTES:
            value = msgspec.msgpack.encode([(channel, None) for channel in dict(messages)])
        name = f"{MESSAGES_PREFIX}{self._replica.epoch:x}.{next(self._numbers):012x}"
        self.pending[name] = _Pending(messages, len(value) + 2 * ITEM_BYTES)
        return [(name, internal_content(value))]

    def note_versions(self) -> None:
        """Find the versions of pending messages, and forget those that were refused. Call it after each cycle."""
        log = self._replica.log
        for name in [name for name, each in self.pending.items() if not each.version]:
            if (row := log.newest(name)) is not None:
                self.pending[name].version = row.version
            elif not any(name in batch.contents for batch in self._queue.batches()):
                del self.pending[name]

    def collect(self) -> list[Published]:
        """The messages that have become trusted since the last call, by version and in order."""
        self.note_versions()
        self._collected, found = self._replica.log.trusted, dict[int, list[Message]]()
        trusted = [(each.version, name) for name, each in self.pending.items() if 0 < each.version <= self._collected]
        for version, name in sorted(trusted):
            pending = self.pending.pop(name)
            found.setdefault(version, []).extend(pending.messages)
            self._keep(version, name, pending.size_bytes)
        return [*found.items()]

    def between(self, after: int, upto: int) -> list[tuple[bytes, bytes | None]]:
        """The messages that are kept of these versions, in order. One that was too large to log has no payload."""
        newer = [*itertools.takewhile(lambda each: each.version > after, reversed(self._kept))]
        rows = [self._replica.log.rows.find(each.name) for each in reversed(newer) if each.version <= upto]
        return [message for row in rows if row is not None for message in _decode(row.value)]

    def outdated(self, most: int) -> list[Kept]:
        """Up to `most` of the oldest rows with stored messages, which exceed the limits of age or total size."""
        found, size_bytes, before_ms = [], self._kept_bytes, self._queue.host.now_ms - self.keep_ms
        for each in itertools.islice(self._kept, most):
            if size_bytes <= self.keep_bytes and each.since_ms > before_ms:
                break
            found.append(each)
            size_bytes -= each.size_bytes
        return found

    def forget(self, deleted: Sequence[Kept]) -> None:
        """Remove rows that `outdated` has returned from the list of stored messages, now that they are deleted."""
        for each in deleted:
            if self._kept and self._kept[0] is each:
                self._kept_bytes -= self._kept.popleft().size_bytes

    @property
    def is_full(self) -> bool:
        """Whether the messages exceed their total size."""
        return self._kept_bytes > self.keep_bytes

    def _keep(self, version: int, name: str, size_bytes: int) -> None:
        self._kept.append(Kept(version, name, size_bytes, self._queue.host.now_ms))
        self._kept_bytes += size_bytes
