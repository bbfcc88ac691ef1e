"""What the Redis door shows of the keys of a node, and how it finds them by a pattern."""

from __future__ import annotations

import re
import secrets
from collections.abc import Generator
from itertools import chain, islice
from typing import TYPE_CHECKING

from retinue.core.entries import Row
from retinue.core.sorted_keys import PLACE_BITS, place_of
from retinue.node.ttl import alive
from retinue.resp.replies import LOADING, REPLY_LIMIT_BYTES, CommandError, array, strings, text
from retinue.settings import KEY_LIMIT_BYTES

if TYPE_CHECKING:
    from retinue.node.node import Node

Work = Generator[None, None, bytes]
"""A command that takes long: it pauses where other clients may have their turn, and returns the reply."""

KEYS_AT_ONCE = 1000
SCAN_LIMIT_BYTES = 1 << 20

# As long as the longest key. A longer pattern takes too long to compile while other clients wait.
PATTERN_LIMIT_BYTES = KEY_LIMIT_BYTES


def key_of(raw: bytes) -> str:
    """A key as the node knows it. Raises `CommandError` for bytes that cannot be a key."""
    try:
        if 0 < len(raw) <= KEY_LIMIT_BYTES:
            return raw.decode()
    except UnicodeDecodeError:
        pass
    raise CommandError(f"ERR a key has 1 to {KEY_LIMIT_BYTES} bytes of UTF-8")


class View:
    """The committed state on the leader, the newest rows on a follower, without values that have expired.

    Each method raises `CommandError` on a leader that does not know yet what is committed.
    """

    def __init__(self, node: Node) -> None:
        self._replica = node.replica

    def row(self, raw_key: bytes) -> Row | None:
        """The row of a key; `None` for a key without a value."""
        return self.find(key_of(raw_key))

    def find(self, key: str) -> Row | None:
        """The same for a key that is decoded."""
        return alive(self._replica, key, self._row(key))

    def _row(self, key: str) -> Row | None:
        replica = self._replica
        if replica.leadership is None:
            return replica.read_local(key)
        if not replica.serving:
            raise CommandError(LOADING)
        return replica.read_committed(key)

    def _untrusted(self) -> list[str]:
        """Keys with versions above the trusted prefix."""
        if self._replica.leadership is not None and not self._replica.serving:
            raise CommandError(LOADING)
        return list(self._replica.log.versions_of)

    def _exists(self, key: str) -> bool:
        return self.find(key) is not None

    def count(self) -> int:
        """How many keys there are. An expired value counts until it is deleted, as in Redis."""
        rows = self._replica.log.rows
        return len(rows) + sum([(self._row(key) is not None) - (key in rows) for key in self._untrusted()])

    def any_key(self) -> str | None:
        """A key that exists, at random as far as that is cheap."""
        rows = self._replica.log.rows
        start = secrets.randbelow(len(rows)) if rows else 0
        keys = chain(islice(rows, start, None), self._untrusted(), rows)
        return next(filter(self._exists, keys), None)

    def pages(self, prefix: str) -> Generator[list[str], None, None]:
        """All keys with `prefix`, in pages; a key may come twice."""
        yield [key for key in self._untrusted() if key.startswith(prefix) and self._exists(key)]
        after: str | None = None
        while page := list(islice(self._replica.log.rows.order.among(prefix, after), KEYS_AT_ONCE)):
            after = page[-1]
            yield list(filter(self._exists, page))

    def page(self, cursor: int, count: int) -> tuple[int, list[str]]:
        """The cursor to go on from (0 at the end), and about `count` keys from `cursor` on.

        A cursor is a place in an order of keys that is the same on every node and never changes. So it stays
        valid while others scan, after a restart, and on another node.
        """
        untrusted = self._untrusted()
        following, found = self._replica.log.rows.order.scattered().page(cursor, count)
        end = following or 1 << PLACE_BITS
        known = set(found)
        found += [key for key in untrusted if key not in known and cursor <= place_of(key) < end]
        return following, list(filter(self._exists, found))


# --- patterns ---

# Stars, a question mark, bytes in brackets, or a byte that stands for itself.
_PIECE = re.compile(rb"(\*+)|(\?)|\[(\^?)((?:(?:\\.|[^\]])(?:-.)?)*)\]?|\\?(.)", re.DOTALL)
_RANGE = re.compile(rb"\\?(.)(?:-(.))?", re.DOTALL)
_PLAIN = re.compile(rb"[^*?\[\\]*")


class Pattern:
    """A pattern of keys as Redis has them: `*`, `?`, `[a-c]`, `[^a]`, and a backslash before a literal character.

    Every key that fits begins with `prefix`. Raises `CommandError` for a long pattern.
    """

    def __init__(self, pattern: bytes) -> None:
        if len(pattern) > PATTERN_LIMIT_BYTES:
            raise CommandError(f"ERR a pattern has at most {PATTERN_LIMIT_BYTES} bytes")
        self.fits_all = pattern == b"*"
        self.size = max(len(pattern), 1)
        self.prefix = _PLAIN.match(pattern)[0].decode("utf-8", "ignore")  # type: ignore[index]
        pieces = [b""]
        for stars, any_byte, negated, listed, literal in _PIECE.findall(pattern):
            if stars:
                pieces.append(b"")
            else:
                pieces[-1] += b"." if any_byte else re.escape(literal) if literal else _one_of(listed, negated)
        first, *others = pieces
        # What stands between two stars belongs at the first place where it fits: an atomic group tries no other. So the
        # time that a key takes is at most its own length times that of the pattern.
        middle = b"".join([b"(?>.*?%b)" % piece for piece in others[:-1]])
        last = b"".join([b".*%b" % piece for piece in others[-1:]])
        self._regex = re.compile(first + middle + last, re.DOTALL)

    def fits(self, key: bytes) -> bool:
        """Whether the whole key is as the pattern says."""
        return self._regex.fullmatch(key) is not None

    def among(self, keys: list[str]) -> Generator[None, None, list[str]]:
        """The keys that fit. This pauses at least once, and more often for a long pattern."""
        fitting: list[str] = []
        at_once = KEYS_AT_ONCE if self.fits_all else max(KEYS_AT_ONCE // self.size, 1)
        for start in range(0, len(keys) or 1, at_once):
            part = keys[start : start + at_once]
            fitting += part if self.fits_all else [key for key in part if self.fits(key.encode())]
            yield
        return fitting


def _one_of(listed: bytes, negated: bytes) -> bytes:
    """A regular expression for the bytes in brackets; empty brackets fit no byte."""
    if not listed:
        return b"." if negated else b"(?!)"
    ends = [(low, high or low) for low, high in _RANGE.findall(listed)]
    return b"[%b%b]" % (negated, b"".join([b"\\x%02x-\\x%02x" % (ord(min(each)), ord(max(each))) for each in ends]))


# --- commands that take long ---


def find_all(view: View, pattern: Pattern) -> Work:
    """The reply to KEYS."""
    found: dict[str, None] = {}
    size_bytes = 0
    for page in view.pages(pattern.prefix):
        fitting = yield from pattern.among(page)
        found |= dict.fromkeys(fitting)
        size_bytes += sum(map(len, fitting))
        if size_bytes > REPLY_LIMIT_BYTES:
            raise CommandError(f"ERR the keys have more than {REPLY_LIMIT_BYTES} bytes: use SCAN")
    return strings(found)


def find_some(view: View, cursor: int, pattern: Pattern, count: int) -> Work:
    """The reply to SCAN: the next cursor, and the keys that fit among the next `count`."""
    fitting: list[str] = []
    size_bytes = 0
    while True:
        cursor, found = view.page(cursor, min(count, KEYS_AT_ONCE))
        more = yield from pattern.among(found)
        fitting += more
        count -= len(found)
        size_bytes += sum(map(len, more))
        if not cursor or count <= 0 or size_bytes > SCAN_LIMIT_BYTES:
            return array([text(str(cursor)), strings(fitting)])
