"""What the source has that a cluster cannot take. All of it is collected, so that one run names it."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence

from retinue.core.names import DATABASES, KEY_BYTES

CONSUMER_GROUPS = "Streams with consumer groups (remove these with XGROUP DESTROY)"
FIELD_TTLS = "Hashes with TTLs on fields (remove these with HPERSIST)"
HIGH_DATABASE = f"Keys in a database above {DATABASES - 1} (MOVE them to a lower one)"
LONG_KEY = f"Keys of more than {KEY_BYTES} bytes (RENAME them)"
MODULE_TYPE = "Keys of the type {} (delete them, or store them as another type)"
LARGE_VALUE = "Keys with a value or element of more than {} bytes (raise value_limit_bytes, or delete them)"

_SHOWN_KEYS, _SHOWN_BYTES = 20, 200


def describe(database: int, key: bytes) -> str:
    """A key for a message."""
    text = key[:_SHOWN_BYTES].decode(errors="backslashreplace") + ("..." if len(key) > _SHOWN_BYTES else "")
    return f'"{text}" (database {database})'


def listing(keys: Sequence[str]) -> str:
    """The first of these described keys."""
    return ", ".join(keys[:_SHOWN_KEYS]) + (f" and {len(keys) - _SHOWN_KEYS} more" if len(keys) > _SHOWN_KEYS else "")


class Obstacles:
    """The described keys for each reason."""

    def __init__(self) -> None:
        self.keys: defaultdict[str, list[str]] = defaultdict(list)

    def add(self, reason: str, database: int, key: bytes) -> None:
        """Note a key, perhaps once for each of its pages."""
        if (described := describe(database, key)) not in self.keys[reason][-1:]:
            self.keys[reason].append(described)

    def sentences(self) -> list[str]:
        """One for each reason."""
        return [f"{reason}: {listing(keys)}." for reason, keys in self.keys.items()]
