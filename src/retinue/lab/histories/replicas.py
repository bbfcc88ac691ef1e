"""Replica comparison: how each follower diverges from the leader, and counts that distinguish the causes."""

import enum
from collections.abc import Collection, Iterable, Mapping, Sequence
from types import MappingProxyType
from typing import Any, NamedTuple

import msgspec

from retinue.lab.histories.history import Operation, OperationKind, OperationOutcome, by_key

SHOWN_KEYS = 3


class Cell(msgspec.Struct, frozen=True, gc=False):
    """The value and version of one key on one node."""

    value: str
    version: int
    """The key's version; 0 if the server reports no versions."""


Dump = Mapping[str, Cell]
"""All cells of one node, by key."""


class DifferenceKind(enum.Enum):
    """How a follower's cell differs from the leader's."""

    MISSING = "missing"
    """Only the leader has the key."""
    OLDER = "older"
    """The follower has a lower version."""
    NEWER = "newer"
    """The follower has a higher version."""
    DIFFERENT = "different"
    """Another value under the same version; without versions, any other value."""
    EXTRA = "extra"
    """Only the follower has the key."""


class Difference(NamedTuple):
    """One key on which a follower (`node`) does not agree with the leader; `None` is an absent key."""

    key: str
    state: DifferenceKind
    leader: Cell | None
    node: Cell | None


def difference(leader: Cell | None, node: Cell | None) -> DifferenceKind | None:
    """How a follower's cell differs from the leader's under one key; `None` when they agree."""
    if leader is None or node is None:
        if leader is node:
            return None
        return DifferenceKind.EXTRA if leader is None else DifferenceKind.MISSING
    if leader.version and node.version and leader.version != node.version:
        return DifferenceKind.OLDER if node.version < leader.version else DifferenceKind.NEWER
    return None if leader.value == node.value else DifferenceKind.DIFFERENT


def compare(leader_dump: Dump, node_dump: Dump) -> list[Difference]:
    """All keys on which a follower does not agree with the leader, in the order of keys.

    While writes run, a difference may only mean that a write is in flight. When nothing was written for longer than
    the largest delay, any difference is divergence.
    """
    found = []
    for key in sorted({key for key, _ in leader_dump.items() ^ node_dump.items()}):
        leader, node = leader_dump.get(key), node_dump.get(key)
        state = difference(leader, node)
        if state is not None:
            found.append(Difference(key, state, leader, node))
    return found


class Settled(msgspec.Struct, frozen=True, kw_only=True):
    """The state of the nodes after waiting for them to stop changing."""

    leader: str
    dumps: dict[str, Dump]
    """The contents of each node."""
    differences: dict[str, list[Difference]]
    """How each responding follower differs from the leader; empty if the leader did not respond."""
    waited_ms: float
    """The time until all nodes agreed, or until the wait timed out."""
    quiet_ms: float = 0.0
    """For how long no node's data had changed when the wait ended."""
    silent: dict[str, str] = {}
    """The nodes that did not respond, with the reason."""

    @property
    def equal(self) -> bool:
        """Whether all nodes responded and hold the same data."""
        return self.leader in self.dumps and not self.silent and not any(self.differences.values())


# --- why a follower differs ---


class KnownWrites(NamedTuple):
    """Per-key facts from a history that help to explain a follower's divergence."""

    once: Collection[str] = ()
    """Keys that were written exactly once, by an acknowledged put."""
    deleted: Collection[str] = ()
    """Keys for which a delete may have taken effect, so a follower without the key may have had it."""
    confirmed: Collection[str] = ()
    """Keys whose final state every follower acknowledged, so a follower with another state has regressed."""
    deleted_once: Collection[str] = ()
    """Keys with one delete, so a follower that had such a key before and after an absence has resurrected it."""


def known_from(history: Iterable[Operation], settled: Settled, quorum: int = 0) -> KnownWrites:
    """Derive what a history proves about the writes of each key; `KnownWrites.deleted_once` is left empty.

    `quorum` is the write quorum, 0 if unknown.
    """
    writes = by_key(op for op in history if op.may_have_effect)
    leader = settled.dumps.get(settled.leader)
    followers = len({*settled.dumps, *settled.silent} - {settled.leader})
    confirmed = set()
    if leader is not None and 0 < followers <= quorum:
        confirmed = {key for key, ops in writes.items() if _is_acknowledged(ops, leader.get(key))}
    return KnownWrites(
        once={key for key, ops in writes.items() if len(ops) == 1 and ops[0].ok and ops[0].kind is OperationKind.PUT},
        deleted={key for key, ops in writes.items() if any(op.kind is OperationKind.DELETE for op in ops)},
        confirmed=confirmed,
    )


def _is_acknowledged(writes: Sequence[Operation], cell: Cell | None) -> bool:
    """Whether the one among a key's `writes` that stored the value in `cell` was acknowledged.

    For an absent key (`None`), whether every delete that may explain its absence was acknowledged.
    """
    if cell is None:
        return {op.outcome for op in writes if op.kind is OperationKind.DELETE} == {OperationOutcome.OK}
    return any(op.value == cell.value and op.ok for op in writes)


class NodeFacts(msgspec.Struct, frozen=True, kw_only=True):
    """Counts of the keys on which one follower differs from the leader after settling."""

    node: str
    missing: int = 0
    """The number of keys that the leader has, and that nothing suggests the follower ever had."""
    missing_once: int = 0
    """How many of the `missing` keys were written only once."""
    outdated: int = 0
    """The number of keys for which the follower has another value than the leader, or which it has lost."""
    went_back: int = 0
    """How many of the `outdated` keys have gone back: the follower is known to have had a newer value before."""
    undeleted: int = 0
    """The number of keys that the follower has and the leader lacks, usually because the leader has deleted them."""
    came_back: int = 0
    """How many of the `undeleted` keys the follower is known to have deleted before."""
    missing_keys: str = ""
    """A few examples of the `missing` keys. `outdated_keys` and `undeleted_keys` have examples of their kinds."""
    outdated_keys: str = ""
    undeleted_keys: str = ""


def node_facts(
    node: str,
    differences: Sequence[Difference],
    known: KnownWrites,
    changes: Mapping[str, Sequence[Cell | None]] = MappingProxyType({}),
) -> NodeFacts:
    """Count the differences of one node. `changes`: the cells that the node had under each key, in order."""
    seen = {each.key: [cell.value if cell else None for cell in changes.get(each.key, [])] for each in differences}
    had = {key for key in seen if any(seen[key]) or key in known.deleted or key in known.confirmed}
    undeleted = [each.key for each in differences if each.state is DifferenceKind.EXTRA]
    missing = [each.key for each in differences if each.state is DifferenceKind.MISSING and each.key not in had]
    one_sided = {*undeleted, *missing}
    outdated = [key for key in seen if key not in one_sided]
    had_final = {each.key for each in differences if each.leader and each.leader.value in seen[each.key][:-1]}
    return NodeFacts(
        node=node,
        missing=len(missing),
        missing_once=sum(key in known.once for key in missing),
        outdated=len(outdated),
        went_back=sum(key in known.confirmed or key in had_final for key in outdated),
        undeleted=len(undeleted),
        came_back=sum(
            key in known.confirmed or (key in known.deleted_once and _came_back(seen[key])) for key in undeleted
        ),
        missing_keys=", ".join(missing[:SHOWN_KEYS]),
        outdated_keys=", ".join(outdated[:SHOWN_KEYS]),
        undeleted_keys=", ".join(undeleted[:SHOWN_KEYS]),
    )


def _came_back(seen: Sequence[str | None]) -> bool:
    """Whether the key was there, then absent, and then there again."""
    gone = [number for number, value in enumerate(seen) if value is None and any(seen[:number])]
    return bool(gone) and seen[-1] is not None


def summed(nodes: Iterable[NodeFacts]) -> tuple[NodeFacts, ...]:
    """Add up the facts of several rounds by node. The named keys are those of the first round that names any."""
    found: dict[str, NodeFacts] = {}
    for facts in nodes:
        both: dict[str, Any] = msgspec.structs.asdict(facts)
        if facts.node in found:
            for name, before in msgspec.structs.asdict(found[facts.node]).items():
                both[name] = before or both[name] if isinstance(before, str) else before + both[name]
        found[facts.node] = NodeFacts(**both)
    return tuple(found.values())


def few_copies(history: Sequence[Operation], settled: Settled, quorum: int) -> int:
    """Count the keys whose acknowledged value at the leader is on fewer followers than the quorum.

    A follower that did not respond may have any value.
    """
    acknowledged = {op.value for op in history if op.kind is OperationKind.PUT and op.ok}
    followers = [dump for node, dump in settled.dumps.items() if node != settled.leader]
    found = 0
    for key, cell in settled.dumps.get(settled.leader, {}).items():
        if cell.value in acknowledged:
            found += sum(dump.get(key) == cell for dump in followers) + len(settled.silent) < quorum
    return found
