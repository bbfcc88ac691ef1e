"""Recording client: sends requests and records them as a history for the checkers.

`RecordingClient` follows three rules that keep the history sound. Its values are unique, so a checker can match reads
to writes. It retries a write only under the same request id. After one attempt with an unknown outcome, no later
refusal is definite.

A `SystemUnderTest` sends the requests, to real nodes over HTTP or to a laboratory target. `run_workload` runs a random
workload.
"""

import asyncio
import random
from collections.abc import Callable, Sequence
from typing import NamedTuple, Protocol

from retinue.core.request_ids import AUTOMATIC_PREFIX
from retinue.lab.histories.history import PRESENT, Level, Operation, OperationKind, OperationOutcome

RETRY_PAUSE_S = 0.03
"""The pause before a retry. Refusals are immediate, so without it the client would busy-loop."""


class Observation(NamedTuple):
    """The result of one write attempt or one read."""

    outcome: OperationOutcome
    version: int = 0
    """The version of the write, or of the value that was read."""
    value: str | None = None
    """The value that was read; `None` for an absent key."""
    session: str = ""
    """The session token of the response, if the store has sessions."""


class SystemUnderTest(Protocol):
    """The client-side interface of a store. `write` and `read` do not raise: they report errors in the result."""

    @property
    def idempotent(self) -> bool:
        """Whether a repeated write with the same request id takes effect only once.

        Such a store also refuses to delete an absent key.
        """

    def now_ms(self) -> float:
        """The clock of the history."""

    async def write(
        self, key: str, value: str | None, *, expected: int | None, timeout_ms: float, request_id: str
    ) -> Observation:
        """Put a value, or delete the key (`None`). `expected` is the condition, as `Operation.expected` has it."""

    async def read(self, node: str, key: str, *, level: Level, session: str) -> Observation:
        """Read at one node."""

    def leading(self) -> str:
        """The current leader, as far as clients know."""


class RecordingClient:
    """One client, whose name must be unique in the history.

    Each operation is appended to `history` when it ends. A write is appended even if its task is cancelled.
    """

    def __init__(
        self, name: str, system: SystemUnderTest, history: list[Operation], timeout_ms: float = 4000.0
    ) -> None:
        self.name = name
        self.history = history
        self.timeout_ms = timeout_ms  # the timeout of each write
        self.session = ""  # the newest session token received
        self._system = system
        self._count = 0

    async def put(self, key: str, *, expected: int | None = None, retry_ms: float = 0.0) -> Operation:
        """Write a new value. Retry for up to `retry_ms` until the outcome is definite."""
        return await self._write(OperationKind.PUT, key, expected, retry_ms)

    async def delete(self, key: str, *, retry_ms: float = 0.0) -> Operation:
        """Delete a key, on condition that it exists."""
        return await self._write(OperationKind.DELETE, key, PRESENT, retry_ms)

    async def _write(self, kind: OperationKind, key: str, expected: int | None, retry_ms: float) -> Operation:
        self._count += 1
        value = f"{self.name}-{self._count}" if kind is OperationKind.PUT else None
        request_id = f"{AUTOMATIC_PREFIX}{self.name}.{self._count}"
        invoked_ms = self._system.now_ms()
        result = Observation(OperationOutcome.UNKNOWN)  # kept if this task is cancelled: the write may be in flight
        try:
            result = await self._attempt(key, value, expected, request_id, invoked_ms + retry_ms)
        finally:
            if kind is OperationKind.DELETE and not self._system.idempotent and result.outcome is OperationOutcome.OK:
                expected = None  # such a store may also report success for an absent key
            operation = Operation(
                client=self.name,
                kind=kind,
                key=key,
                invoked_ms=invoked_ms,
                completed_ms=None if result.outcome is OperationOutcome.UNKNOWN else self._system.now_ms(),
                outcome=result.outcome,
                value=value,
                expected=expected,
                version=result.version,
                request_id=request_id,
            )
            self.history.append(operation)
        return operation

    async def _attempt(
        self, key: str, value: str | None, expected: int | None, request_id: str, retry_until_ms: float
    ) -> Observation:
        """Send a write until its outcome is definite or `retry_until_ms` has passed."""
        uncertain = False
        while True:
            result = await self._system.write(
                key, value, expected=expected, timeout_ms=self.timeout_ms, request_id=request_id
            )
            if result.outcome is OperationOutcome.OK:
                self._update_session(result.session)
                return result
            uncertain |= result.outcome is OperationOutcome.UNKNOWN
            if not uncertain and result.outcome is OperationOutcome.CONDITION_FAILED:
                return result
            if not self._system.idempotent or self._system.now_ms() >= retry_until_ms:
                return Observation(OperationOutcome.UNKNOWN) if uncertain else result
            await asyncio.sleep(RETRY_PAUSE_S)

    async def read(self, key: str, level: Level = Level.COMMITTED, node: str = "") -> Operation:
        """Read a key at a node, the leader by default. A session read sends this client's session token."""
        node = node or self._system.leading()
        session = self.session if level is Level.SESSION else ""
        invoked_ms = self._system.now_ms()
        result = await self._system.read(node, key, level=level, session=session)
        self._update_session(result.session)
        operation = Operation(
            client=self.name,
            kind=OperationKind.READ,
            key=key,
            invoked_ms=invoked_ms,
            completed_ms=self._system.now_ms(),
            outcome=result.outcome,
            observed=result.value,
            version=result.version,
            # Without a session token a node may return any version.
            level=Level.LOCAL if level is Level.SESSION and not session else level,
            node=node,
            session=parsed_session(session),
        )
        self.history.append(operation)
        return operation

    def _update_session(self, session: str) -> None:
        if session:
            self.session = newer_session(self.session, session)


class OperationMix(NamedTuple):
    """The shares of puts, conditional puts and deletes among the operations of a client, and the levels of its reads.

    A client with session reads must have no other reads: its session token does not cover what a strong read has seen.
    """

    levels: tuple[Level, ...] = (Level.COMMITTED,)
    put_share: float = 0.55
    conditional_share: float = 0.0
    delete_share: float = 0.1
    pause_ms: float = 8.0
    retry_ms: float = 0.0


async def run_workload(
    client: RecordingClient, keys: Sequence[str], nodes: Sequence[str], mix: OperationMix, ended: Callable[[], bool]
) -> None:
    """Read and write at random until `ended`; session reads go to any of `nodes`, others to the leader."""
    rng = random.Random(client.name)
    versions: dict[str, int] = {}
    while not ended():
        key, draw = rng.choice(keys), rng.random()
        if draw < mix.put_share:
            operation = await client.put(key, retry_ms=mix.retry_ms)
        elif draw < mix.put_share + mix.conditional_share:
            operation = await client.put(key, expected=versions.get(key, 0), retry_ms=mix.retry_ms)
        elif draw < mix.put_share + mix.conditional_share + mix.delete_share:
            operation = await client.delete(key, retry_ms=mix.retry_ms)
        else:
            level = rng.choice(mix.levels)
            operation = await client.read(key, level, rng.choice(nodes) if level is Level.SESSION else "")
        if operation.outcome in (OperationOutcome.OK, OperationOutcome.CONDITION_FAILED):
            versions[key] = 0 if operation.kind is OperationKind.DELETE else operation.version
        failed = operation.outcome is OperationOutcome.FAILED
        await asyncio.sleep(RETRY_PAUSE_S if failed else mix.pause_ms * rng.uniform(0.5, 1.5) / 1000)


def parsed_session(session: str) -> tuple[int, int] | None:
    """The epoch and version in a session token of a retinue cluster, `None` for any other text."""
    epoch, _, version = session.partition(".")
    return (int(epoch), int(version)) if epoch.isdecimal() and version.isdecimal() else None


def newer_session(one: str, other: str) -> str:
    """Of two session tokens of a retinue cluster, the one with the higher version; the second if they are equal."""
    return one if (parsed_session(one) or (0, 0))[1] > (parsed_session(other) or (0, 0))[1] else other
