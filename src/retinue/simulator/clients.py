"""What the clients of a simulated cluster do, and how they take what they are told.

A client does one thing at a time, and sends it to the node that it believes to lead. It follows the rules for every
client: an unknown outcome may be retried, under the same request id; a refusal is definite only when no earlier attempt
of the same request may still be on its way. Each finished operation goes into the history.

* registers: read at every level, write, compare-and-set, delete;
* a list and a counter that grow by compare-and-set;
* a set with one key per element;
* batches that write three keys whose numbers always have the same sum, and scans of them;
* transactions: writes that take effect only if no key that the client has looked at has changed since.

What a client does is a generator. It yields a `_Request` and gets the answer, or it yields a pause in milliseconds.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Generator
from functools import partial
from typing import Any, NamedTuple

import msgspec

from retinue.checking.history import ABSENT, PRESENT, Fate, Level, Operation, OperationKind
from retinue.core.entries import Change, Kind
from retinue.core.events import Condition, Event, Outcome, ReadResult, Reason, Result, SessionRead, StrongRead
from retinue.core.replica import Replica
from retinue.simulator.cluster import SimulatedCluster
from retinue.simulator.network import Answer, Call, NoResponse, Query

SUM_PREFIX = "sum/"
SUM_KEYS = ("sum/a", "sum/b", "sum/c")
SUM_TOTAL = 100
LIST_KEY = "list"


class Habits(msgspec.Struct, frozen=True):
    """What clients are like in one run. `mix` gives the weights of `SimulatedClient.KINDS`; times in milliseconds."""

    registers: tuple[str, ...]
    mix: tuple[int, ...]
    think_ms: float
    timeout_ms: float
    attempts: int
    local_share: float = 0.15


class _Request(NamedTuple):
    """A request to a node, which `make` makes for a token."""

    node: str
    make: Callable[[int], Event | Query]
    request_id: str = ""


_Steps = Generator[_Request | float, Any, None]


class SimulatedClient:
    """A correct client. `known`: value and version of the keys that it has seen, unless they may have changed since."""

    KINDS = ("read", "write", "delete", "list", "counter", "set", "sum", "transaction")

    # Rules that mutants break.
    unanswered_is_unknown = True
    """A write without an answer may still take effect."""
    doubt_remains = True
    """After an attempt that may still take effect, no refusal of a later attempt is definite."""
    learns_from_reads = True
    """No later session read may show anything older than what was read."""

    def __init__(self, name: str, cluster: SimulatedCluster, history: list[Operation], habits: Habits) -> None:
        self.name = name
        self.time = cluster.time
        self.cluster = cluster
        self.history = history
        self.habits = habits
        self.leader = cluster.names[0]
        self.stopped = False
        self.busy = False
        self.known: dict[str, tuple[str | None, int]] = {}
        self.session = (0, 0)
        self._count = 0

    # --- one thing after another ---

    def begin(self) -> None:
        """Do the next thing."""
        self.busy = not self.stopped
        if self.busy:
            self._count += 1
            kind = self.time.random.choices(self.KINDS, self.habits.mix)[0]
            self.do(getattr(self, f"_{kind}")())

    def do(self, steps: _Steps, answer: Answer | None = None) -> None:
        """Go on with these steps. After the last one the client thinks, and begins the next thing."""
        try:
            step = steps.send(answer)
        except StopIteration:
            self.time.after(self.habits.think_ms * 2 * self.time.random.random(), self.begin)
            return
        if isinstance(step, _Request):
            patience_ms = self.habits.timeout_ms * (1.2 + self.time.random.random())
            self.cluster.calls.send(Call(step.node, partial(self.do, steps), step.request_id), step.make, patience_ms)
        else:
            self.time.after(step, self.do, steps)

    def _read(self) -> _Steps:
        draw = self.time.random.random()
        key = self.time.random.choice(self.habits.registers)
        if draw < self.habits.local_share / 3:
            self._scan()
        elif draw < self.habits.local_share:
            yield from self.read(key, Level.LOCAL)
        else:
            level = Level.SESSION if draw < 0.35 else Level.COMMITTED if draw < 0.6 else Level.STRONG
            yield from self.read(key, level)

    def _write(self) -> _Steps:
        key = self.time.random.choice(self.habits.registers)
        expected = self.known[key][1] if key in self.known and self.time.chance(0.5) else None
        return self.write({key: self._mark}, expected)

    def _delete(self) -> _Steps:
        key = self.time.random.choice(self.habits.registers)
        return self.write({key: None}, PRESENT if self.time.chance(0.8) else None)

    def _list(self) -> _Steps:
        return self._grow(LIST_KEY, lambda value: f"{value},{self._mark}" if value else self._mark)

    def _counter(self) -> _Steps:
        return self._grow("counter", lambda value: f"{int(value.split(':')[0]) + 1 if value else 1}:{self._mark}")

    def _grow(self, key: str, grown: Callable[[str | None], str]) -> _Steps:
        """Compare-and-set on what was read last; read it if nothing is known."""
        if key not in self.known:
            return self._look_up(key)
        value, version = self.known.pop(key)
        return self.write({key: grown(value)}, version)

    def _set(self) -> _Steps:
        return self.write({f"set/{self._mark}": "in"})

    def _sum(self) -> _Steps:
        one = self.time.random.randrange(SUM_TOTAL)
        other = self.time.random.randrange(SUM_TOTAL - one)
        numbers = (one, other, SUM_TOTAL - one - other)
        return self.write({key: f"{number}:{self._mark}" for key, number in zip(SUM_KEYS, numbers, strict=True)})

    def _transaction(self) -> _Steps:
        """Write one or two registers, provided that none of those that the client knows has changed."""
        registers = self.habits.registers
        unknown = [key for key in registers if key not in self.known]
        if unknown:
            return self._look_up(unknown[0])
        written = self.time.random.sample(registers, self.time.random.randint(1, min(2, len(registers))))
        unchanged = tuple((key, self.known[key][1]) for key in registers)
        return self.write({key: f"{self._mark}.{key}" for key in written}, unchanged=unchanged)

    @property
    def _mark(self) -> str:
        """A text that no other write has."""
        return f"{self.name}.{self._count}"

    # --- reads ---

    def _look_up(self, key: str) -> _Steps:
        return self.read(key, self.time.random.choice((Level.STRONG, Level.COMMITTED)))

    def read(self, key: str, level: Level) -> _Steps:
        """Read once. A read without an answer is forgotten."""
        at_leader = level is Level.STRONG or level is Level.COMMITTED
        node = self.leader if at_leader else self.time.random.choice(self.cluster.names)
        invoked_ms, session = self.time.now_ms, self.session
        deadline = invoked_ms + self.habits.timeout_ms

        def request(call_id: int) -> Event | Query:
            if level is Level.STRONG:
                return StrongRead(call_id, key, deadline)
            if level is Level.SESSION:
                return SessionRead(call_id, key, *session, deadline)
            return partial(self._answer_at_once, call_id, key, level)

        answer = yield _Request(node, request)
        if not isinstance(answer, ReadResult) or answer.reason is not Reason.OK:
            self._look_elsewhere()
            return
        row = answer.row
        value = None if row is None or row.deleted else row.value.decode()
        version = 0 if row is None else row.version
        self._record(
            kind=OperationKind.READ,
            key=key,
            level=level,
            node=node,
            invoked_ms=invoked_ms,
            completed_ms=self.time.now_ms,
            session=session if level is Level.SESSION else None,
            observed=value,
            version=version,
        )
        if level is not Level.LOCAL:
            self.known[key] = (value, ABSENT if value is None else version)
        if at_leader:
            self.cluster.oracle.shown(node, key, row, level.value)
        if answer.session is not None and self.learns_from_reads:
            self._learn(answer.session)

    def _answer_at_once(self, call_id: int, key: str, level: Level, replica: Replica) -> None:
        """What the doors do for reads that need no event."""
        local = level is Level.LOCAL
        result = replica.read_now(key, local=local) if local or replica.serving else ReadResult(Reason.NOT_LEADER)
        self.cluster.calls.answer(call_id, result)

    def _learn(self, token: tuple[int, int]) -> None:
        """Keep the session token with the highest version, as clients are told to."""
        if token[1] > self.session[1]:
            self.session = token

    def _scan(self) -> None:
        node = self.time.random.choice(self.cluster.names)
        began_ms = self.time.now_ms

        def scan(replica: Replica) -> None:
            found = {key: row.value.decode() for key, row in replica.scan(SUM_PREFIX)}
            self._record(
                kind=OperationKind.SCAN,
                key=SUM_PREFIX,
                level=Level.PREFIX,
                node=node,
                invoked_ms=began_ms,
                completed_ms=self.time.now_ms,
                observed=json.dumps(found),
                version=replica.log.trusted,
            )

        self.cluster.nodes[node].deliver(scan)

    def _look_elsewhere(self) -> None:
        """Believe in any other leader, or in the same one again."""
        self.leader = self.time.random.choice(self.cluster.names)

    def _record(self, **fields: Any) -> None:
        operation = Operation(client=self.name, **fields)
        self.history.append(operation)
        if self.time.trace is not None:
            self.time.note(self.name, operation.brief())

    # --- writes ---

    def write(
        self, parts: dict[str, str | None], expected: int | None = None, unchanged: tuple[tuple[str, int], ...] = ()
    ) -> _Steps:
        """Give these keys new values (`None`: delete the key), as one write with all its attempts.

        `expected`: the condition on the first key. `unchanged`: keys and the versions that they must still have.
        """
        request_id, invoked_ms = f"{self.name}-{self._count}", self.time.now_ms
        conditions = unchanged if expected is None else ((next(iter(parts)), expected), *unchanged)
        if conditions:
            self.cluster.oracle.conditions[request_id] = conditions
        changes = [_change(key, value) for key, value in parts.items()]
        required = [(key, _condition(version)) for key, version in conditions]
        fate, version, doubtful = Fate.UNKNOWN, 0, False
        for left in reversed(range(self.habits.attempts)):
            acks = self.time.random.randrange(len(self.cluster.names)) if self.time.chance(0.04) else None
            deadline = self.time.now_ms + self.habits.timeout_ms
            request = self.cluster.write_request(self.leader, changes, deadline, request_id, required, acks)
            answer = yield _Request(self.leader, request, request_id)
            fate, version, again = self._judge(answer, request_id)
            if fate is Fate.UNKNOWN:
                doubtful = True
            elif fate is not Fate.OK and doubtful and self.doubt_remains:
                fate, version = Fate.UNKNOWN, 0
            if not (again and left and not self.stopped and self.time.chance(0.8)):
                break
            yield 5 + 40 * self.time.random.random()
        if fate is Fate.CONDITION_FAILED and unchanged:
            fate, version = Fate.FAILED, 0  # this says nothing about the keys that it would have written
        for key, value in parts.items():
            self._record(
                kind=OperationKind.DELETE if value is None else OperationKind.PUT,
                key=key,
                invoked_ms=invoked_ms,
                completed_ms=None if fate is Fate.UNKNOWN else self.time.now_ms,
                outcome=fate,
                value=value,
                expected=expected,
                version=version,
                request_id=request_id,
            )
            self.known[key] = (value, ABSENT if value is None else version)
        if fate is not Fate.OK:
            for key in (*parts, *dict(unchanged)):
                self.known.pop(key, None)

    def _judge(self, answer: Answer, request_id: str) -> tuple[Fate, int, bool]:
        """What one attempt to write says: its fate, the version that goes with it, and whether to try again."""
        unanswered = (Fate.UNKNOWN, 0, True) if self.unanswered_is_unknown else (Fate.FAILED, 0, False)
        refused = (Fate.FAILED, 0, True)
        if isinstance(answer, NoResponse):
            self._look_elsewhere()
            return refused if answer.refused else unanswered
        assert isinstance(answer, Result)
        if answer.outcome is Outcome.COMMITTED:
            self._learn((answer.epoch, answer.version))
            return Fate.OK, answer.version, False
        if answer.outcome is Outcome.ACCEPTED:
            return Fate.UNKNOWN, 0, False
        if answer.reason in (Reason.CONDITION_FAILED, Reason.NOT_FOUND):
            return Fate.CONDITION_FAILED, answer.current, False
        if answer.reason is Reason.REQUEST_ID_REUSED:
            self.cluster.oracle.report("request ids", f"{request_id} is taken for another request")
            return Fate.UNKNOWN, 0, False
        if answer.outcome is Outcome.UNKNOWN:
            if answer.reason is Reason.LEADERSHIP_LOST:
                self._look_elsewhere()
            return unanswered
        self._look_elsewhere()
        return refused


def _change(key: str, value: str | None) -> Change:
    return Change(Kind.DELETE, key) if value is None else Change(Kind.PUT, key, value.encode())


def _condition(expected: int) -> Condition:
    return Condition(present=True) if expected == PRESENT else Condition(version=expected)
