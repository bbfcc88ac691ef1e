"""What the source has that a cluster cannot take. All of it is collected, so that one run names it.

The source may be in use, and it is the way back. So no message of the import advises a change to it.
"""

from collections import defaultdict
from collections.abc import Sequence
from typing import NamedTuple

from retinue.core.keyspace.names import DATABASES, KEY_BYTES
from retinue.plumbing.settings import VALUE_BYTES_MAX

_SHOWN_KEYS, _SHOWN_BYTES = 20, 200


class Obstacle(NamedTuple):
    """A kind of data that a cluster cannot take."""

    reason: str
    loss: str = ""
    """What its keys lose if they are imported anyway. If this is empty, they are left out."""


FIELD_TTLS = Obstacle("Hashes with TTLs on fields", "keep those fields, which then never expire")
HIGH_DATABASE = Obstacle(f"Keys in a database above {DATABASES - 1}")
LONG_KEY = Obstacle(f"Keys of more than {KEY_BYTES} bytes")


def module_type(name: str) -> Obstacle:
    """The obstacle of a type that a module has added."""
    return Obstacle(f"Keys of the type {name}")


def large_value(limit_bytes: int) -> Obstacle:
    """The obstacle of a value above this limit."""
    advice = f" (raise --value-limit-bytes, up to {VALUE_BYTES_MAX})" if limit_bytes < VALUE_BYTES_MAX else ""
    return Obstacle(f"Keys with a value or element of more than {limit_bytes} bytes{advice}")


def describe(database: int, key: bytes) -> str:
    """A key for a message."""
    text = key[:_SHOWN_BYTES].decode(errors="backslashreplace") + ("..." if len(key) > _SHOWN_BYTES else "")
    return f'"{text}" (database {database})'


def listing(keys: Sequence[str]) -> str:
    """The first of these described keys."""
    return ", ".join(keys[:_SHOWN_KEYS]) + (f" and {len(keys) - _SHOWN_KEYS} more" if len(keys) > _SHOWN_KEYS else "")


class Obstacles:
    """The keys that have an obstacle, each with its database."""

    def __init__(self) -> None:
        self._keys: defaultdict[Obstacle, set[tuple[int, bytes]]] = defaultdict(set)
        self.left_out: set[tuple[int, bytes]] = set()

    def add(self, obstacle: Obstacle, database: int, key: bytes) -> None:
        """Note a key, perhaps again."""
        self._keys[obstacle].add((database, key))
        if not obstacle.loss:
            self.left_out.add((database, key))

    def described(self) -> dict[str, list[str]]:
        """The described keys for each reason."""
        return {obstacle.reason: [describe(*key) for key in sorted(keys)] for obstacle, keys in self._keys.items()}

    def messages(self) -> list[str]:
        """For each obstacle, its keys and what becomes of them."""
        keys = self.described()
        return [
            f"{reason}: {listing(keys[reason])}. With --skip-unsupported, they {loss or 'are left out'}."
            for reason, loss in self._keys
        ]
