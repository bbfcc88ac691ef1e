"""Simulated clients: their workload, their retries, and the history that they record.

A client runs one operation at a time, and sends it to the node that it believes is the leader. It follows the rules for
every client: an unknown outcome may be retried under the same request id; a refusal is definite only if no earlier
attempt of the same request may still be in flight, or if it is a final failure. Each finished operation goes into the
history.

* registers: read at every level, write, compare-and-set, delete;
* a list and a counter that grow by compare-and-set;
* a set with one key per element;
* batches that write three keys whose numbers always have the same sum, and scans of them;
* transactions: writes that take effect only if no key that the client has read has changed since.

An operation is a *flow*: a generator that yields a `_Request` and receives the response, or yields a pause in
milliseconds.
"""

import json
from collections.abc import Callable, Generator
from functools import partial
from typing import Any, NamedTuple

import msgspec

from retinue.core.entries import Change, Kind
from retinue.core.events import Condition, Event, Outcome, ReadResult, Reason, Result, SessionRead, StrongRead
from retinue.core.replica import Limits, Replica
from retinue.core.request_ids import AUTOMATIC_PREFIX
from retinue.lab.histories.history import ABSENT, PRESENT, Level, Operation, OperationKind, OperationOutcome
from retinue.lab.simulator.cluster import SimulatedCluster
from retinue.lab.simulator.network import Call, CallResult, NoResponse, Query
from retinue.node.requests import CoreResult
from retinue.node.writes.commands import Attempt

SUM_PREFIX = "sum/"
SUM_KEYS = ("sum/a", "sum/b", "sum/c")
SUM_TOTAL = 100
LIST_KEY = "list"


class Workload(msgspec.Struct, frozen=True):
    """The behaviour of the clients in one run."""

    registers: tuple[str, ...]
    mix: tuple[int, ...]
    """The weights of `SimulatedClient.KINDS`."""
    think_ms: float
    timeout_ms: float
    attempts: int
    local_share: float = 0.15


class _Request(NamedTuple):
    """A request to a node. `make` builds it for a call id."""

    node: str
    make: Callable[[int], Event | Query]
    request_id: str = ""


_Flow = Generator[_Request | float, Any]


class SimulatedClient:
    """A simulated client that follows the rules for retries and sessions. Mutants break them."""

    KINDS = ("read", "write", "delete", "list", "counter", "set", "sum", "transaction")

    # Rules that mutants break.
    no_response_is_unknown = True
    """Whether the client follows the rule that a write without a response may still take effect."""
    doubt_remains = True
    """Whether the client follows the rule that a write stays in doubt after an attempt that may still take effect.

    The refusal of a later attempt is then definite only if its result `is_final`.
    """
    learns_from_reads = True
    """Whether the client keeps the session token of a read, so that no later session read returns anything older."""

    def __init__(self, name: str, cluster: SimulatedCluster, history: list[Operation], workload: Workload) -> None:
        self.name = name
        self.time = cluster.time
        self.cluster = cluster
        self.history = history
        self.workload = workload
        self.leader = cluster.names[0]
        self.stopped = False
        self.busy = False
        self.known: dict[str, tuple[str | None, int]] = {}
        """The value and version of each key that the client has seen, unless the key may have changed since."""
        self.session = (0, 0)
        self._count = 0

    # --- the operation loop ---

    def begin(self) -> None:
        """Start the next operation."""
        self.busy = not self.stopped
        if self.busy:
            self._count += 1
            kind = self.time.random.choices(self.KINDS, self.workload.mix)[0]
            self.do(getattr(self, f"_{kind}")())

    def do(self, flow: _Flow, response: CallResult | None = None) -> None:
        """Resume an operation's flow. When it ends, wait for a think time and start the next operation."""
        try:
            yielded = flow.send(response)
        except StopIteration:
            self.time.after(self.workload.think_ms * 2 * self.time.random.random(), self.begin)
            return
        if isinstance(yielded, _Request):
            wait_ms = self.workload.timeout_ms * (1.2 + self.time.random.random())
            call = Call(yielded.node, partial(self.do, flow), yielded.request_id)
            self.cluster.calls.send(call, yielded.make, wait_ms)
        else:
            self.time.after(yielded, self.do, flow)

    def _read(self) -> _Flow:
        draw = self.time.random.random()
        key = self.time.random.choice(self.workload.registers)
        if draw < self.workload.local_share / 3:
            self._scan()
        elif draw < self.workload.local_share:
            yield from self.read(key, Level.LOCAL)
        else:
            level = Level.SESSION if draw < 0.35 else Level.COMMITTED if draw < 0.6 else Level.STRONG
            yield from self.read(key, level)

    def _write(self) -> _Flow:
        key = self.time.random.choice(self.workload.registers)
        expected = self.known[key][1] if key in self.known and self.time.chance(0.5) else None
        return self.write({key: self._unique_value}, expected)

    def _delete(self) -> _Flow:
        key = self.time.random.choice(self.workload.registers)
        return self.write({key: None}, PRESENT if self.time.chance(0.8) else None)

    def _list(self) -> _Flow:
        return self._grow(LIST_KEY, lambda value: f"{value},{self._unique_value}" if value else self._unique_value)

    def _counter(self) -> _Flow:
        return self._grow(
            "counter", lambda value: f"{int(value.split(':')[0]) + 1 if value else 1}:{self._unique_value}"
        )

    def _grow(self, key: str, grown: Callable[[str | None], str]) -> _Flow:
        """Replace a key's value by `grown(value)`, with a compare-and-set on the last value read.

        If no value is known, read the key instead, for a later call.
        """
        if key not in self.known:
            return self._refresh(key)
        value, version = self.known.pop(key)
        return self.write({key: grown(value)}, version)

    def _set(self) -> _Flow:
        return self.write({f"set/{self._unique_value}": "in"})

    def _sum(self) -> _Flow:
        one = self.time.random.randrange(SUM_TOTAL)
        other = self.time.random.randrange(SUM_TOTAL - one)
        numbers = (one, other, SUM_TOTAL - one - other)
        return self.write(
            {key: f"{number}:{self._unique_value}" for key, number in zip(SUM_KEYS, numbers, strict=True)}
        )

    def _transaction(self) -> _Flow:
        """Write one or two registers, provided that no register has changed since the client last saw it."""
        registers = self.workload.registers
        unknown = [key for key in registers if key not in self.known]
        if unknown:
            return self._refresh(unknown[0])
        written = self.time.random.sample(registers, self.time.random.randint(1, min(2, len(registers))))
        unchanged = tuple((key, self.known[key][1]) for key in registers)
        return self.write({key: f"{self._unique_value}.{key}" for key in written}, unchanged=unchanged)

    @property
    def _unique_value(self) -> str:
        """A value that no other write has."""
        return f"{self.name}.{self._count}"

    # --- reads ---

    def _refresh(self, key: str) -> _Flow:
        return self.read(key, self.time.random.choice((Level.STRONG, Level.COMMITTED)))

    def read(self, key: str, level: Level) -> _Flow:
        """Read once. A read without a response is not recorded."""
        at_leader = level is Level.STRONG or level is Level.COMMITTED
        node = self.leader if at_leader else self.time.random.choice(self.cluster.names)
        invoked_ms, session = self.time.now_ms, self.session
        deadline = invoked_ms + self.workload.timeout_ms

        def request(call_id: int) -> Event | Query:
            if level is Level.STRONG:
                return StrongRead(call_id, key, deadline)
            if level is Level.SESSION:
                return SessionRead(call_id, key, *session, deadline)
            if level is Level.COMMITTED:
                return partial(self._read_under_lease, call_id, node, key, deadline)
            return partial(self._read_now, call_id, key, level)

        response = yield _Request(node, request)
        if not isinstance(response, ReadResult) or response.reason is not Reason.OK:
            self._switch_leader()
            return
        row = response.row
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
        if response.session is not None and self.learns_from_reads:
            self._learn(response.session)

    def _read_under_lease(self, call_id: int, node: str, key: str, deadline: float, _: Replica) -> None:
        """Serve a committed read as the real servers do, at some time after the core has allowed it.

        The core allows it under the leader's lease, or after a round that confirms the leader's epoch.
        """
        host = self.cluster.nodes[node]

        def on_result(result: CoreResult) -> None:
            if result.reason is Reason.OK:
                host.deliver(partial(self._read_now, call_id, key, Level.COMMITTED))
            else:
                self.cluster.calls.complete(call_id, result)

        host.request_lease(deadline, on_result)

    def _read_now(self, call_id: int, key: str, level: Level, replica: Replica) -> None:
        """Serve a read that needs no event, as the servers do."""
        local = level is Level.LOCAL
        result = replica.read_now(key, local=local) if local or replica.serving else ReadResult(Reason.NOT_LEADER)
        self.cluster.calls.complete(call_id, result)

    def _learn(self, token: tuple[int, int]) -> None:
        """Keep the session token with the highest version, as every client must."""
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

    def _switch_leader(self) -> None:
        """Pick a random node, possibly the same one, as the presumed leader."""
        self.leader = self.time.random.choice(self.cluster.names)

    def _record(self, **fields: Any) -> None:
        operation = Operation(client=self.name, **fields)
        self.history.append(operation)
        if self.time.trace is not None:
            self.time.note(self.name, operation.brief())

    # --- writes ---

    def write(
        self, parts: dict[str, str | None], expected: int | None = None, unchanged: tuple[tuple[str, int], ...] = ()
    ) -> _Flow:
        """Give these keys new values (`None`: delete the key), as one write with all its attempts.

        `expected`: the condition on the first key. `unchanged`: keys and the versions that they must still have.
        """
        # A short log forgets an automatic id before the retries have ended.
        is_automatic = self._count % 2 and self.cluster.setup.limits.retention >= Limits().retention
        prefix = AUTOMATIC_PREFIX if is_automatic else ""
        request_id, invoked_ms = f"{prefix}{self.name}-{self._count}", self.time.now_ms
        conditions = unchanged if expected is None else ((next(iter(parts)), expected), *unchanged)
        if conditions:
            self.cluster.oracle.conditions[request_id] = conditions
        changes = [_change(key, value) for key, value in parts.items()]
        required = [(key, _condition(version)) for key, version in conditions]
        fate, version, doubtful = OperationOutcome.UNKNOWN, 0, False
        for left in reversed(range(self.workload.attempts)):
            acks = self.time.random.randrange(len(self.cluster.names)) if self.time.chance(0.04) else None
            deadline = self.time.now_ms + self.workload.timeout_ms
            attempt = Attempt(is_retry=doubtful)
            request = self.cluster.write_request(self.leader, changes, deadline, request_id, required, acks, attempt)
            response = yield _Request(self.leader, request, request_id)
            fate, version, again = self._classify(response, request_id)
            if fate is OperationOutcome.UNKNOWN:
                doubtful = True
            elif fate is not OperationOutcome.OK and doubtful and self.doubt_remains and not _is_final(response):
                fate, version = OperationOutcome.UNKNOWN, 0
            if not (again and left and not self.stopped and self.time.chance(0.8)):
                break
            yield 5 + 40 * self.time.random.random()
        if fate is OperationOutcome.CONDITION_FAILED and unchanged:
            fate, version = OperationOutcome.FAILED, 0  # this implies nothing about the keys that it would have written
        for key, value in parts.items():
            self._record(
                kind=OperationKind.DELETE if value is None else OperationKind.PUT,
                key=key,
                invoked_ms=invoked_ms,
                completed_ms=None if fate is OperationOutcome.UNKNOWN else self.time.now_ms,
                outcome=fate,
                value=value,
                expected=expected,
                version=version,
                request_id=request_id,
            )
            self.known[key] = (value, ABSENT if value is None else version)
        if fate is not OperationOutcome.OK:
            for key in (*parts, *dict(unchanged)):
                self.known.pop(key, None)

    def _classify(self, response: CallResult, request_id: str) -> tuple[OperationOutcome, int, bool]:
        """Classify the response to one write attempt: its outcome, its version (or 0), and whether to retry."""
        no_response = (
            (OperationOutcome.UNKNOWN, 0, True) if self.no_response_is_unknown else (OperationOutcome.FAILED, 0, False)
        )
        refused = (OperationOutcome.FAILED, 0, True)
        if isinstance(response, NoResponse):
            self._switch_leader()
            return refused if response.refused else no_response
        assert isinstance(response, Result)
        if response.outcome is Outcome.COMMITTED:
            self._learn((response.epoch, response.version))
            return OperationOutcome.OK, response.version, False
        if response.outcome is Outcome.ACCEPTED:
            return OperationOutcome.UNKNOWN, 0, False
        if response.reason in (Reason.CONDITION_FAILED, Reason.NOT_FOUND):
            return OperationOutcome.CONDITION_FAILED, response.current, False
        if response.reason is Reason.REQUEST_ID_REUSED:
            self.cluster.oracle.report("request ids", f"{request_id} was mistaken for another request")
            return OperationOutcome.UNKNOWN, 0, False
        if response.outcome is Outcome.UNKNOWN:
            if response.reason is Reason.LEADERSHIP_LOST:
                self._switch_leader()
            return no_response
        self._switch_leader()
        return refused


def _is_final(response: CallResult) -> bool:
    return isinstance(response, Result) and response.is_final


def _change(key: str, value: str | None) -> Change:
    return Change(Kind.DELETE, key) if value is None else Change(Kind.PUT, key, value.encode())


def _condition(expected: int) -> Condition:
    return Condition(present=True) if expected == PRESENT else Condition(version=expected)
