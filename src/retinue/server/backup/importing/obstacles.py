"""Obstacles: data of the source that a cluster cannot take. All are collected, so that one run reports them all.

The source may be in use, and the user may need to return to it. So no message of the import advises a change to it.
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
    """What happens to keys with this obstacle if they are imported anyway; empty if such keys are left out."""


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
    """Format a key and its database for a message. A long key is shortened."""
    text = key[:_SHOWN_BYTES].decode(errors="backslashreplace") + ("..." if len(key) > _SHOWN_BYTES else "")
    return f'"{text}" (database {database})'


def listing(keys: Sequence[str]) -> str:
    """Join the first few formatted keys for a message, and give the number of the others."""
    return ", ".join(keys[:_SHOWN_KEYS]) + (f" and {len(keys) - _SHOWN_KEYS} more" if len(keys) > _SHOWN_KEYS else "")


class Obstacles:
    """The keys of the imported server that a cluster cannot take as they are, by `Obstacle`, with their databases."""

    def __init__(self) -> None:
        self._keys: defaultdict[Obstacle, set[tuple[int, bytes]]] = defaultdict(set)
        self.left_out: set[tuple[int, bytes]] = set()

    def add(self, obstacle: Obstacle, database: int, key: bytes) -> None:
        """Record that a key has this obstacle. Recording it twice has no effect."""
        self._keys[obstacle].add((database, key))
        if not obstacle.loss:
            self.left_out.add((database, key))

    def described(self) -> dict[str, list[str]]:
        """The keys of each obstacle, formatted for messages, by the obstacle's reason."""
        return {obstacle.reason: [describe(*key) for key in sorted(keys)] for obstacle, keys in self._keys.items()}

    def messages(self) -> list[str]:
        """A message for each obstacle, which names its keys and what `--skip-unsupported` does with them."""
        keys = self.described()
        return [
            f"{reason}: {listing(keys[reason])}. With --skip-unsupported, they {loss or 'are left out'}."
            for reason, loss in self._keys
        ]
