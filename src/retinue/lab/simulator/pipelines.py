"""Clients that use the executor as Redis connections do: pipelines, transactions, `WATCH` and TTLs on a few keys.

An operation is timed at the node, from its arrival to its result, which is stricter than at the client. A deposed
leader may return stale state, as the guarantees allow; it gets no committed reads.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial

from retinue.core.entries import Change, Entry, Kind, Row, content_of
from retinue.core.events import Condition, Outcome, ReadResult, Reason, Result, StrongRead
from retinue.core.replica import Replica
from retinue.lab.histories.checks import CheckResult
from retinue.lab.histories.transactions import KeyEvent, Transaction, check_transactions
from retinue.lab.simulator.cluster import SimulatedCluster
from retinue.lab.simulator.network import Call, CallResult
from retinue.node.ttl import alive, read_time
from retinue.node.writes.batch import State
from retinue.node.writes.commands import Flush, Lane, SoloWrite, Writes
from retinue.node.writes.executor import Executor
from retinue.node.writes.watched_keys import WatchedKeys

PREFIX = "pipe/"
KEYS = tuple(f"{PREFIX}{name}" for name in "abcd")
TIMEOUT_MS = 700.0

Values = Mapping[str, str | None]


def _text(row: Row | None) -> str | None:
    return None if row is None or row.deleted else row.value.decode()


class _Operation:
    """A simulated command for the executor, with its observations.

    It reads the keys in `read`, and writes the values in `wanted` if the function `allows` accepts what it has read.
    """

    needs_confirmation = True

    def __init__(
        self, client: PipelineClient, read: Sequence[str], wanted: Values, allows: Callable[[Values], bool]
    ) -> None:
        self.client, self.read, self.wanted, self.allows = client, read, wanted, allows
        self.connection = f"{client.name}/{client.connections}"
        self.keys = [*read, *wanted]
        self.key = next(iter(wanted), "")
        self.reads = bool(read)
        self.expires_ms = 0
        self.watched: WatchedKeys | None = None
        self.watched_at = 0
        """The last version in the node's log at the time of the `WATCH` of the operation's keys."""
        self.replica: Replica | None = None
        self.arrived_ms = 0.0
        self.passed_ms = 0.0
        """When the operation was last overtaken: a later write of its keys committed while it was waiting to run.

        Until that happens, it is the time of the operation's arrival.
        """
        self.passes_left = 0
        """How many more writes may overtake the operation before it counts as starved.

        At first that is one for each client that was waiting before it.
        """
        self.has_run = False
        self.found: Values = {}
        self.written: Values = {}
        self.result: Result | None = None
        self.completed_ms = 0.0

    def run(self, state: State) -> Writes:
        assert self.replica is not None
        self.has_run = True
        self.found = {key: _text(state.get(key)) for key in self.read}
        is_broken = self.watched is not None and self.watched.is_broken(self.replica.epoch, state.get)
        self.written = self.wanted if self.allows(self.found) and not is_broken else {}
        return [
            (key, None if value is None else content_of(value.encode(), 0, self.expires_ms))
            for key, value in self.written.items()
        ]

    def update(self, value: bytes | None) -> str | None:
        self.has_run = True
        self.found = {self.key: None if value is None else value.decode()}
        self.written = self.wanted
        return self.wanted[self.key]

    def finish(self, result: Result) -> None:
        self.result, self.completed_ms = result, self.client.time.now_ms
        self.client.finished(self)


class _ConditionalPut(SoloWrite):
    """A put with `If-Match: *`, which records what it read in its operation."""

    __slots__ = ("operation",)
    operation: _Operation

    def failure(self, state: State) -> Result | None:
        self.operation.run(state)
        return super().failure(state)


class _Flush(Flush):
    """A flush that lists all keys, so that the log shows it as the delete of each."""

    __slots__ = ("operation",)
    operation: _Operation

    def list_keys(self, *sources: Iterable[str]) -> None:
        self.operation.has_run, self.operation.written = True, self.operation.wanted
        super().list_keys(KEYS)


class Ledger:
    """The operations of all pipeline clients of a run, and the checks of the executor's rules."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        self.cluster = cluster
        self.operations: list[_Operation] = []
        """All operations, in the order of their arrival."""
        self.expiries_ms: dict[str, float] = {}
        self.waiting: dict[str, _Operation] = {}
        """The first operation of each client's latest pipeline."""
        self._clients_of: dict[tuple[int, int], set[str]] = {}

    def is_current(self, replica: Replica) -> bool:
        """Whether this replica serves as the leader, and no later epoch has had one."""
        return replica.serving and replica.epoch == self.cluster.oracle.last_epoch

    def committed(self, operation: _Operation, result: Result) -> None:
        """Check an operation whose entry has committed."""
        name, oracle = operation.client.name, self.cluster.oracle
        sharing = self._clients_of.setdefault((result.epoch, result.version), set())
        if sharing and name not in sharing and not operation.reads and not self.cluster.network.delays.quiet:
            oracle.report("each write has its own delays", f"{name} shares version {result.version} with {sharing}")
        sharing.add(name)
        for other in self.waiting.values():
            is_passed = other.replica is operation.replica and other.result is None and not other.has_run
            if is_passed and other.passed_ms < operation.arrived_ms and operation.written.keys() & set(other.keys):
                other.passed_ms, other.passes_left = operation.completed_ms, other.passes_left - 1
                if other.passes_left < 0:
                    oracle.report("no command starves", f"{other.client.name} is passed again by {operation.wanted}")

    def check(self, entries: Sequence[Entry]) -> CheckResult:
        """Check all operations against the committed entries."""
        events = [
            KeyEvent(entry.version, key, _text(row))
            for entry in entries
            for key, row in entry.writes()
            if key.startswith(PREFIX)
        ]
        history = []
        for each in self.operations:
            result = each.result
            if result is not None and result.outcome is Outcome.COMMITTED:
                history.append(
                    Transaction(each.connection, each.arrived_ms, each.completed_ms, each.found, each.written)
                )
                self._check_watch(each, result.version, events)
            elif each.written and (result is None or result.outcome is Outcome.UNKNOWN):
                history.append(Transaction(each.connection, each.arrived_ms, None, each.found, each.written))
        return check_transactions(history, events, self.expiries_ms)

    def _check_watch(self, operation: _Operation, version: int, events: list[KeyEvent]) -> None:
        if operation.watched is None or not operation.written:
            return
        for event in events:
            if operation.watched_at < event.version < version and event.key in operation.read and event.value:
                self.cluster.oracle.report("watched keys", f"{operation.written} was written after {event}")


class PipelineClient:
    """One connection. It sends a few commands at once, and waits for all their results."""

    checks_ttl_on_arrival = True
    """Whether a strong read checks TTLs as of its arrival (`ttl.read_time`). A mutant breaks this rule."""

    def __init__(self, name: str, cluster: SimulatedCluster, ledger: Ledger, think_ms: float, flushes: bool) -> None:
        self.flushes = flushes
        self.name, self.cluster, self.ledger, self.think_ms = name, cluster, ledger, think_ms
        self.time, self.random = cluster.time, cluster.time.random
        self.stopped = self.busy = False
        self.connections = 0
        """How often the client has reconnected after a timeout.

        The commands that it sent on earlier connections may still take effect.
        """
        self._round = self._values = 0
        self._unfinished: set[_Operation] = set()

    def begin(self) -> None:
        """Send the next request to a node that believes it leads."""
        self.busy = not self.stopped
        if not self.busy:
            return
        self._round += 1
        self.connections += bool(self._unfinished)
        self._unfinished = set()
        self.time.after(TIMEOUT_MS, self._end, self._round)
        node = self.random.choice(self.cluster.serving() or list(self.cluster.nodes.values()))
        kinds = (self._pipeline, self._puts, self._update, self._read, self._read_strongly, self._watch)
        kind = self.random.choices(kinds, (5, 3, 2, 6, 2, 1))[0]
        if self.flushes and self.time.chance(0.04):
            kind = self._flush
        if node.up:
            node.deliver(partial(self._arrive, self._round, kind, node.executor))
        else:
            self.time.after(20, self._end, self._round)

    def _arrive(self, number: int, send: Callable[[Executor], None], executor: Executor, replica: Replica) -> None:
        if number == self._round:
            send(executor)

    def _end(self, number: int) -> None:
        if number == self._round:
            self._round += 1
            self.time.after(self.think_ms * 2 * self.random.random(), self.begin)

    # --- operations ---

    def _new_value(self) -> str:
        self._values += 1
        return f"{self.name}.{self._values}"

    def _draw(self) -> _Operation:
        one, other = self.random.sample(KEYS, 2)
        value = self._new_value()
        choices: list[tuple[Sequence[str], Values, Callable[[Values], bool]]] = [
            ((), {one: value}, lambda _: True),  # SET
            ((), {one: value, other: self._new_value()}, lambda _: True),  # MSET
            ((one,), {one: value}, lambda _: True),  # GETSET
            ((one,), {one: value}, lambda found: found[one] is None),  # SET NX
            ((one,), {one: value}, lambda found: found[one] is not None),  # SET XX
            ((one,), {one: None}, lambda found: found[one] is not None),  # GETDEL
            ((other,), {one: value}, lambda _: True),  # MULTI, GET, SET, EXEC
        ]
        return self._with_random_ttl(_Operation(self, *self.random.choice(choices)))

    def _with_random_ttl(self, operation: _Operation) -> _Operation:
        if self.time.chance(0.4):
            operation.expires_ms = (
                int(self.time.now_ms + self.random.choice((-10, 10, 40, 200)) * self.random.random()) + 1
            )
            self.ledger.expiries_ms |= dict.fromkeys(filter(None, operation.wanted.values()), operation.expires_ms)
        return operation

    def _arrived(self, executor: Executor, operations: list[_Operation]) -> list[_Operation]:
        for operation in operations:
            operation.replica, operation.passes_left = executor.replica, executor.queue.waiting() + 1
            operation.arrived_ms = operation.passed_ms = self.time.now_ms
        self.ledger.operations += operations
        self.ledger.waiting[self.name] = operations[0]
        self._unfinished = set(operations)
        return operations

    def _pipeline(self, executor: Executor) -> None:
        lane = Lane()
        for operation in self._arrived(executor, [self._draw() for _ in range(self.random.randint(1, 4))]):
            executor.submit(lane, self._as_conditional_put(operation, executor) or operation)

    def _as_conditional_put(self, operation: _Operation, executor: Executor) -> SoloWrite | None:
        (key, value), *_ = operation.wanted.items()
        if value is None or operation.read != (key,) or operation.allows({key: None}) or self.time.chance(0.5):
            return None
        change, now_ms = Change(Kind.PUT, key, value.encode(), 0, operation.expires_ms), self.time.now_ms
        conditions = [(key, Condition(present=True))]
        write = _ConditionalPut(
            [change], operation.finish, now_ms, now_ms + executor.queue.timeout_ms, conditions=conditions
        )
        write.operation = operation
        return write

    def _puts(self, executor: Executor) -> None:
        """Send puts through the executor's fast path, or through a lane if that declines them."""
        operations, puts = [], []
        for _ in range(self.random.choice((1, 1, 3))):
            key, value = self.random.choice(KEYS), self._new_value()
            operations.append(self._with_random_ttl(_Operation(self, (), {key: value}, lambda _: True)))
            puts.append((key, content_of(value.encode(), 0, operations[-1].expires_ms), 100))
        self._arrived(executor, operations)

        def finish(result: Result) -> None:
            for operation in operations:
                operation.finish(result)

        is_taken = executor.fast_paths.try_put_all(puts, finish)
        lane = Lane()
        for operation in operations:
            if is_taken:
                operation.has_run, operation.written = True, operation.wanted
            else:
                executor.submit(lane, operation)

    def _update(self, executor: Executor) -> None:
        """Send a command that reads and writes one key, through the executor's fast path for counters.

        If the fast path declines the command, it goes through a lane.
        """
        key = self.random.choice(KEYS)
        (operation,) = self._arrived(executor, [_Operation(self, (key,), {key: self._new_value()}, lambda _: True)])
        if not executor.fast_paths.try_update(operation):
            executor.submit(Lane(), operation)

    def _flush(self, executor: Executor) -> None:
        (operation,) = self._arrived(executor, [_Operation(self, (), dict.fromkeys(KEYS), lambda _: True)])
        flush = _Flush(operation.finish, self.time.now_ms, self.time.now_ms + executor.queue.timeout_ms)
        flush.operation = operation
        executor.submit(Lane(), flush)

    def _watch(self, executor: Executor) -> None:
        """`WATCH` a key now, and `EXEC` a little later."""
        replica, (key, other) = executor.replica, self.random.sample(KEYS, 2)
        if not replica.serving:
            self._end(self._round)
            return
        operation = _Operation(self, (key,), {other: self._new_value()}, lambda _: True)
        operation.watched, operation.watched_at = WatchedKeys(), replica.log.last
        executor.watch(
            operation.watched, key, alive(replica, key, replica.read_committed(key), executor.host.earliest_ms())
        )

        def execute(executor: Executor) -> None:
            executor.submit(Lane(), *self._arrived(executor, [operation]))

        node = self.cluster.nodes[replica.name]
        self.time.after(100 * self.random.random(), node.deliver, partial(self._arrive, self._round, execute, executor))

    def finished(self, operation: _Operation) -> None:
        """Record an operation's result."""
        result = operation.result
        assert result is not None
        if result.reason is Reason.NOT_FOUND:
            operation.result = result = Result(Outcome.COMMITTED, Reason.OK)
        if result.outcome is Outcome.COMMITTED and result.epoch:
            self.ledger.committed(operation, result)
        if operation in self._unfinished:
            self._unfinished.remove(operation)
            if not self._unfinished:
                self._end(self._round)

    # --- reads ---

    def _read(self, executor: Executor) -> None:
        """Read all keys, as `MGET` does.

        A leader that has been replaced may return stale values, so there the read is submitted as a write that changes
        nothing.
        """
        replica, now_ms = executor.replica, executor.host.earliest_ms()
        if self.ledger.is_current(replica):
            self._note(
                {key: alive(replica, key, replica.read_committed(key), now_ms) for key in KEYS}, self.time.now_ms
            )
        elif replica.serving:
            operation = _Operation(
                self, [key for key in KEYS if key not in replica.log.versions_of], {}, lambda _: True
            )
            executor.submit(Lane(), *self._arrived(executor, [operation]))
            return
        self._end(self._round)

    def _read_strongly(self, executor: Executor) -> None:
        replica, key, number, began_ms = executor.replica, self.random.choice(KEYS), self._round, self.time.now_ms
        at_ms = read_time(replica, key, executor.host.earliest_ms())

        def on_response(response: CallResult) -> None:
            if number == self._round and isinstance(response, ReadResult) and response.reason is Reason.OK:
                checked_ms = at_ms if self.checks_ttl_on_arrival else executor.host.earliest_ms()
                self._note({key: alive(replica, key, response.row, checked_ms)}, began_ms)
            self._end(number)

        request = partial(StrongRead, key=key, deadline=began_ms + TIMEOUT_MS)
        self.cluster.calls.send(Call(replica.name, on_response), request, TIMEOUT_MS)

    def _note(self, rows: Mapping[str, Row | None], began_ms: float) -> None:
        operation = _Operation(self, list(rows), {}, lambda _: True)
        operation.found = {key: _text(row) for key, row in rows.items()}
        operation.arrived_ms, operation.completed_ms = began_ms, self.time.now_ms
        operation.result = Result(Outcome.COMMITTED, Reason.OK)
        self.ledger.operations.append(operation)
