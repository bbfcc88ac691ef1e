"""Clients that change collections and wait for their elements, through the executor, as Redis connections do.

The rules of waiting are checked here, when they are broken; everything else in `collection_checks.py`.
"""

from collections import defaultdict
from collections.abc import Callable, Sequence
from functools import partial

from retinue.core.entries import CollectionRow, Row
from retinue.core.events import Effect, Event, Reason, Result, Started
from retinue.core.keyspace.collection import HASH, LIST, ZSET
from retinue.core.keyspace.datatypes import DATATYPES, List, SortedSet
from retinue.core.replica import Replica
from retinue.lab.simulator.collection_checks import CollectionLedger
from retinue.lab.simulator.collection_model import MIXED_KEYS, QUEUES, USUAL_KEY, ModelCommand
from retinue.lab.simulator.faults import SeedPlan
from retinue.lab.simulator.node import SimulatedNode
from retinue.node.writes.batch import State, patch_content
from retinue.node.writes.commands import Lane, Writes
from retinue.node.writes.executor import Executor
from retinue.node.writes.pop_receipts import Popped
from retinue.node.writes.waiters import Found, Waiter

TIMEOUT_MS = 700.0
FINAL_HOLD_MS = 50.0
"""Pop receipts are held this long once the faults are over."""

STALLED_TICKS = 2
"""For how many of the executor's ticks a blocking pop may stay asleep while its key has elements.

Reaching this number is a violation.
"""

_FIELDS = [b"f%d" % number for number in range(12)]


def _perform(action: ModelCommand, row: Row | None) -> tuple[Writes, Popped | None]:
    """The writes of a command that finds `row`, and what it pops."""
    name, key, type_, argument, is_left = action
    if not action.reads:
        return [(key, argument and argument.decode())], None
    if isinstance(row, CollectionRow) and row.encoding == type_:
        patch, expires_ms, popped = DATATYPES[type_](row.collection), row.expires_ms, None
    elif row is None and name in ("push", "put"):
        patch, expires_ms, popped = DATATYPES[type_].fresh(), 0, None
    else:
        return (), None
    if name == "push":
        assert isinstance(patch, List)
        for element in argument:
            patch.push(element, is_left=is_left)
    elif name == "put":
        patch.update(argument)
    elif name == "pop" and isinstance(patch, List):
        popped = Popped(key, type_, [patch.pop(is_left=is_left)], is_left, expires_ms)
    elif name == "pop":
        assert isinstance(patch, SortedSet)
        score, member = list(patch.in_order())[0 if is_left else -1]
        patch.remove([member])
        popped = Popped(key, type_, [(score, member)], is_left, expires_ms)
    else:
        expires_ms = argument
    return [(key, patch_content(patch, expires_ms))], popped


class _Command:
    """A command that does not block."""

    needs_confirmation = True

    def __init__(self, ledger: CollectionLedger, action: ModelCommand, then: Callable[[], None]) -> None:
        self.ledger, self.action, self.then = ledger, action, then
        self.keys, self.reads = [action.key], action.reads

    def run(self, state: State) -> Writes:
        row = state.get(self.action.key) if self.reads else None
        self.ledger.ran(self, self.action, row)
        return _perform(self.action, row)[0]

    def finish(self, result: Result) -> None:
        if result.reason is Reason.INTERNAL_ERROR:
            self.ledger.report("no command fails", f"{self.action}")
        self.ledger.finished(self, result)
        self.then()


class _BlockingPop:
    """A pop from the first of its keys that has elements."""

    waiter: Waiter
    commit_reply = b""

    def __init__(self, ledger: CollectionLedger, others: dict[_BlockingPop, int], then: Callable[[], None]) -> None:
        self.ledger, self.others, self.then = ledger, others, then
        self.is_abandoned = False
        self.attempts: list[int] = []
        """For each attempt to pop, its number in the sequence of all commands that have run."""
        self.misses: list[int] = []
        """Those of the numbers in `attempts` at which the pop found nothing."""

    def attempt(self, state: State) -> Found | None:
        self.attempts.append(next(self.ledger.numbers))
        self._check_turn()
        for key in self.waiter.keys:
            action, row = ModelCommand("pop", key, self.waiter.type, is_left=True), state.get(key)
            writes, popped = _perform(action, row)
            if popped is not None:
                self.ledger.ran(self, action, row, is_blocking=True)
                return Found(self.waiter.keys, writes, popped)
        self.misses.append(self.attempts[-1])
        self.ledger.finished(self, None)
        return None

    def _check_turn(self) -> None:
        """Report a violation if this pop is tried ahead of an older one that waits for the same keys.

        That is so if the older pop had no attempt since this one last found nothing.
        """
        for other in self.others if self.misses else ():
            is_older = other.misses and other.misses[0] < self.attempts[0] and other.attempts[-1] < self.misses[-1]
            if is_older and other.is_waiting and {*self.waiter.keys} <= {*other.waiter.keys}:
                self.ledger.report("the oldest waiter is first", f"{self.waiter.client} before {other.waiter.client}")

    @property
    def is_waiting(self) -> bool:
        return self.waiter.attempt is None and not self.is_abandoned

    def end(self, result: Result | None) -> None:
        self.others.pop(self, None)
        self.ledger.finished(self, result, is_heard=not self.is_abandoned)
        self.then()


class CollectionWorkload:
    """The clients that use collections in one run, and a periodic read of the collections at all nodes."""

    def __init__(self, ledger: CollectionLedger, plan: SeedPlan) -> None:
        self.ledger, self.cluster, self.plan = ledger, ledger.cluster, plan
        self.stopped = False
        self.pops: dict[Executor, dict[_BlockingPop, int]] = defaultdict(dict)
        """For each executor, its blocking pops that have no result yet.

        Each has the number of ticks for which it should already have been woken.
        """
        self._clients = [_Client(f"q{n}", self, is_worker=n % 3 > 0) for n in range(plan.collection_clients)]
        self.cluster.on_event = self._on_event

    @property
    def busy(self) -> bool:
        """Whether a client waits for a result, or the leader has pop receipts."""
        logs = [node.executor.replica.log for node in self.cluster.serving()]
        return any(client.busy for client in self._clients) or any(log.has_pop_receipts for log in logs)

    def begin(self) -> None:
        """Start all clients."""
        for client in self._clients:
            client.begin()
        self._read()

    def _read(self) -> None:
        for node in self.cluster.nodes.values():
            if node.replica is not None and node.is_synced and not node.is_astray:
                self.ledger.read(node.replica)
        if not self.stopped:
            self.cluster.time.after(self.plan.collection_think_ms, self._read)

    def _on_event(self, node: SimulatedNode, event: Event, effects: Sequence[Effect]) -> None:
        if type(event) is Started:
            node.executor.on_tick = partial(self._tick, node.executor)
        self.ledger.note_event(node.executor.replica, event, effects)

    def _tick(self, executor: Executor) -> None:
        """On each tick of an executor, check that no blocking pop sleeps while its key has elements.

        It may sleep if another pop is about to take them.
        """
        executor.pop_receipts.hold_ms = FINAL_HOLD_MS if self.stopped else self.plan.receipt_hold_ms
        pops, replica = self.pops[executor], executor.replica
        if not pops or not replica.serving or replica.leadership is None:
            return
        pending = {key for pop in pops if not pop.is_waiting for key in pop.waiter.keys}.union(replica.log.versions_of)
        for pop, ticks in pops.items():
            rows = (replica.read_committed(key) for key in pop.waiter.keys if key not in pending)
            is_due = any(row is not None and row.encoding == pop.waiter.type and not row.expires_ms for row in rows)
            pops[pop] = ticks + 1 if is_due and not replica.leadership.transfer.is_begun else 0
            if pops[pop] == STALLED_TICKS:
                self.ledger.report("nobody waits beside elements", f"{pop.waiter.client} for {pop.waiter.keys}")


class _Client:
    """One connection. A worker mostly waits for jobs; the others send pipelines."""

    def __init__(self, name: str, workload: CollectionWorkload, *, is_worker: bool) -> None:
        self.name, self.workload, self.is_worker = name, workload, is_worker
        self.cluster, self.ledger = workload.cluster, workload.ledger
        self.time, self.random = self.cluster.time, self.cluster.time.random
        self.busy = False
        self._last_pop: _BlockingPop | None = None
        self._round = self._connections = self._values = 0

    def begin(self) -> None:
        self.busy = not self.workload.stopped
        if not self.busy:
            return
        self._round += 1
        end = partial(self._end, self._round)
        if nodes := self.cluster.serving():
            send = self._pop if self.is_worker and self.time.chance(0.9) else self._pipeline
            node = self.random.choice(nodes)
            node.deliver(partial(self._arrive, self._round, partial(send, node, end)))
        self.time.after(TIMEOUT_MS if nodes else 50, end)

    def _arrive(self, number: int, send: Callable[[], None], replica: Replica) -> None:
        if number == self._round and replica.cluster_id == self.cluster.cluster_id:
            send()

    def _end(self, number: int) -> None:
        if number == self._round:
            self._round += 1
            self.time.after(self.workload.plan.collection_think_ms * 2 * self.random.random(), self.begin)

    # --- blocking pops ---

    def _pop(self, node: SimulatedNode, end: Callable[[], None]) -> None:
        executor, random = node.executor, self.random
        keys, type_ = random.sample(QUEUES, random.choice((1, 2))), LIST
        if self.time.chance(0.15):
            type_ = random.choice((LIST, ZSET))
            keys = [USUAL_KEY[type_]]
        if self._last_pop is not None and self._last_pop in self._last_pop.others:
            self._connections += 1  # A connection has one blocking command at a time.
        pop = self._last_pop = _BlockingPop(self.ledger, self.workload.pops[executor], end)
        pop.others[pop] = 0
        pop.waiter = executor.waiters.begin(Lane(), pop, f"{self.name}/{self._connections}", keys, type_)
        pop.waiter.is_pop = True
        give_up = partial(self._give_up, node, executor, pop)
        if self.time.chance(0.25):
            self.time.after(150 * random.random() ** 2, self._go_away, pop, give_up)
        self.time.after(random.choice((50, 200, 500)) * random.random(), give_up)

    def _go_away(self, pop: _BlockingPop, give_up: Callable[[], None]) -> None:
        """Close the connection. Its waiter is removed a little later."""
        if pop in pop.others:
            pop.is_abandoned = True
            self._connections += 1
            self.time.after(100 * self.random.random() ** 2, give_up)

    def _give_up(self, node: SimulatedNode, executor: Executor, pop: _BlockingPop) -> None:
        if node.executor is executor and pop in pop.others:
            node.deliver(lambda _: pop.waiter.give_up())

    # --- other commands ---

    def _pipeline(self, node: SimulatedNode, end: Callable[[], None]) -> None:
        *actions, last = [self._draw() for _ in range(self.random.randint(1, 4))]
        command, lane = _Command(self.ledger, last, end), Lane()
        is_lone_set = last.name == "set" and not actions
        if is_lone_set and node.executor.fast_paths.try_put(last.key, last.argument.decode(), 100, command.finish):
            self.ledger.ran(command, last, None)
            return
        for action in actions:
            node.executor.submit(lane, _Command(self.ledger, action, lambda: None))
        node.executor.submit(lane, command)

    def _new_value(self) -> bytes:
        self._values += 1
        return f"{self.name}.{self._values}".encode()

    def _draw(self) -> ModelCommand:
        random, is_left = self.random, self.time.chance(0.3)
        name = random.choices(("job", "change", "pop", "read", "expire", "set", "delete"), (4, 12, 2, 1, 1, 1, 1))[0]
        type_ = LIST if name in ("job", "pop") else random.choice((LIST, HASH, ZSET))
        key = random.choice(MIXED_KEYS) if self.time.chance(0.1) else USUAL_KEY[type_]
        if name == "job" or (name == "pop" and self.time.chance(0.3)):
            key = random.choice(QUEUES)
        values = [self._new_value() for _ in range(random.choice((1, 1, 3)))]
        if name in ("job", "change") and type_ == LIST:
            return ModelCommand("push", key, LIST, values, is_left)
        if name == "change":
            choices = (None, *values, *values) if type_ == HASH else (None, random.random(), random.random())
            return ModelCommand("put", key, type_, {random.choice(_FIELDS): random.choice(choices) for _ in values})
        if name == "expire":
            return ModelCommand(name, key, type_, random.choice((0, int(self.time.now_ms + 200 * random.random()) + 1)))
        if name == "pop":
            return ModelCommand(name, key, LIST, is_left=is_left)
        return ModelCommand(name, key, argument=values[0] if name == "set" else None)
