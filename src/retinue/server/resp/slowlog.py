"""The slow log: the last commands on which this node has worked for long.

`dispatch.start` times the start of each command. What runs later, in the executor or as a task, adds its time to
`Slot.work_s`. So waiting does not count, and the clients that wait behind a long step do not push it out of the log.
"""

import math
import time
from collections import Counter, deque
from itertools import islice
from typing import TYPE_CHECKING

import msgspec

from retinue.plumbing import clock
from retinue.server.resp.protocol.replies import array, bulk, integer, text
from retinue.tokens import Role

if TYPE_CHECKING:
    from retinue.plumbing.settings import Settings
    from retinue.server.resp.client_state import ClientState
    from retinue.server.resp.commands import CommandSpec
    from retinue.server.resp.execution.transactions import TransactionState

Origin = tuple["CommandSpec", list[bytes], "TransactionState", float]
"""What the slow log needs of a request: its command, its arguments, its client's transaction, and its start time."""

LARGE_WRITE_BYTES = 512 << 10
"""The size above which a write's whole time counts, since its work is mostly to encode, send and save its entry.

Each key counts as `ITEM_BYTES`.
"""

UNTIL_REPLY = math.inf
"""A value of `work_s` that makes the slow log count all time until the command's reply. Large writes get it."""

FAST_PATH_S = 0.001
"""If the slow log's threshold is below this time, the fast paths are turned off, so that all commands are timed.

The fast paths read no clock, and take far less time than this.
"""

SHOWN_ARGUMENTS, SHOWN_BYTES = 32, 128
REDACTED = b"(redacted)"

_LONGEST_TOKEN_BYTES = 64
"""The length of the longest token that the slow log looks for in arguments, in order to redact it.

A cluster-wide token is recognized without the dot and the version at its end.
"""


class _Entry(msgspec.Struct, array_like=True):
    role: Role
    """The role of the client that sent the command."""
    reply: bytes
    keys_only_reply: bytes
    """The entry as a client with a lower role sees it: only the command's name and keys.

    Such a client may read any key, but not what was never stored, such as the arguments of a script.
    """
    padding: bytes = bytes(512)
    """Padding that makes the encoded entry one large object.

    A small one would keep one of Python's arenas of 1 MiB in memory when the data written beside it is deleted.
    """


_decode_entry = msgspec.msgpack.Decoder(_Entry).decode


class SlowLog:
    """The slow log of one node, with its newest entry first."""

    def __init__(self, settings: Settings) -> None:
        self.threshold_s = settings.slowlog_threshold_ms / 1000
        self.closes_fast_paths = self.threshold_s < FAST_PATH_S
        self.entries: deque[bytes] = deque(maxlen=settings.slowlog_max_len)
        self.counts = Counter[str]()
        """The slow commands since the start, by name."""
        self.seconds = 0.0
        """The total duration of the slow commands since the start."""

    def add(self, client: ClientState, origin: Origin, work_s: float) -> None:
        """Log a command that has ended, if it was slow."""
        command, arguments, transaction, begun_s = origin
        duration_s = clock.node_s() - begun_s if work_s == UNTIL_REPLY else work_s
        if duration_s < self.threshold_s:
            return
        count = len(arguments)
        if command.name == "exec":
            words = public = [arguments[0], *(_outline(*each) for each in transaction.commands[:SHOWN_ARGUMENTS])]
            count += len(transaction.commands)
        else:
            words, public = _words(command, arguments)
        head = integer(self.counts.total()), integer(int(time.time())), integer(int(duration_s * 1e6))
        name = client.name.encode()
        tail = text(client.address), bulk(REDACTED if _shows_token(name, client) else name[:SHOWN_BYTES])
        has_token = [_shows_token(word, client) for word in words]
        replies = [array([*head, _shortened(each, count, has_token), *tail]) for each in (words, public)]
        self.entries.appendleft(msgspec.msgpack.encode(_Entry(client.role, *replies)))
        self.counts[command.name] += 1
        self.seconds += duration_s

    def newest(self, count: int | None, role: Role) -> list[bytes]:
        """The last entries, as a client with this role may see them."""
        entries = map(_decode_entry, islice(self.entries, count))
        return [each.reply if role >= each.role else each.keys_only_reply for each in entries]


def _outline(command: CommandSpec, arguments: list[bytes]) -> bytes:
    """A command of a transaction: its name and its first key."""
    return b" ".join([arguments[0], *command.keys_in(arguments)[:1]])


def _words(command: CommandSpec, arguments: list[bytes]) -> tuple[list[bytes], list[bytes]]:
    """The first words of a request in two forms: without secrets, and with only the command's name and keys."""
    words, name_length = arguments[:SHOWN_ARGUMENTS], 1 + ("|" in command.full_name)
    keys = command.keys_in(arguments)[:SHOWN_ARGUMENTS]
    public = words[:name_length] + [word if word in keys else REDACTED for word in words[name_length:]]
    # What a client may send before it has authenticated carries tokens, and tools give Sentinel their passwords.
    has_secrets = command.role is Role.PUBLIC or command.name == "sentinel"
    return public if has_secrets else words, public


def _shows_token(word: bytes, client: ClientState) -> bool:
    """Whether a valid token, of this client or another, begins in the part of a word that an entry has."""
    if client.token and client.token in word[: SHOWN_BYTES + len(client.token)]:
        return True
    return client.server.finds_token_in(word[: SHOWN_BYTES + _LONGEST_TOKEN_BYTES])


def _shortened(words: list[bytes], count: int, has_token: list[bool]) -> bytes:
    """Encode the first words of a request for the slow log: shortened as Valkey does, and with tokens redacted.

    `count` is the number of words in the whole request.
    """
    shown = []
    for word, is_secret in zip(words, has_token, strict=True):
        if is_secret:
            shown.append(REDACTED)
        elif len(word) > SHOWN_BYTES:
            shown.append(b"%b... (%d more bytes)" % (word[:SHOWN_BYTES], len(word) - SHOWN_BYTES))
        else:
            shown.append(word)
    if count > SHOWN_ARGUMENTS:
        shown[SHOWN_ARGUMENTS - 1 :] = [b"... (%d more arguments)" % (count - SHOWN_ARGUMENTS + 1)]
    return array([*map(bulk, shown)])
