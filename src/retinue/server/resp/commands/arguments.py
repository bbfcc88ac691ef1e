"""Parsing and checking the arguments of a request."""

import re
from collections.abc import Iterator

from retinue.core.keyspace.names import DATABASES
from retinue.node.integers import parse_integer
from retinue.server.resp.client_state import ClientState
from retinue.server.resp.protocol.replies import CommandError

ECHOED_NAME_BYTES = 128

NO_INTEGER = "ERR value is not an integer or out of range"
SYNTAX_ERROR = "ERR syntax error"
TOO_LONG = "ERR string exceeds maximum allowed size (proto-max-bulk-len)"

_OPTION = re.compile(r"[A-Z][A-Z -]{1,30}")
"""Matches a word that looks like an option. An error message repeats no other word of a request."""


def printable(raw: bytes) -> str:
    """An argument as an error message quotes it."""
    return raw[:ECHOED_NAME_BYTES].decode("utf-8", "backslashreplace").replace("\0", "\\x00")


def integer_of(raw: bytes, message: str = NO_INTEGER) -> int:
    """Parse a 64-bit integer in Redis's format. Raises `CommandError`."""
    if raw.isdigit() and len(raw) < 19 and raw >= b"1":  # The usual case: small, positive, and without a leading zero.
        return int(raw)
    if (number := parse_integer(raw)) is not None:
        return number
    raise CommandError(message)


def integer_between(raw: bytes, low: int, high: int) -> int:
    """Parse an integer within these bounds. Raises `CommandError`."""
    if not low <= (number := integer_of(raw)) <= high:
        raise CommandError(f"ERR value is out of range, value must between {low} and {high}")
    return number


def word_of(raw: bytes) -> str:
    """A keyword of a command's syntax, in upper case."""
    return raw.decode("latin-1").upper()


def unknown_option(word: str, error: str = SYNTAX_ERROR) -> CommandError:
    """Redis's error for a word that is no option of its command, with that word: a newer Redis may have the option."""
    if not _OPTION.fullmatch(word):
        return CommandError(error)
    return CommandError(f"{error}, '{word}' is misplaced or an option that retinue lacks")


def options_of(arguments: list[bytes], flags: tuple[str, ...], valued: tuple[str, ...]) -> list[tuple[str, bytes]]:
    """Parse options, in order: `flags` have an empty value, `valued` take one. Raises `CommandError`.

    An option may be repeated, as in Redis; its last value counts.
    """
    return list(each_option(arguments, flags, valued))


def each_option(arguments: list[bytes], flags: tuple[str, ...], valued: tuple[str, ...]) -> Iterator[tuple[str, bytes]]:
    """Yield each option with its value; that of a flag is empty. Raises `CommandError` at the first wrong word.

    Parsing is lazy, so that a command can report a bad value before a later syntax error, as Redis does.
    """
    words = iter(arguments)
    for raw in words:
        word = word_of(raw)
        if word not in flags and word not in valued:
            raise unknown_option(word)
        value = b"" if word in flags else next(words, None)
        if value is None:
            raise CommandError(SYNTAX_ERROR)
        yield word, value


def limited(client: ClientState, value: bytes) -> bytes:
    """Return `value`. Raises `CommandError` if it exceeds the value limit."""
    if len(value) > client.limits.value_bytes:
        raise CommandError(TOO_LONG)
    return value


def database_of(raw: bytes) -> int:
    """Parse the number of a database. Raises `CommandError`."""
    if not 0 <= (number := integer_between(raw, -(1 << 31), (1 << 31) - 1)) < DATABASES:
        raise CommandError("ERR DB index is out of range")
    return number
