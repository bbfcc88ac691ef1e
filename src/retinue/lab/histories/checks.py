"""Consistency checks of client histories and of the nodes' final state, for simulated and real clusters.

    verdict = check_history(load_history(path), linearizable={Level.STRONG})
    if verdict.violations: ...

* `check_history`: linearizability and version order per key; session guarantees per client.
* `check_outcome`: the same including the leader's final state, and lost acknowledged writes.
* `check_final`: all nodes equal, nothing pending, every acknowledged write exactly once everywhere.
* `check_list`, `check_sums`: workload invariants.

No check raises on a bad history. Version 0 is unknown, never old, also beside known versions: the version checks pass
for such an operation, and the linearizability search alone decides.
Keys on which the search gave up count as undecided, never as correct.
"""

import json
import math
from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from itertools import accumulate
from typing import NamedTuple

import msgspec

from retinue.lab.histories.history import Level, Operation, OperationKind, OperationOutcome, by_key
from retinue.lab.histories.linearizability import MAX_STATES, search_key
from retinue.lab.histories.replicas import Cell

STRONG_ONLY = frozenset({Level.STRONG})
"""The read levels that are linearizable even where a replaced leader serves reads, as in other systems."""

AT_LEADER = frozenset({Level.STRONG, Level.COMMITTED})
"""The read levels that are linearizable under a read lease, or as long as the leader does not change."""

LINEARIZABILITY = "linearizability"


class Violation(msgspec.Struct, frozen=True):
    """A violated guarantee."""

    check: str
    """The name of the check."""
    detail: str

    def __str__(self) -> str:
        return f"{self.check}: {self.detail}"


class Loss(NamedTuple):
    """An acknowledged write that the final state does not show, and that no later write explains."""

    write: Operation
    found: Cell | None

    def __str__(self) -> str:
        now = "the key is absent" if self.found is None else f"the key has {self.found.value!r}"
        if self.write.kind is OperationKind.DELETE:
            return f"the delete of {self.write.key!r} was acknowledged, and {now}"
        return f"{self.write.value!r} was acknowledged for {self.write.key!r}, and {now}"


class CheckResult(msgspec.Struct, frozen=True):
    """The result of checking a history."""

    violations: Sequence[Violation] = ()
    undecided: int = 0
    """The number of keys on which the search gave up."""
    lost: Sequence[Loss] = ()
    """Lost acknowledged writes, at most one per key."""

    @property
    def linearizable(self) -> bool | None:
        """Whether every key is linearizable; `None` if the search gave up on some and refuted none."""
        if any(violation.check == LINEARIZABILITY for violation in self.violations):
            return False
        return None if self.undecided else True


# --- histories ---


def check_history(
    history: Sequence[Operation], linearizable: Collection[Level] = STRONG_ONLY, max_states: int = MAX_STATES
) -> CheckResult:
    """Run all per-key and per-client checks.

    `linearizable`: the read levels that must return the newest state. If it includes `committed`, a failed condition
    must have been evaluated on the newest state too.
    """
    violations: list[Violation] = []
    undecided = 0
    for key, operations in by_key(history).items():
        violations += _check_contents(operations)
        violations += _check_real_time(operations, linearizable)
        violations += _check_conditions(operations)
        ordered = [op for op in operations if op.may_have_effect or _must_be_current(op, linearizable)]
        others = [op for op in operations if op.is_read and op.level is not Level.LOCAL]
        found = search_key(ordered, max_states, others)
        if found.linearizable is None:
            undecided += 1
        elif not found.linearizable:
            stuck = "" if found.stuck is None else f"; nothing explains: {found.stuck.brief()}"
            violations.append(Violation(LINEARIZABILITY, f"no order explains the history of {key!r}{stuck}"))
    violations += _check_sessions(history)
    return CheckResult(violations, undecided)


def _must_be_current(op: Operation, linearizable: Collection[Level]) -> bool:
    """Whether an operation's result must reflect the newest state of its key.

    That holds for a read at one of the `linearizable` levels, and for a failed condition if they include `committed`.
    """
    if op.is_read:
        return op.ok and op.level in linearizable
    return op.outcome is OperationOutcome.CONDITION_FAILED and Level.COMMITTED in linearizable


def _check_contents(operations: Sequence[Operation]) -> Iterator[Violation]:
    """Check that every version has one value, and that no value is read before a client writes it.

    Local reads are exempt from the first rule: they may show a value that never commits.
    """
    by_version: dict[int, str | None] = {}
    written_at: dict[str, float] = {}
    for op in operations:
        if op.may_have_effect and op.value is not None:
            written_at[op.value] = min(op.invoked_ms, written_at.get(op.value, op.invoked_ms))
    for op in operations:
        if not op.ok or not op.version:
            continue
        value = op.observed if op.is_read else op.value
        if op.level is not Level.LOCAL and by_version.setdefault(op.version, value) != value:
            yield Violation("one value per version", f"{by_version[op.version]!r} and {op.brief()}")
        if op.is_read and value is not None and op.completed_ms is not None:
            if value not in written_at:
                yield Violation("phantom", f"no client wrote what was read: {op.brief()}")
            elif written_at[value] > op.completed_ms:
                yield Violation("read from the future", op.brief())


def _check_real_time(operations: Sequence[Operation], linearizable: Collection[Level]) -> Iterator[Violation]:
    """Check real-time order: a later operation never has an older version, and a later write has a newer one."""
    writes = [op for op in operations if op.is_write and op.ok and op.version]
    timed = [op for op in operations if _must_be_current(op, linearizable)] + writes
    timed = [op for op in timed if op.completed_ms is not None]
    finished = sorted((op.completed_ms or 0.0, op.version) for op in timed)
    deletes = _Deletes(operations)
    floor, position = 0, 0
    for op in sorted(timed, key=lambda op: op.invoked_ms):
        while position < len(finished) and finished[position][0] < op.invoked_ms:
            floor = max(floor, finished[position][1])
            position += 1
        if op.is_write and op.ok:
            broken = "version order" if op.version <= floor else ""
        elif op.version:
            broken = "stale read" if op.version < floor else ""
        else:
            absent = op.is_read and op.observed is None and floor and not deletes.may_explain(op, floor)
            broken = "lost value" if absent else ""
        if broken:
            yield Violation(broken, f"version {floor} was finished before: {op.brief()}")


class _Deletes:
    """An index of the deletes of one key, to check whether one may have removed a version before a given time."""

    def __init__(self, operations: Sequence[Operation]) -> None:
        deletes = [op for op in operations if op.kind is OperationKind.DELETE and op.may_have_effect]
        deletes.sort(key=lambda op: op.invoked_ms)
        self.invoked = [op.invoked_ms for op in deletes]
        self.newest = [*accumulate((op.version if op.ok and op.version else math.inf for op in deletes), max)]

    def may_explain(self, read: Operation, floor: int) -> bool:
        """Whether a delete may explain that `read` found no value, although its client had seen the version `floor`.

        The delete must have been invoked before the read completed, and not be known to be older than `floor`.
        """
        known = bisect_right(self.invoked, read.completed_ms or 0.0)
        return known > 0 and self.newest[known - 1] >= floor


def _check_conditions(operations: Sequence[Operation]) -> Iterator[Violation]:
    """Check compare-and-set: no known version lies between the expected version and the write."""
    versions = sorted({op.version for op in operations if op.is_write and op.ok})
    for op in operations:
        if not op.ok or not op.is_write or not op.version or op.expected is None or op.expected <= 0:
            continue
        between = versions[bisect_right(versions, op.expected) : bisect_left(versions, op.version)]
        if op.version <= op.expected or between:
            yield Violation("lost update", f"versions {between} lie before {op.brief()}")


def _check_sessions(history: Sequence[Operation]) -> Iterator[Violation]:
    """Check read-your-writes and monotonic reads for the session reads of each client and key, on any node.

    A client that has seen a key deleted must not see the deleted value again.
    """
    deletes = {key: _Deletes(operations) for key, operations in by_key(history).items()}
    floors: dict[tuple[str, str], int] = defaultdict(int)
    deleted: dict[tuple[str, str], int] = defaultdict(int)
    finished = [op for op in history if op.completed_ms is not None and op.ok]
    for op in sorted(finished, key=lambda op: op.completed_ms or 0.0):
        if op.kind is OperationKind.SCAN or op.level is Level.LOCAL:
            continue
        place = (op.client, op.key)
        if op.level is Level.SESSION:
            excused = not op.version and (op.observed is not None or deletes[op.key].may_explain(op, floors[place]))
            if op.version < floors[place] and not excused:
                yield Violation("session", f"the session knew version {floors[place]}: {op.brief()}")
            elif op.observed is not None and 0 < op.version <= deleted[place]:
                yield Violation("session", f"the session knew that it was deleted: {op.brief()}")
        if op.level in (Level.SESSION, Level.STRONG) and op.observed is None:
            deleted[place] = floors[place]
        floors[place] = max(floors[place], op.version)


# --- histories together with the final state ---


def check_outcome(
    history: Sequence[Operation], final: Mapping[str, Cell] | None, ended_ms: float, linearizable: Collection[Level]
) -> CheckResult:
    """Check a history and the leader's final state, which was read at `ended_ms` on the clock of the history.

    `final` is `None` where the leader could not be read: then no write is reported as lost.
    """
    if final is None:
        return check_history(history, linearizable)
    blank = Operation(
        client="the final comparison",
        kind=OperationKind.READ,
        key="",
        invoked_ms=ended_ms,
        completed_ms=ended_ms,
        level=Level.STRONG,
    )
    reads = []
    for key in sorted({op.key for op in history}):
        value, version = (final[key].value, final[key].version) if key in final else (None, 0)
        reads.append(msgspec.structs.replace(blank, key=key, observed=value, version=version))
    verdict = check_history([*history, *reads], linearizable)
    return msgspec.structs.replace(verdict, lost=find_losses(history, final))


def find_losses(history: Iterable[Operation], final: Mapping[str, Cell]) -> list[Loss]:
    """Find the lost writes: the newest acknowledged write of each key whose `final` state no write explains.

    A write explains the final state only if no acknowledged write followed it. Versions are not needed.
    """
    found = []
    for key, operations in by_key(history).items():
        cell = final.get(key)
        writes = [op for op in operations if op.may_have_effect]
        acknowledged = [op for op in writes if op.ok]
        if not acknowledged:
            continue
        latest_ms = max(op.invoked_ms for op in acknowledged)
        newest = max(op.version for op in acknowledged)
        last = [op for op in acknowledged if op.version in (0, newest) and (op.completed_ms or math.inf) >= latest_ms]
        if not any(_explains(op, cell) for op in (*last, *(op for op in writes if not op.ok))):
            found.append(Loss(max(last or acknowledged, key=lambda op: (op.version, op.completed_ms or 0.0)), cell))
    return found


def _explains(op: Operation, cell: Cell | None) -> bool:
    if op.kind is OperationKind.DELETE:
        return cell is None
    return cell is not None and cell.value == op.value and (not op.version or cell.version in (0, op.version))


# --- all nodes at the end ---


class FinalNode(msgspec.Struct, frozen=True):
    """The final state of one node."""

    name: str
    trusted: int
    pending: int
    digest: str
    """A digest of the whole visible state."""
    floor: int = 0
    """Rows at or below this version may have been compacted away."""
    requests: Mapping[str, Sequence[int]] = {}
    """For each request id, the versions of the node's rows that carry it."""


def check_final(nodes: Sequence[FinalNode], history: Sequence[Operation]) -> Iterator[Violation]:
    """Check the healed, converged cluster: one state, nothing pending, each write at its acknowledged version."""
    first = nodes[0]
    for node in nodes:
        if (node.trusted, node.digest) != (first.trusted, first.digest):
            detail = f"{node.name}: {node.digest} at {node.trusted}; {first.name}: {first.digest} at {first.trusted}"
            yield Violation("nodes equal", detail)
        if node.pending:
            yield Violation("nothing pending", f"{node.name} has {node.pending} versions undecided")
    for op in {op.request_id: op for op in history if op.is_write and op.request_id}.values():
        held = {node.name: list(node.requests.get(op.request_id, ())) for node in nodes}
        broken = _misplaced(op, nodes, held)
        if broken:
            yield Violation(broken, f"{op.brief()}: versions by node {held}")


def _misplaced(op: Operation, nodes: Sequence[FinalNode], held: Mapping[str, list[int]]) -> str:
    """The guarantee that a request violates, given its versions on each node; empty if there is none."""
    if op.ok:
        right = all(held[n.name] == [op.version] or (not held[n.name] and op.version <= n.floor) for n in nodes)
        return "" if right else "acknowledged exactly once"
    versions = {version for rows in held.values() for version in rows}
    if op.outcome is not OperationOutcome.UNKNOWN:
        return "refused means nothing written" if versions else ""
    if len(versions) > 1:
        return "one request, one version"
    everywhere = all(held[n.name] or version <= n.floor for n in nodes for version in versions)
    return "" if everywhere else "unknown, but the same everywhere"


# --- workload invariants ---


def check_list(history: Iterable[Operation], key: str, final: str) -> Iterator[Violation]:
    """Check a comma-separated list that grows by compare-and-set: every observed value is a prefix of the last."""
    elements = final.split(",")
    if len(set(elements)) != len(elements):
        yield Violation("list: element twice", f"{key}: {final}")
    for op in history:
        seen = op.observed if op.is_read else op.value
        if op.key == key and op.level is not Level.LOCAL and op.ok and seen and not f"{final},".startswith(f"{seen},"):
            yield Violation("list: no prefix of the final list", f"{op.brief()} of {final}")


def check_sums(history: Iterable[Operation], prefix: str, total: int) -> Iterator[Violation]:
    """Check batch atomicity: batches keep the sum under `prefix` constant, so a scan sees `total` or no keys."""
    for op in history:
        if op.kind is OperationKind.SCAN and op.key == prefix and op.observed:
            values: dict[str, str] = json.loads(op.observed)
            found = sum(int(value.split(":")[0]) for value in values.values())
            if values and found != total:
                yield Violation("batch is atomic", f"sum {found}, not {total}: {op.observed}")
