"""Linearizability checker for a single key: the search algorithm of Wing, Gong and Lowe.

A history is linearizable if each operation can take effect atomically between its invocation and its response, as if
the key had a single replica. An operation with an unknown outcome may take effect at any time after its invocation, or
never.

In each state the search tries the operations that may come next: those that began before any remaining operation ended.
It memoizes the (completed operations, key state) pairs that failed. The problem is NP-complete, so the search gives up
after a number of states, and the key is "undecided".

There are three optimizations. Versions suggest which write to try first, so that most correct histories need one
attempt. Reads that match the state are taken immediately, because they do not change it. Of several equivalent writes
with an unknown outcome that no read has seen, only the first is tried.
"""

import math
from collections.abc import Iterable, Sequence

import msgspec

from retinue.lab.histories.history import ABSENT, PRESENT, Operation, OperationKind, OperationOutcome

MAX_STATES = 20_000
"""States to visit for one key before the search gives up. Ten times as many decide few more keys."""

State = tuple[str | None, int]
"""A key's value (`None`: absent) and the version that wrote it, which may be `_ANY_VERSION` or `_NO_KNOWN_VERSION`."""

_ANY_VERSION = 0
"""A placeholder for the version of a write that no response reports.

It matches any version that a client has named, such as in a condition.
"""

_NO_KNOWN_VERSION = -1
"""A placeholder for the version of a write that no response reports, which matches no version in a condition.

It is used if every version that a client has named is known to belong to another write.
"""

_UNSEEN_VALUE = "\0unseen"


class Search(msgspec.Struct, frozen=True):
    """The result of a search."""

    linearizable: bool | None
    """Whether the history is linearizable; `None` if the search gave up."""
    stuck: Operation | None = None
    """An operation that no order explains."""


def search_key(
    operations: Iterable[Operation], max_states: int = MAX_STATES, others: Iterable[Operation] = ()
) -> Search:
    """Search for a linearization of the operations on one key, ignoring failed writes and reads without a result.

    `others` are reads that need not fit the order. They only reveal the versions of values, which saves attempts with
    writes of unknown outcome when a condition names the version.
    """
    relevant = [op for op in operations if op.ok or (op.is_write and op.outcome is not OperationOutcome.FAILED)]
    relevant.sort(key=lambda op: op.invoked_ms)
    return _Searcher(relevant, max_states, others).run()


class _Searcher:
    def __init__(self, operations: Sequence[Operation], max_states: int, others: Iterable[Operation]) -> None:
        self.operations = operations
        self.max_states = max_states
        self.invoked = [op.invoked_ms for op in operations]
        self.ends = [math.inf if op.completed_ms is None else op.completed_ms for op in operations]
        self.versions = _versions_of_writes(operations, others)
        self.unseen = _unseen_writes(operations, self.versions)
        self.all = (1 << len(operations)) - 1
        self.definite = 0
        for index, end in enumerate(self.ends):
            if end < math.inf:
                self.definite |= 1 << index

    def run(self) -> Search:
        """Search depth first for a linearization, with an explicit stack of (operations done, state)."""
        seen: set[tuple[int, State]] = set()
        stack: list[tuple[int, State]] = [(0, (None, 0))]
        visited = 0
        furthest = 0
        while stack:
            done, state = stack.pop()
            done, writes = self._take_observations(done, state)
            if done & self.definite == self.definite:
                return Search(True)
            if (done, state) in seen:
                continue
            seen.add((done, state))
            visited += 1
            if visited > self.max_states:
                return Search(None)
            if (done & self.definite).bit_count() > (furthest & self.definite).bit_count():
                furthest = done
            for index in writes:
                following = self._apply(index, state)
                if following is not None:
                    stack.append((done | 1 << index, following))
        return Search(False, self._first_left(furthest))

    def _take_observations(self, done: int, state: State) -> tuple[int, list[int]]:
        """Add to the linearization every read and failed condition that may come next and fits `state`.

        Returns the new bit set `done` of the operations in it, and the writes to try next, the best guess last.
        """
        operations = self.operations
        while True:
            writes: list[int] = []
            taken = False
            alike: set[tuple[OperationKind, int | None]] = set()
            for index in self._candidates(done):
                if index in self.unseen:
                    sort = (operations[index].kind, operations[index].expected)
                    if sort not in alike:
                        alike.add(sort)
                        writes.append(index)
                elif operations[index].may_have_effect:
                    writes.append(index)
                elif _fits(operations[index], state):
                    done |= 1 << index
                    taken = True
            if not taken:
                writes.sort(key=self._rank, reverse=True)
                return done, writes

    def _candidates(self, done: int) -> list[int]:
        """The operations that may come next: no other operation left has ended before they began."""
        bound = math.inf
        found: list[int] = []
        invoked, ends = self.invoked, self.ends
        left = self.all & ~done
        while left:
            lowest = left & -left
            index = lowest.bit_length() - 1
            if invoked[index] > bound:
                break
            found.append(index)
            bound = min(bound, ends[index])
            left ^= lowest
        return [index for index in found if invoked[index] <= bound]

    def _rank(self, index: int) -> tuple[float, float]:
        """The order in which to try writes: by version, and those without a known version last."""
        version = self.versions[index]
        return (version if version > 0 else math.inf, self.ends[index])

    def _apply(self, index: int, state: State) -> State | None:
        op = self.operations[index]
        if not _condition_may_hold(op, state):
            return None
        if op.kind is OperationKind.DELETE:
            return (None, self.versions[index])
        return (_UNSEEN_VALUE if index in self.unseen else op.value, self.versions[index])

    def _first_left(self, done: int) -> Operation | None:
        left = [i for i in range(len(self.operations)) if self.definite >> i & 1 and not done >> i & 1]
        return self.operations[min(left, key=lambda i: self.ends[i])] if left else None


def _versions_of_writes(operations: Sequence[Operation], others: Iterable[Operation]) -> list[int]:
    """The version of each write among `operations`, from its own response or from a read that saw its value.

    A write with neither gets a placeholder. It may have any version that a client has named and that no response
    attributes to a write.
    """
    by_value: dict[str, int] = {}
    confirmed: set[int] = set()
    named: set[int] = set()
    for op in (*operations, *others):
        if op.is_read and op.observed is not None and op.version:
            by_value[op.observed] = op.version
        if op.ok:
            confirmed.add(op.version)
        named.add(op.version)
        named.add(op.expected or 0)
    unknown = _ANY_VERSION if any(version > 0 for version in named - confirmed) else _NO_KNOWN_VERSION
    versions: list[int] = []
    for op in operations:
        seen = by_value.get(op.value, unknown) if op.value is not None else unknown
        versions.append(op.version if op.ok else seen)
    return versions


def _unseen_writes(operations: Sequence[Operation], versions: Sequence[int]) -> set[int]:
    """Writes with an unknown outcome whose value no read has seen."""
    seen = {op.observed for op in operations if op.is_read}
    return {
        index
        for index, op in enumerate(operations)
        if op.outcome is OperationOutcome.UNKNOWN
        and versions[index] <= _ANY_VERSION
        and (op.value is None or op.value not in seen)
    }


def _condition_may_hold(op: Operation, state: State) -> bool:
    value, version = state
    if op.expected is None:
        return True
    if op.expected == ABSENT:
        return value is None
    if op.expected == PRESENT:
        return value is not None
    return value is not None and version in (_ANY_VERSION, op.expected)


def _condition_may_fail(op: Operation, state: State) -> bool:
    if op.expected is None:
        return False
    return not _condition_may_hold(op, state) or (op.expected > 0 and state[1] == _ANY_VERSION)


def _fits(op: Operation, state: State) -> bool:
    """Whether a read could return what it did, or a condition could fail, in this state."""
    value, version = state
    if op.is_read:
        if op.observed is None or value is None:
            return op.observed is None and value is None
        return value == op.observed and (version in (_ANY_VERSION, op.version) or op.version == 0)
    if op.version and value is not None and version not in (_ANY_VERSION, op.version):
        return False
    return _condition_may_fail(op, state)
