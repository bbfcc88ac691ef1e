"""Quorum advice: the latency and fault tolerance of each write quorum on a running cluster.

A write with quorum k waits for k replica acknowledgements. The `probes` measure that latency for every k.
They leave no data and change no setting.
"""

import importlib
import math
from collections.abc import Iterable, Sequence
from urllib.parse import SplitResult

import msgspec

from retinue.errors import SettingsError
from retinue.lab.advice.probes import TIMEOUT_MS, Choice, Probed
from retinue.lab.histories.diagnosis import counted
from retinue.lab.reports.text import lines_of
from retinue.lab.results import ResultTable, table
from retinue.lab.urls import database_url, refusal

KINDS = (
    dict.fromkeys(("http", "https"), "http")
    | dict.fromkeys(("redis", "rediss", "valkey", "valkeys"), "redis")
    | dict.fromkeys(("postgres", "postgresql"), "postgresql")
)
"""The module in `retinue.lab.advice.probes` for each URL scheme."""


class QuorumAdvice(msgspec.Struct, frozen=True, kw_only=True):
    """Latency and fault tolerance of one write quorum in a cluster of `nodes` nodes."""

    quorum: int
    nodes: int
    p50_ms: float | None
    """The median latency. It and `p95_ms` are `None` if the probes timed out, or the cluster has another size."""
    p95_ms: float | None
    survives_losses: int
    """Number of nodes that can fail at once without losing an acknowledged write."""
    goes_on_without: int
    """Number of replicas that can be down while writes still succeed."""


class Suggestion(msgspec.Struct, frozen=True, kw_only=True):
    """A command or configuration line that sets a write quorum, and its purpose."""

    purpose: str
    line: str


class Advice(msgspec.Struct, frozen=True, kw_only=True):
    """The result of `retinue lab advice`."""

    cluster: str
    probes: int
    write_quorum: int | None
    quorums: list[QuorumAdvice]
    replicas: list[str]
    """The names of the replicas, the nearest first."""
    distances_ms: list[float | None]
    """Round-trip time to each replica, if the cluster reports it."""
    quorum: int
    settings: list[Suggestion]
    """The commands or configuration lines with which an operator sets the suggested `quorum`."""
    note: str
    withheld: str = ""
    """Why a command was left out of `settings`; empty if none was."""
    warnings: list[str] = []
    lower_bound: bool = False
    """Whether the measured latencies are only a lower bound, because real writes are slower than the probes.

    `warnings` has the reason.
    """
    reason: str = ""
    """One sentence that explains why `quorum` is suggested."""

    @property
    def nodes(self) -> int:
        """Number of nodes in the cluster."""
        return len(self.replicas) + 1

    @property
    def is_chosen(self) -> bool:
        """Whether this cluster's write quorum can be chosen without changing its number of nodes."""
        return len({row.nodes for row in self.quorums}) == 1

    @property
    def cautions(self) -> list[str]:
        """The lines to read before changing the cluster: the `warnings`, and why any setting was withheld."""
        withheld = [f"{'One setting withheld' if self.settings else 'Settings withheld'}: {self.withheld}"]
        return [f"Warning: {warning}" for warning in self.warnings] + (withheld if self.withheld else [])

    @property
    def suggested(self) -> QuorumAdvice | None:
        """The row of `quorum`; `None` if the cluster has too few replicas for it."""
        return _row_of(self.quorums, self.quorum, self.nodes)

    def is_current(self, row: QuorumAdvice) -> bool:
        """Whether `row` describes the cluster's current quorum and size."""
        return row.quorum == self.write_quorum and row.nodes == self.nodes


async def advise(url: str, probes: int, quorum: int | None = None) -> Advice:
    """Probe the cluster at `url`. Raises `SettingsError`, `ClusterError`, and `Unauthorized`.

    `quorum`: the quorum to suggest settings for; `None` means a majority, or the configured quorum if higher.
    """
    parts = database_url("--url", url.strip())
    kind = _kind(parts)
    if kind is None:
        raise refusal("--url", url, "give a host and a port after http://, redis:// or postgresql://.")
    module = importlib.import_module(f"retinue.lab.advice.probes.{kind}")
    return advice_from(await module.probe(parts, probes), quorum)


def _kind(url: SplitResult) -> str | None:
    """The name of the probe module for this URL; `None` if the URL is unusable."""
    if KINDS.get(url.scheme.partition("+")[0]) == "postgresql":
        return "postgresql"  # SQLAlchemy appends a driver to the scheme. libpq accepts zero or several hosts.
    try:
        return KINDS.get(url.scheme) if url.hostname and url.port != 0 else None
    except ValueError:
        return None


def advice_from(probed: Probed, quorum: int | None = None) -> Advice:
    """Build the advice for every quorum from probe results."""
    nodes = len(probed.replicas) + 1
    possible = [choice.quorum for choice in probed.choices if choice.nodes == nodes and choice.quorum]
    chosen = max(nodes // 2, probed.configured) if quorum is None else quorum
    if quorum is not None and quorum not in possible:
        raise SettingsError(
            f"--quorum={quorum} is not allowed: this cluster has {counted(nodes - 1, 'replica')}, and can have "
            f"{', '.join(map(str, possible)) or 'no quorum'}."
        )
    rows = _rows(probed.choices)
    row = _row_of(rows, chosen, nodes)
    stalls = _why_writes_would_stall(row, chosen, nodes - 1)
    settings = [
        Suggestion(purpose=purpose.format(quorum=chosen), line=line.format(quorum=chosen))
        for purpose, line in (() if stalls else probed.settings)
    ]
    warnings = [*_unresponsive_warnings(probed), *probed.warnings]
    if settings and chosen < probed.configured:
        warnings.append(f"As requested, this lowers the quorum from {probed.configured} to {chosen}.")
    elif settings and row and not row.goes_on_without and all(each.nodes == nodes for each in rows):
        warnings.append(f"With quorum {chosen}, writes stop as soon as one more replica is down.")
    return Advice(
        cluster=probed.cluster,
        probes=max(len(choice.latencies_ms) for choice in probed.choices),
        write_quorum=probed.write_quorum,
        quorums=rows,
        replicas=probed.replicas,
        distances_ms=probed.distances_ms,
        quorum=chosen,
        settings=settings,
        note=probed.note,
        withheld=" ".join(filter(None, (probed.withheld, stalls))),
        warnings=warnings,
        lower_bound=probed.lower_bound,
        reason="You requested this quorum." if quorum is not None else _reason(chosen, nodes),
    )


def _row_of(rows: Iterable[QuorumAdvice], quorum: int, nodes: int) -> QuorumAdvice | None:
    return next((row for row in rows if (row.quorum, row.nodes) == (quorum, nodes)), None)


def _reason(quorum: int, nodes: int) -> str:
    """Why a quorum is suggested if the user requested none."""
    if quorum > nodes // 2:
        return "Your configuration has this quorum; pass --quorum to get the settings for a lower one."
    return f"This is the smallest quorum that puts each write on a majority of the {counted(nodes, 'node')}."


def _timed_out(choices: Iterable[Choice]) -> list[Choice]:
    """Those of these quorum choices at which most of the latency probes timed out."""
    return [choice for choice in choices if choice.latencies_ms and _quantile(choice.latencies_ms, 0.5) is None]


def _unresponsive_warnings(probed: Probed) -> list[str]:
    """A warning for each replica that usually missed the timeout, if the probes tried every quorum."""
    if not all(choice.latencies_ms for choice in probed.choices):
        return []
    return [
        f"{probed.replicas[choice.quorum - 1]} is not responding: most probes that needed it timed out after "
        f"{TIMEOUT_MS / 1000:g} s. Check this replica and its link."
        for choice in _timed_out(probed.choices)
        if choice.quorum
    ]


def _rows(choices: Sequence[Choice]) -> list[QuorumAdvice]:
    """The latency and fault tolerance of each possible quorum.

    A connected replica that never acknowledges does not count as a spare.
    """
    unresponsive = len(_timed_out(choices))
    return [
        QuorumAdvice(
            quorum=choice.quorum,
            nodes=choice.nodes,
            p50_ms=_quantile(choice.latencies_ms, 0.5),
            p95_ms=_quantile(choice.latencies_ms, 0.95),
            survives_losses=choice.quorum,
            goes_on_without=max(
                0, (choice.nodes - 1 - choice.quorum if choice.spare is None else choice.spare) - unresponsive
            ),
        )
        for choice in choices
    ]


def _why_writes_would_stall(row: QuorumAdvice | None, quorum: int, replicas: int) -> str:
    """Why setting the write quorum to `quorum` now would stall writes; empty if the probes reached that quorum.

    `row` has the measurements at that quorum; it is `None` if the cluster has too few replicas for it.
    """
    if row is None:
        return f"The configured quorum is {quorum}, with only {counted(replicas, 'replica')} to confirm writes."
    if row.p95_ms is None:
        return f"Probes with quorum {quorum} timed out after {TIMEOUT_MS / 1000:g} s, so writes would stall too."
    return ""


def _quantile(times_ms: Iterable[float], share: float) -> float | None:
    """The `share` quantile; `None` if it is infinite or there are no samples."""
    ordered = sorted(times_ms)
    value = ordered[math.ceil(share * len(ordered)) - 1] if ordered else math.inf
    return None if math.isinf(value) else value


def table_of(advice: Advice) -> ResultTable:
    """One row per quorum k, with the replica that is usually the k-th to acknowledge.

    If the quorum depends on the cluster size, rows start with the number of members instead.
    """
    rows = []
    for row in advice.quorums:
        last = last_to_ack(advice, row)
        name, number = ("quorum", row.quorum) if advice.is_chosen else ("members", row.nodes)
        rows.append(
            {
                name: f"{number} (now)" if advice.is_current(row) else str(number),
                "p50 (ms)": row.p50_ms,
                "p95 (ms)": row.p95_ms,
                "survives": counted(row.survives_losses, "loss", "losses"),
                "goes on without": counted(row.goes_on_without, "replica"),
                "waits for": f"... and {last}" if last and row.quorum > 1 else last,
            }
        )
    each = " each" if advice.is_chosen else ""
    take = "take at least" if advice.lower_bound else "take"
    return table(f"What a write would {take} on {advice.cluster}, by {advice.probes} probes{each}", rows)


def summary_of(advice: Advice) -> list[str]:
    """The lines that `retinue lab advice` prints."""
    width = max((len(setting.purpose) for setting in advice.settings), default=0)
    settings = [f"{setting.purpose.ljust(width)}  {setting.line}" for setting in advice.settings]
    return [*lines_of(table_of(advice)), *advice.cautions, *settings, advice.note]


def last_to_ack(advice: Advice, row: QuorumAdvice) -> str | None:
    """The replica that usually completes this quorum, with its round-trip time; `None` if unknown."""
    if not row.quorum:
        return "no replica"
    if row.quorum > len(advice.replicas):
        return "a new member"
    replica = advice.replicas[row.quorum - 1]
    if advice.distances_ms:
        distance_ms = advice.distances_ms[row.quorum - 1]
        if distance_ms is None:
            return None
        replica += f" (round trip {distance_ms:.1f} ms)"
    return f"{replica} or a new member" if row.nodes > advice.nodes else replica
