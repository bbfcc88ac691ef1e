"""Defect diagnosis: maps observed divergence to a named defect, its likely cause and its fix.

The causes are the usual ones of single-leader stores with a write quorum. An observation proves that something is
wrong, and its pattern suggests why.
"""

from collections.abc import Iterator, Mapping, Sequence

import msgspec

from retinue.lab.histories.replicas import NodeFacts

LOST_SENDS = "lost remaining sends"
LAST_ARRIVAL = "last arrival wins"
RESURRECTED = "resurrected deletes"
LOST_DELETES = "lost deletes"
EXTRA_KEYS = "keys that the leader lacks"
LOST_WRITES = "acknowledged writes lost"
STALE_FOR_GOOD = "older values for good"
TOO_FEW_REPLICAS = "fewer copies than acknowledged"
MORE_THAN_WAITING = "writes that wait for more than acknowledgements"

CLEARLY_SLOWER = 1.15
"""A mean latency above theory by more than this factor cannot be explained by chance or normal overhead."""

SHOWN_NAMES = 4

_EXPLANATIONS = {
    LOST_WRITES: (
        "a write was acknowledged before it was durable on enough nodes, or a later step overwrote it",
        "acknowledge only after the quorum has stored the write, and let a new leader read from an overlapping quorum",
    ),
    TOO_FEW_REPLICAS: (
        "followers that had the write replaced it with an older one, so a leader failure would lose it",
        "let a follower keep the entry with the highest version of each key",
    ),
    LOST_SENDS: (
        "the server stops sending once the quorum is met, so the other followers never get the write",
        "keep sending to every follower until it acknowledges, also after responding to the client",
    ),
    RESURRECTED: (
        "a put that was slower than the delete after it was applied last, because nothing puts them in order",
        "give every write a version, keep the version of a delete too, and ignore what is older",
    ),
    LOST_DELETES: (
        "the delete never arrived there, or a slower put was applied after it",
        "send deletes like writes until every follower acknowledges, with a version that outlives the key",
    ),
    EXTRA_KEYS: (
        "the leader has lost them, they were written at a follower directly, or the follower missed their removal",
        "keep the leader's data across restarts, let only the leader write to a follower, and replicate every change",
    ),
    LAST_ARRIVAL: (
        "each node keeps what arrives last, or versions can tie, and the delays change the order",
        "number every write at the leader while it stores it, and let a follower ignore what is older than what it has",
    ),
    STALE_FOR_GOOD: (
        "the newer write never arrived there, or an older one arrived after it and won",
        "keep sending until every follower acknowledges, and ignore writes older than the stored value",
    ),
    MORE_THAN_WAITING: (
        "the sends go out one after another, or wait for free threads, or a request costs the server that much",
        "send to all followers at once, delay with timers and not with threads, and measure with --concurrency 1",
    ),
}
"""The likely cause of each defect, and its fix."""


class NamedDefect(msgspec.Struct, frozen=True):
    """A diagnosed defect."""

    name: str
    seen: str
    """The evidence."""

    @property
    def cause(self) -> str:
        """The most likely cause."""
        return _EXPLANATIONS[self.name][0]

    @property
    def cure(self) -> str:
        """The fix to make in the server."""
        return _EXPLANATIONS[self.name][1]

    @property
    def summary(self) -> str:
        """The defect, its evidence and its cause, as one line for a list of violations."""
        return f"{self.name}: {self.seen}: {self.cause}."


class Facts(msgspec.Struct, frozen=True, kw_only=True):
    """Observations of a cluster that has healed and stopped changing."""

    nodes: tuple[NodeFacts, ...]
    settled_s: float
    """For how long nothing had changed."""
    extra: tuple[NodeFacts, ...] = ()
    """For each follower, the counts of keys that it has and the leader lacks, and that no known delete explains.

    `nodes` leaves these keys out.
    """
    once: int = 0
    """The number of keys that were written exactly once."""
    quorum: int = 0
    """The write quorum; 0 if unknown."""
    lost: tuple[str, ...] = ()
    """A description of each acknowledged write that the leader lost."""
    few_copies: int = 0
    """The number of keys whose last acknowledged write is on fewer followers than the quorum."""


def diagnose(facts: Facts) -> list[NamedDefect]:
    """All defects that these facts show, the worst first; empty for a correct cluster."""
    return [NamedDefect(name, seen) for name, seen in _observations(facts)]


def _observations(facts: Facts) -> Iterator[tuple[str, str]]:
    if facts.lost:
        verb = "is" if len(facts.lost) == 1 else "are"
        yield LOST_WRITES, f"{counted(len(facts.lost), 'acknowledged write')} {verb} gone, such as: {facts.lost[0]}"
    if facts.few_copies and facts.quorum:
        phrase = f"fewer than the {facts.quorum} followers that had confirmed it"
        yield TOO_FEW_REPLICAS, f"the last acknowledged write of {counted(facts.few_copies, 'key')} is on {phrase}"
    missing = {node.node: node.missing for node in facts.nodes if node.missing}
    if missing:
        yield LOST_SENDS, _missing(facts, missing)
    undeleted = {node.node: node.undeleted for node in facts.nodes if node.undeleted}
    if undeleted:
        phrase = counted(sum(undeleted.values()), "replica of a deleted key", "replicas of deleted keys")
        seen = f"followers hold {phrase} ({_listed(undeleted)}){_such_as(facts.nodes, 'undeleted_keys')}"
        came_back = sum(node.came_back for node in facts.nodes)
        if came_back:
            yield RESURRECTED, f"{seen}; {came_back} of them had gone before, and came back"
        else:
            yield LOST_DELETES, seen
    extra = {node.node: node.undeleted for node in facts.extra if node.undeleted}
    if extra:
        phrase = counted(sum(extra.values()), "replica of such a key", "replicas of such keys")
        yield EXTRA_KEYS, f"followers hold {phrase} ({_listed(extra)}){_such_as(facts.extra, 'undeleted_keys')}"
    outdated = {node.node: node.outdated for node in facts.nodes if node.outdated}
    if outdated:
        phrase = counted(sum(outdated.values()), "value on followers differs", "values on followers differ")
        seen = f"{phrase} from the leader for good ({_listed(outdated)}){_such_as(facts.nodes, 'outdated_keys')}"
        went_back = sum(node.went_back for node in facts.nodes)
        if went_back:
            yield LAST_ARRIVAL, f"{seen}; {went_back} of them had the newer value before, and went back to an older one"
        else:
            yield STALE_FOR_GOOD, seen


def _missing(facts: Facts, missing: Mapping[str, int]) -> str:
    worst = max(missing, key=lambda name: missing[name])
    each = ""
    if facts.once:
        mean = sum(node.missing_once for node in facts.nodes) / facts.once
        each = f"; on average {mean:.1f} of {len(facts.nodes)} followers never get a key that is written once"
        if not facts.quorum:
            each += f", as if the quorum were {len(facts.nodes) - mean:.0f}"
    return (
        f"{facts.settled_s:.0f} s after the last change {worst} still lacks {counted(missing[worst], 'key')} "
        f"({_listed(missing)}){_such_as(facts.nodes, 'missing_keys')}{each}"
    )


def slower_than_all(quorum: int, mean_ms: float, all_ms: float) -> NamedDefect | None:
    """Diagnose writes that are slower than waiting for every follower, which takes `all_ms` on average."""
    if mean_ms <= CLEARLY_SLOWER * all_ms:
        return None
    return NamedDefect(
        MORE_THAN_WAITING,
        f"writes at quorum {quorum} take at least {mean_ms:.0f} ms on average, although waiting for every follower "
        f"would take only {all_ms:.0f} ms",
    )


def counted(number: int, noun: str, plural: str = "") -> str:
    """A number with its noun, such as "1 key" or "12 keys"."""
    return f"{number:,} {noun if number == 1 else plural or noun + 's'}"


def _listed(by_node: Mapping[str, int]) -> str:
    """Format the few nodes with the highest counts."""
    ordered = sorted(by_node, key=lambda name: (-by_node[name], name))
    left = len(ordered) - SHOWN_NAMES
    more = f" and {counted(left, 'other node')}" if left > 0 else ""
    return ", ".join(f"{name}: {by_node[name]}" for name in ordered[:SHOWN_NAMES]) + more


def _such_as(nodes: Sequence[NodeFacts], field: str) -> str:
    """Format example keys and their node, if any are known."""
    named = next((node for node in nodes if getattr(node, field)), None)
    return f", such as {getattr(named, field)} at {named.node}" if named else ""
