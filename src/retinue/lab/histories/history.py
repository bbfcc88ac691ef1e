"""Operation history: the record of client requests and results that every checker reads.

A history has one `Operation` per client request, in any order. Simulated and real clients use the same format. A
request that was retried under one request id is one operation, from the first attempt to the final response. A batch is
one operation per key, all with the same request id, version and timestamps.

The file format is JSON lines: one operation per line, without the fields that have their default.
"""

import enum
from collections import defaultdict
from collections.abc import Iterable
from pathlib import Path

import msgspec

from retinue.plumbing.files import write_output

PRESENT = -1
"""Value of `Operation.expected`: the key must exist, with any version."""

ABSENT = 0
"""Value of `Operation.expected`: the key must not exist."""


class OperationKind(enum.Enum):
    """The type of an operation."""

    READ = "read"
    PUT = "put"
    DELETE = "delete"
    SCAN = "scan"
    """A scan. The operation's `key` is the prefix, and `observed` is a JSON object of keys and values."""


class OperationOutcome(enum.Enum):
    """The outcome of an operation, as far as its client knows."""

    OK = "ok"
    FAILED = "failed"
    """The operation definitely had no effect."""
    CONDITION_FAILED = "condition_failed"
    """The operation had no effect, because the key did not meet the condition."""
    UNKNOWN = "unknown"
    """The operation may take effect at any time after its invocation, or never."""


class Level(enum.Enum):
    """The consistency level of a read; see docs/guarantees.md. Writes have `NONE`."""

    NONE = ""
    STRONG = "strong"
    COMMITTED = "committed"
    SESSION = "session"
    PREFIX = "prefix"
    LOCAL = "local"


class Operation(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One request of one client."""

    client: str
    kind: OperationKind
    key: str
    invoked_ms: float
    completed_ms: float | None = None
    """When the final response arrived; `None` if the outcome is unknown."""
    outcome: OperationOutcome = OperationOutcome.OK
    value: str | None = None
    """The value of a put. It should be unique in the history, so that a checker can match reads to writes."""
    observed: str | None = None
    """The value that a read returned; `None` if the key was absent."""
    expected: int | None = None
    """The condition of a write: a version, `ABSENT` or `PRESENT`; `None` if it is unconditional."""
    version: int = 0
    """The version that a write got, a read returned (0: absent), or a failed condition met (0: unknown)."""
    request_id: str = ""
    level: Level = Level.NONE
    node: str = ""
    session: tuple[int, int] | None = None
    """The session token (epoch, version) of a session read."""

    @property
    def ok(self) -> bool:
        """Whether the operation succeeded."""
        return self.outcome is OperationOutcome.OK

    @property
    def is_read(self) -> bool:
        """Whether the operation is a read of one key."""
        return self.kind is OperationKind.READ

    @property
    def is_write(self) -> bool:
        """Whether the operation is a put or a delete."""
        return self.kind is OperationKind.PUT or self.kind is OperationKind.DELETE

    @property
    def may_have_effect(self) -> bool:
        """Whether the operation is a write that took effect, or may have."""
        return self.is_write and (self.outcome is OperationOutcome.OK or self.outcome is OperationOutcome.UNKNOWN)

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
    """Group the operations by key, keeping their order. Scans are left out."""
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
    write_output(path, encode_history(history))


def load_history(path: Path) -> list[Operation]:
    """Read what `save_history` wrote. Raises OSError, or msgspec.DecodeError on a line that is no operation."""
    return [_decoder.decode(line) for line in path.read_bytes().splitlines() if line]
