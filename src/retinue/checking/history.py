"""What clients did and what they were told: the record that every checker reads.

A history has one `Operation` for each request of a client, in any order. The simulator and clients of real processes
write the same. A request that was tried several times under one request id is one operation, from the first attempt to
the final answer. A batch is one operation for each of its keys, all with the same request id, version and times.

The file format is JSON lines: one operation a line, without the fields that have their default.
"""

from __future__ import annotations

import enum
from collections import defaultdict
from collections.abc import Iterable
from pathlib import Path

import msgspec

PRESENT = -1
"""As `Operation.expected`: the key must be there, whatever its version."""

ABSENT = 0
"""As `Operation.expected`: the key must not be there."""


class OperationKind(enum.Enum):
    """What a client asked for. A `SCAN` has the prefix as its key, and a JSON object of key to value as observed."""

    READ = "read"
    PUT = "put"
    DELETE = "delete"
    SCAN = "scan"


class Fate(enum.Enum):
    """What became of an operation, as far as its client knows.

    `FAILED`: it certainly had no effect. `CONDITION_FAILED`: it had no effect, because the key did not meet the
    condition. `UNKNOWN`: it may take effect at any time after its invocation, or never.
    """

    OK = "ok"
    FAILED = "failed"
    CONDITION_FAILED = "condition_failed"
    UNKNOWN = "unknown"


class Level(enum.Enum):
    """The level of a read, as in the documentation of the guarantees. Writes have `NONE`."""

    NONE = ""
    STRONG = "strong"
    COMMITTED = "committed"
    SESSION = "session"
    PREFIX = "prefix"
    LOCAL = "local"


class Operation(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One request of one client.

    `value` is what a put wrote, `observed` what a read returned (`None`: the key was absent). `expected` is the
    condition of a write: a version, `ABSENT`, `PRESENT`, or `None` without a condition. `version` is the version that a
    write got, that a read returned (0: the key was absent), or that a failed condition met (0: not known).
    `completed_ms` is `None` if the outcome is unknown. `session` is the token (epoch, version) of a session read.
    Values should be unique in a history: only then can a checker say which write a read has seen.
    """

    client: str
    kind: OperationKind
    key: str
    invoked_ms: float
    completed_ms: float | None = None
    outcome: Fate = Fate.OK
    value: str | None = None
    observed: str | None = None
    expected: int | None = None
    version: int = 0
    request_id: str = ""
    level: Level = Level.NONE
    node: str = ""
    session: tuple[int, int] | None = None

    @property
    def ok(self) -> bool:
        """Whether it was answered, and took effect."""
        return self.outcome is Fate.OK

    @property
    def is_read(self) -> bool:
        """Whether it asked for the value of a key."""
        return self.kind is OperationKind.READ

    @property
    def is_write(self) -> bool:
        """Whether it asked for a change."""
        return self.kind is OperationKind.PUT or self.kind is OperationKind.DELETE

    @property
    def may_have_effect(self) -> bool:
        """Whether it is a write that took effect, or may have."""
        return self.is_write and (self.outcome is Fate.OK or self.outcome is Fate.UNKNOWN)

    def brief(self) -> str:
        """The operation in one line, for messages."""
        end = "?" if self.completed_ms is None else f"{self.completed_ms:.1f}"
        what = self.observed if self.kind is OperationKind.READ else self.value
        condition = "" if self.expected is None else f" if={self.expected}"
        level = f" {self.level.value}@{self.node}" if self.level is not Level.NONE else ""
        return (
            f"{self.client} {self.kind.value} {self.key}={what!r}{condition}{level} "
            f"[{self.invoked_ms:.1f}..{end}] {self.outcome.value} v{self.version}"
        )


_decoder = msgspec.json.Decoder(Operation)


def by_key(history: Iterable[Operation]) -> dict[str, list[Operation]]:
    """The operations on each key, in their order; scans are on none."""
    found: dict[str, list[Operation]] = defaultdict(list)
    for op in history:
        if op.kind is not OperationKind.SCAN:
            found[op.key].append(op)
    return found


def encode_history(history: Iterable[Operation]) -> bytes:
    """A history as JSON lines."""
    encode = msgspec.json.encode
    return b"".join(encode(operation) + b"\n" for operation in history)


def save_history(path: Path, history: Iterable[Operation]) -> None:
    """Write a history as JSON lines; replaces the file. Raises OSError."""
    path.write_bytes(encode_history(history))


def load_history(path: Path) -> list[Operation]:
    """Read what `save_history` wrote. Raises OSError, or msgspec.DecodeError on a line that is no operation."""
    return [_decoder.decode(line) for line in path.read_bytes().splitlines() if line]
