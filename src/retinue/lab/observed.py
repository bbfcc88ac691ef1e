"""Recording clients on a target: their history for the checkers, and each write request."""

from typing import NamedTuple

from retinue.core.events import Outcome
from retinue.lab.histories.history import Level, Operation, OperationOutcome
from retinue.lab.histories.recording import Observation, OperationMix, RecordingClient, newer_session
from retinue.lab.targets.contract import Target

_OUTCOMES = {
    Outcome.COMMITTED: OperationOutcome.OK,
    Outcome.NOT_WRITTEN: OperationOutcome.FAILED,
    Outcome.UNKNOWN: OperationOutcome.UNKNOWN,
}


class ObservedAttempt(NamedTuple):
    """One write request; a retried operation has several."""

    begun_ms: float
    ended_ms: float
    outcome: Outcome
    detail: str = ""
    """The error message of a failure."""


class Observed:
    """Adapts a target to `SystemUnderTest` for recording clients, and collects their history.

    `timeout_ms`: the write timeout of each client.
    """

    def __init__(self, target: Target, leader: str, timeout_ms: float) -> None:
        self.leader = leader
        """The node that clients believe to be the leader."""
        self.history: list[Operation] = []
        self.attempts: list[ObservedAttempt] = []
        self.newest_session = ""
        """The most advanced session token."""
        self.idempotent = target.idempotent
        self._target = target
        self._timeout_ms = timeout_ms

    def client(self, name: str) -> RecordingClient:
        """A client whose operations go into `history`."""
        return RecordingClient(name, self, self.history, self._timeout_ms)

    def mix(self, number: int, retry_ms: float) -> OperationMix:
        """The mix of operations for the client with this number.

        Half of the clients retry for `retry_ms`, and half read with session tokens.
        """
        target = self._target
        levels = (Level.STRONG, Level.COMMITTED) if target.sessions else (Level.COMMITTED,)
        return OperationMix(
            levels=(Level.SESSION,) if target.sessions and number // 2 % 2 else levels,
            delete_share=0.1 if target.deletes else 0.0,
            retry_ms=retry_ms if number % 2 else 0.0,
        )

    def now_ms(self) -> float:
        """The clock of the target."""
        return self._target.now_ms()

    def leading(self) -> str:
        """The node that clients believe to be the leader."""
        return self.leader

    async def write(
        self, key: str, value: str | None, *, expected: int | None, timeout_ms: float, request_id: str
    ) -> Observation:
        """Put a value or delete the key. The only condition that targets support is that a deleted key existed."""
        written = await self._target.write(key, value, None, timeout_ms, request_id)
        self.attempts.append(ObservedAttempt(written.begun_ms, written.ended_ms, written.outcome, written.detail))
        if written.session:
            self.newest_session = newer_session(self.newest_session, written.session)
        outcome = OperationOutcome.CONDITION_FAILED if written.absent else _OUTCOMES[written.outcome]
        return Observation(outcome, written.version if outcome is OperationOutcome.OK else 0, session=written.session)

    async def read(self, node: str, key: str, *, level: Level, session: str) -> Observation:
        """Read at one node."""
        read_level = level.value if level in (Level.COMMITTED, Level.STRONG) else ""
        seen = await self._target.read(node, key, session=session, level=read_level)
        if not seen.responded:
            return Observation(OperationOutcome.FAILED)
        value, version = (None, 0) if seen.cell is None else (seen.cell.value, seen.cell.version)
        return Observation(OperationOutcome.OK, version, value, seen.session)
