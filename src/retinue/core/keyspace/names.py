"""Names: how the keys of 16 databases, and the node's own, share one table and one log.

A *text key* has 1 to `TEXT_KEY_BYTES` bytes of UTF-8. In database 0 it is its own name. Every other name of a key is
*marked*: the cluster's mark, the database as a hexadecimal digit, and ":" with a text key, or "=" with any other bytes
as Latin-1. A text key of database 0 that begins with the mark is marked too, which keeps its place in the order.

The mark is random, so no key from before it begins with it. It is the value of the databases flag. Until a node trusts
that flag, it has a provisional mark, under which nothing is written, and which it proposes if it leads
(docs/internals/decisions/0018-databases-are-marked-names.md).
"""

import base64
import re
from collections import Counter
from collections.abc import Callable, Iterable, Mapping

DATABASES = 16
TEXT_KEY_BYTES = 1024
KEY_BYTES = 64 << 10
"""The length of the longest key."""

POP_RECEIPTS_NAME = "\uffffpop receipts"
TAKEN_JOBS_NAME = "\ufffftaken jobs".ljust(TEXT_KEY_BYTES)  # Too long for a text key: U+FFFF has three bytes.

INTERNAL_NAMES = frozenset({POP_RECEIPTS_NAME, TAKEN_JOBS_NAME})
"""The names of the node's own collections. They belong to no database, and are neither counted nor deleted by expiry.

Their expiry time has always passed, so reads and listings skip them. No release has given a key a name that begins
with U+FFFF and is longer than `TEXT_KEY_BYTES`, so any such name can be added to this set.
"""

INTERNAL_EXPIRES_MS = 1
"""The expiry time of all internal rows."""

INTERNAL_PREFIX = "\x7f!7c1e9b4f/"
"""The prefix of the names of the strings that the node stores for itself, of which there can be many.

A client's key is as unlikely to begin with it as with the cluster's random mark.
"""

RECORDS_PREFIX, MESSAGES_PREFIX, SCRIPTS_PREFIX, HORIZONS_NAME = (f"{INTERNAL_PREFIX}{kind}/" for kind in "rmsh")

DATABASES_FLAG = "feature/databases"
"""The key in the configuration's metadata that stores the mark, the cluster's random prefix for names.

It is committed before the first name with that prefix is written, and never changes.
"""

MARK_START = "\x7f"
"""The first character of a mark.

Few keys begin with it, JSON does not escape it, and as ASCII it keeps a string at one byte a character.
"""

MARK_BYTE = ord(MARK_START)
MARK_LENGTH = 11
PREFIX_LENGTH = MARK_LENGTH + 2

seems_marked = re.compile(MARK_START + r"[\w-]{10}[0-9a-f][:=]", re.ASCII).match
"""Whether a name has the form of a marked one, in any cluster: a random prefix, a database, and ":" or "="."""


def is_internal(name: str) -> bool:
    """Whether this is the name of one of the node's own rows, which no client may see."""
    return name in INTERNAL_NAMES or name[:MARK_LENGTH] == INTERNAL_PREFIX


def seems_binary(name: str) -> bool:
    """Whether a name may be that of a key which is no text key, in any cluster and database."""
    return name.startswith("=", MARK_LENGTH + 1)


def new_mark(random_bytes: Callable[[int], bytes]) -> str:
    """Generate a mark, the random prefix of names that a cluster uses for its databases. It has 60 random bits."""
    return (MARK_START + base64.urlsafe_b64encode(random_bytes(8)).decode())[:MARK_LENGTH]


def likely_mark(names: Iterable[str]) -> str | None:
    """Guess a cluster's mark as the most frequent one in these names, for a reader without `DATABASES_FLAG`."""
    marks = Counter(name[:MARK_LENGTH] for name in names if seems_marked(name))
    return marks.most_common(1)[0][0] if marks else None


class Database:
    """One of the 16 databases: it converts its keys to their names in the shared table, and back."""

    __slots__ = ("binary_prefix", "mark", "number", "prefix", "text_prefix")

    def __init__(self, number: int, mark: str) -> None:
        self.number = number
        self.set_mark(mark)

    def set_mark(self, mark: str) -> None:
        """Change the mark, the random prefix of names, in place, so that connections can keep this object."""
        self.mark = mark
        self.text_prefix, self.binary_prefix = f"{mark}{self.number:x}:", f"{mark}{self.number:x}="
        self.prefix = self.text_prefix if self.number else ""
        """The prefix that turns an ASCII text key into its name, on the fast paths.

        It does not apply to a key that begins with `MARK_START`.
        """

    def name_of(self, key: bytes) -> str:
        """The name of a key."""
        try:
            text = key.decode()
        except UnicodeDecodeError:
            text = ""
        if not text or len(key) > TEXT_KEY_BYTES or text in INTERNAL_NAMES or text[:MARK_LENGTH] == INTERNAL_PREFIX:
            return self.binary_prefix + key.decode("latin-1")
        return (self.text_prefix if text[0] == MARK_START and text.startswith(self.mark) else self.prefix) + text

    def name_of_text(self, text: str) -> str:
        """The name of a text key. It also converts a prefix of keys, or the key after which a listing begins."""
        return (self.text_prefix if text.startswith(self.mark) else self.prefix) + text

    def text_of(self, name: str) -> str | None:
        """The text key that this name in the table stands for; `None` if it is no text key of this database."""
        if name.startswith(self.mark):
            return name[PREFIX_LENGTH:] if name.startswith(self.text_prefix) else None
        return None if self.number or is_internal(name) else name

    def among(self, names: Iterable[str]) -> list[str]:
        """The names that belong to this database."""
        mark, own = self.mark, self.text_prefix[:-1]
        if self.number:
            return [name for name in names if name.startswith(own)]
        other = mark, INTERNAL_PREFIX
        return [
            each for each in names if each.startswith(own) or not (each.startswith(other) or each in INTERNAL_NAMES)
        ]

    def count(self, total: int, by_prefix: Mapping[str, int]) -> int:
        """How many of `total` names belong to this database, given how many begin with each prefix."""
        if self.number:
            return by_prefix.get(self.text_prefix, 0) + by_prefix.get(self.binary_prefix, 0)
        others = range(1, DATABASES) if by_prefix else ()
        return total - sum([by_prefix.get(f"{self.mark}{other:x}{kind}", 0) for other in others for kind in ":="])

    def text_ranges(self, prefix: str) -> list[tuple[str, str | None]]:
        """The ranges of names of the text keys with a prefix, in order. Each is its first name and the one after it."""
        start = self.name_of_text(prefix)
        if start != prefix or not self.mark.startswith(prefix):
            return [(start, _after_all(start))]
        escaped = self.text_prefix, _after_all(self.text_prefix)
        return [(start, self.mark), escaped, (self.mark + "g", _after_all(start))]  # "g" follows the last digit.

    def binary_range(self, prefix: bytes) -> tuple[str, str | None]:
        """The range of names of the keys with a prefix that are no text keys."""
        start = self.binary_prefix + prefix.decode("latin-1")
        return start, _after_all(start)

    def ranges(self, prefix: bytes) -> list[tuple[str, str | None]]:
        """The ranges of names of all keys with a prefix, text or binary, in order.

        If the prefix ends within a character, the ranges also include some keys without it.
        """
        ranges = [*self.text_ranges(prefix.decode("utf-8", "ignore")), self.binary_range(prefix)]
        return sorted(ranges, key=lambda each: each[0])


def _after_all(prefix: str) -> str | None:
    """The first string after all with this prefix, if there is one. It is only compared, never encoded."""
    prefix = prefix.rstrip("\U0010ffff")
    return prefix[:-1] + chr(ord(prefix[-1]) + 1) if prefix else None


class Names:
    """The 16 databases of a cluster, and their mark: the random prefix with which their keys are named in the table."""

    def __init__(self, mark: str = MARK_START + "-" * 10) -> None:
        self.mark = mark
        self.is_committed = False
        """Whether `mark` comes from `DATABASES_FLAG` in the trusted configuration, and so is no longer provisional."""
        self.databases = [Database(number, mark) for number in range(DATABASES)]

    @property
    def flag(self) -> dict[str, str]:
        """The item to add to the configuration's metadata, so that `mark` becomes the cluster's for good."""
        return {DATABASES_FLAG: self.mark}

    def set_mark(self, mark: str) -> None:
        """Replace the mark in all databases. Names that were made with the old mark belong to no key afterwards."""
        self.mark = mark
        for database in self.databases:
            database.set_mark(mark)

    def adopt(self, metadata: Mapping[str, str]) -> None:
        """Take the cluster's mark from the metadata of the trusted configuration, if that has one."""
        self.is_committed = DATABASES_FLAG in metadata
        if self.is_committed and metadata[DATABASES_FLAG] != self.mark:
            self.set_mark(metadata[DATABASES_FLAG])

    def number_of(self, name: str) -> int:
        """The database of a key's name. It is 0 if the name is damaged, as it may be in a salvage."""
        return int(name[MARK_LENGTH], 16) if name.startswith(self.mark) and seems_marked(name) else 0

    def key_of(self, name: str) -> bytes:
        """The key with this name."""
        if not name.startswith(self.mark):
            return name.encode()
        return name[PREFIX_LENGTH:].encode("latin-1" if seems_binary(name) else "utf-8", "replace")

    def printable(self, name: str) -> str:
        """The key with this name, with escapes for bytes that are not UTF-8."""
        return self.key_of(name).decode("utf-8", "backslashreplace")

    def describe(self, name: str) -> str:
        """The key with this name as printable text, followed by its database unless that is 0."""
        number = self.number_of(name)
        return self.printable(name) + (f" (database {number})" if number else "")

    def needs_databases(self, names: Iterable[str]) -> bool:
        """Whether any of these names or prefixes belongs to a binary key, or to a database other than 0."""
        escaped = self.databases[0].text_prefix
        return any(name.startswith(self.mark) and not name.startswith(escaped) for name in names)
