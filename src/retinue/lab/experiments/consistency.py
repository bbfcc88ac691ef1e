"""The `consistency` experiment: replication lag and convergence after the last acknowledgement.

A burst of writes runs at each write quorum. All nodes are dumped and compared when its last write is acknowledged,
repeatedly while the remaining entries arrive, and once more when all must have arrived. Differences that disappear are
lag, the cost of a small quorum. Differences that remain are divergence, a violation.
"""

import random
from collections import Counter
from collections.abc import AsyncIterator, Iterable, Iterator, Mapping, Sequence
from typing import Annotated, Any, Literal

import msgspec
import numpy as np
from matplotlib.colors import ListedColormap
from matplotlib.lines import Line2D
from msgspec import Meta

from retinue.core.events import Outcome
from retinue.errors import SettingsError
from retinue.lab.experiments.catching_up import snapshots_after
from retinue.lab.experiments.consistency_answers import BEHIND, DIVERGED, EQUAL_AFTER, explain_equality, explain_lag
from retinue.lab.experiments.contract import Experiment, Report, Run, check_target, simulate_network
from retinue.lab.experiments.restarts import switch_quorum
from retinue.lab.histories.diagnosis import LAST_ARRIVAL, LOST_DELETES, LOST_SENDS, LOST_WRITES, counted
from retinue.lab.histories.replicas import difference
from retinue.lab.loads import closed_loop, new_key_prefix
from retinue.lab.options import LARGEST, Count, Delivery, LargestDelay, SeveralQuorums
from retinue.lab.reports.figures import INK, PANEL_INCHES, Panel, PlotSeries, curve, new_figure, plot, title
from retinue.lab.results import UNDECIDED, YES, Analysis, Plot, Row, RunSummary, Verdict, grouped, judged, table
from retinue.lab.settling import ReplicaDumps
from retinue.lab.targets.contract import Target, Unsuitable, Written
from retinue.lab.theory import Array, SimulatedLoad, simulated

# With shorter delays, replicas converge before all nodes have been read.
SHORTEST_SETTLING_MS = 20.0

EQUAL = "equal"
LAG_PLOT, GRID_PLOT = "consistency-over-time", "consistency-grid"
KEY_COLUMNS = ("quorum", BEHIND, "expected", EQUAL_AFTER, DIVERGED)


class ConsistencySettings(SeveralQuorums, frozen=True, kw_only=True):
    """Settings of `retinue lab consistency`."""

    takes_distances = False
    max_delay_ms: LargestDelay = 1000.0
    keys: Annotated[Count, Meta(description="keys per burst")] = 10
    writes_per_key: Annotated[Count, Meta(description="writes per key")] = 10
    concurrency: Annotated[Count, Meta(description="writes in flight at a time")] = 10
    order: Annotated[
        Literal["by-key", "mixed"],
        Meta(description="order of the writes: by-key (all of one key, then the next) or mixed"),
    ] = "by-key"
    deletes: Annotated[int, Meta(ge=0, description="delete this many keys, the last ones, at the end of a burst")] = 0
    rounds: Annotated[Count, Meta(description="bursts at each quorum")] = 2
    moments: Annotated[int, Meta(ge=2, le=1000, description="comparisons while settling")] = 10

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.keys * self.writes_per_key > LARGEST:
            raise SettingsError(
                f"--keys={self.keys} with --writes-per-key={self.writes_per_key} is not allowed: give at most "
                f"{LARGEST:,} writes together."
            )
        if self.deletes > self.keys:
            raise SettingsError(f"--deletes={self.deletes} is above the number of keys ({self.keys}): give fewer.")

    @property
    def offsets_ms(self) -> tuple[float, ...]:
        """Times at which all nodes are compared, relative to the last acknowledgement."""
        settling_ms = self.longest_delay_ms(0.999)
        if settling_ms < SHORTEST_SETTLING_MS:
            return (0.0, self.settled_ms)
        step_ms = settling_ms / self.moments
        return (*(round(number * step_ms, 1) for number in range(self.moments + 1)), self.settled_ms)

    @property
    def written_keys(self) -> list[str]:
        """The key of each put of a burst, in order."""
        keys = [name for name in self.key_names for _ in range(self.writes_per_key)]
        if self.order == "mixed":
            random.Random(f"{self.seed}/1").shuffle(keys)
        return keys

    @property
    def deleted_keys(self) -> list[str]:
        """The keys that are deleted concurrently once the last put is acknowledged."""
        return self.key_names[self.keys - self.deletes :]

    @property
    def key_names(self) -> list[str]:
        """The keys of a burst."""
        return [f"key{number:0{len(str(self.keys))}d}" for number in range(1, self.keys + 1)]

    @property
    def workload(self) -> str:
        """The sentence that states the workload."""
        writes = self.keys * self.writes_per_key
        deletes = f", and then {counted(self.deletes, 'delete')}" if self.deletes else ""
        return (
            f"The workload at each quorum is {counted(self.rounds, 'burst')} of {counted(writes, 'write')} to "
            f"{counted(self.keys, 'key')}, {min(self.concurrency, writes):,} at a time{deletes}."
        )

    def expected(self, quorum: int) -> ExpectedLag | None:
        """The expected lag after a burst at this write quorum; `None` if the delivery order is unknown."""
        if self.delivery is Delivery.UNKNOWN:
            return None
        keys = self.written_keys
        load = SimulatedLoad(
            writes=len(keys),
            quorum=quorum,
            followers=self.followers,
            in_order=self.delivery is Delivery.IN_ORDER,
            clients=self.concurrency,
        )
        return ExpectedLag(self.delay_dist, keys, load, self.deleted_keys)


class ExpectedLag:
    """Monte Carlo estimate of the replication lag after a burst of writes.

    `keys`: the key of each write, in order. The keys in `deleted` are deleted together once all writes are
    acknowledged.
    """

    def __init__(self, delay: Any, keys: Sequence[str], load: SimulatedLoad, deleted: Sequence[str] = ()) -> None:
        drawn = simulated(delay, load)
        arrived_ms, ended_ms = drawn.arrived_ms, drawn.acked_ms.max(axis=1)[:, None, None]
        if deleted:
            shares = np.random.default_rng(2).random((len(arrived_ms), len(deleted), load.followers))
            arrived_ms = np.concatenate([arrived_ms, ended_ms + delay.icdf(shares)], axis=1)
            if load.in_order:
                arrived_ms = np.maximum.accumulate(arrived_ms, axis=1)
            ended_ms = np.sort(arrived_ms[:, len(keys) :], axis=2)[:, :, load.quorum - 1].max(axis=1)[:, None, None]
        last_writes = list({key: number for number, key in enumerate([*keys, *deleted])}.values())
        # When each cell gets its last write, relative to the last acknowledgement: draws x keys x followers.
        self._left_ms = arrived_ms[:, last_writes] - ended_ms

    def cells_behind(self, times_ms: Sequence[float] | Array) -> Array:
        """The mean number of cells (follower, key) behind, at each of these times after the last acknowledgement."""
        ordered = np.sort(self._left_ms, axis=None)
        return np.asarray((ordered.size - np.searchsorted(ordered, times_ms, side="right")) / len(self._left_ms))

    def interval(self, bursts: int) -> tuple[float, float]:
        """The 95 % interval of the mean number of cells behind at the last acknowledgement, over `bursts` bursts."""
        counts = (self._left_ms > 0).sum(axis=(1, 2))
        means = np.random.default_rng(1).choice(counts, size=(4000, bursts)).mean(axis=1)
        low, high = np.quantile(means, [0.025, 0.975])
        return float(low), float(high)

    def equal_ms(self, bursts: int) -> float:
        """The expected time from the last acknowledgement until the followers have caught up on every key.

        It is the mean of that time for the slowest of `bursts` bursts.
        """
        times_ms = np.sort(np.maximum(self._left_ms.max(axis=(1, 2)), 0.0))
        chances_of_slowest = np.diff(np.linspace(0, 1, times_ms.size + 1) ** bursts)
        return float(times_ms @ chances_of_slowest)


class CellSample(msgspec.Struct, frozen=True, kw_only=True):
    """One key on one follower at one point in time, compared with the leader."""

    quorum: int
    round: int
    moment_ms: float
    """The scheduled time of the comparison, relative to the last acknowledgement."""
    taken_ms: float
    """When the follower responded, relative to the last acknowledgement."""
    node: str
    key: str
    state: str
    """How the follower's value compares with the leader's: equal, missing, older, newer, different or extra."""
    leader_version: int
    """The key's version on the leader; `node_version` is its version on the follower.

    Each is 0 if the key is absent there, or the server reports no versions.
    """
    node_version: int
    versioned: bool
    unacknowledged: int
    """Writes of this burst that failed or have an unknown outcome."""
    leader_empty: bool = False
    """Whether the leader had no key of the burst although some should remain. Equal replicas then prove nothing."""


class Consistency(Experiment[ConsistencySettings, CellSample]):
    """Replicas compared with the leader after a burst of writes."""

    name = "consistency"
    title = "Consistency of the replicas"
    question = "How far are the followers behind when the last write is acknowledged, and do they all end up equal?"
    settings_type = ConsistencySettings
    sample_type = CellSample

    async def measure(self, target: Target, settings: ConsistencySettings, run: Run[CellSample]) -> None:
        """Write bursts and compare the replicas after each."""
        check_target(target, settings.chosen_quorums, "--quorums")
        if settings.deletes and not target.deletes:
            raise Unsuitable("This server cannot delete keys: leave out --deletes.")
        await simulate_network(target, settings)
        means_ms = [settings.latency_dist(quorum).mean() for quorum in settings.chosen_quorums]
        writing_ms = [len(settings.written_keys) / settings.concurrency * mean_ms for mean_ms in means_ms]
        run.expect(settings.rounds * sum(ms + settings.settled_ms for ms in writing_ms))
        for quorum, expected_ms in zip(settings.chosen_quorums, writing_ms, strict=True):
            await switch_quorum(target, settings, quorum, run)
            for number in range(1, settings.rounds + 1):
                what = f"quorum {quorum}, burst {number} of {settings.rounds}"
                run.begin(what, expected_ms)
                burst = _Burst(target, settings, quorum, number)
                await burst.write(run)
                run.begin(f"{what}, settling", settings.settled_ms)
                async for snapshot in burst.replicas():
                    run.samples += burst.samples(snapshot)
                    run.at(snapshot.offset_ms / settings.settled_ms)

    def report(self, settings: ConsistencySettings, samples: Sequence[CellSample]) -> Report:
        """One row per quorum, and the lag of each follower."""
        quorums = grouped(samples, "quorum")
        return Report(_summary(settings, samples, quorums), _plots(settings, quorums))


def _summary(
    settings: ConsistencySettings, samples: Sequence[CellSample], quorums: Mapping[int, Sequence[CellSample]]
) -> RunSummary:
    rows = [_row(settings, quorum, here) for quorum, here in quorums.items()]
    setup = f"{settings.followers} followers, {settings.delays}"
    equality = _equality(settings, rows)
    if equality.answer == YES and any(sample.leader_empty for sample in samples):
        equality = Verdict(UNDECIDED, "The leader showed none of the keys that were written: nothing was compared.")
    compared = not all(sample.leader_empty for sample in samples)
    lag = " ".join(explain_lag(rows, equality, compared=compared))
    equal = " ".join([*explain_equality(rows, equality), _grid_caption(settings)])
    left = {quorum: diverged_cells(settings, here) for quorum, here in quorums.items()}
    diverged = [cell for cells in left.values() for cell in cells]
    return RunSummary(
        tables=[
            table(f"Replicas after the last write: {setup}", rows, *_notes(settings, samples)),
            table(
                "Cells behind at the last acknowledgement, by follower",
                [_followers_row(quorum, here) for quorum, here in quorums.items()],
                "Each figure is the mean over the bursts.",
            ),
        ],
        analyses=[
            Analysis("How far are the followers behind?", LAG_PLOT, lag),
            Analysis("Do all replicas end up equal?", GRID_PLOT, equal),
        ],
        workload=settings.workload,
        key_table=table(
            f"Cells behind the leader: {setup}",
            ({column: row[column] for column in KEY_COLUMNS} for row in rows),
            *_key_notes(settings),
        ),
        conclusion=equality.why,
        verdicts={"replicas_equal": equality},
        violations=[_divergence(settings, diverged)] if diverged else [],
    )


def _plots(settings: ConsistencySettings, quorums: Mapping[int, Sequence[CellSample]]) -> Iterator[Plot]:
    """Plot the lag over time, if there is any, and every cell of one burst."""
    *polls_ms, _ = settings.offsets_ms
    times_ms = np.linspace(0, polls_ms[-1], 200)
    series = [
        PlotSeries(
            f"quorum {quorum}",
            [
                (moment_ms, len(_differing(at, moment_ms)) / len(grouped(at, "round")))
                for moment_ms, at in grouped(here, "moment_ms").items()
                if moment_ms in polls_ms
            ],
            curve(times_ms, lag.cells_behind(times_ms)) if lag else (),
        )
        for quorum, here in quorums.items()
        for lag in [settings.expected(quorum)]
    ]
    if len(polls_ms) > 1:
        yield plot(
            LAG_PLOT,
            "Cells (key x follower) that differ from the leader, as a mean over the bursts.",
            Panel(
                f"How fast the followers catch up, {settings.delays}",
                "time after the last acknowledgement (ms)",
                "cells behind (mean over bursts)",
                series,
            ),
        )
    yield _grid(settings, quorums)


def _row(settings: ConsistencySettings, quorum: int, samples: Sequence[CellSample]) -> Row:
    """The row of one quorum. Each entry is a column."""
    bursts, lag = grouped(samples, "round"), settings.expected(quorum)
    at_first = _differing(samples, 0.0)
    states = Counter(sample.state for sample in at_first)
    equal_ms = [ms for burst in bursts.values() if (ms := _equal_from_ms(burst)) is not None]
    low, high = lag.interval(len(bursts)) if lag else (None, None)
    settled = sum(max(sample.moment_ms for sample in burst) >= settings.settled_ms for burst in bursts.values())
    cells = len({(sample.node, sample.key) for sample in samples})
    return {
        "quorum": quorum,
        BEHIND: len(at_first) / len(bursts),
        "expected": float(lag.cells_behind([0.0])[0]) if lag else None,
        EQUAL_AFTER: max(equal_ms) if len(equal_ms) == len(bursts) else None,
        DIVERGED: len(diverged_cells(settings, samples)) if settled else None,
        "expected equal (ms)": lag and lag.equal_ms(len(bursts)),
        "expected, lowest": low,
        "expected, highest": high,
        "missing": states["missing"] / len(bursts),
        "older": states["older"] / len(bursts),
        "other": (len(at_first) - states["missing"] - states["older"]) / len(bursts),
        "cells": cells,
        "bursts settled": settled,
        "failed writes": sum(burst[0].unacknowledged for burst in bursts.values()),
        "if sends were dropped": cells // settings.followers * (settings.followers - quorum),
    }


def _followers_row(quorum: int, samples: Sequence[CellSample]) -> Row:
    bursts = len(grouped(samples, "round"))
    behind = {node: len(_differing(cells, 0.0)) / bursts for node, cells in grouped(samples, "node").items()}
    return {"quorum": quorum, "bursts": bursts, **behind}


def _key_notes(settings: ConsistencySettings) -> list[str]:
    """The explanations of the `KEY_COLUMNS`."""
    *polls_ms, _ = settings.offsets_ms
    polls = f"every {polls_ms[1]:g} ms" if len(polls_ms) > 1 else "at the last acknowledgement"
    return [
        "Cells behind: those that differ from the leader's at the last acknowledgement, as a mean over the bursts.",
        (
            "Equal after: the first comparison from which on nothing differed in any burst. The replicas are compared "
            f"{polls}, and once more after settling."
        ),
        "Different for good: the cells that differ after settling, as a sum over the bursts.",
    ]


def _notes(settings: ConsistencySettings, samples: Sequence[CellSample]) -> list[str]:
    notes = [
        *_key_notes(settings),
        "In 95 % of runs, the cells behind lie between the expected lowest and highest.",
        "Expected equal: when the last cell of the slowest burst should catch up; the next comparison shows it.",
        "Missing, older and other are the kinds of cells behind. Failed writes are a sum over the bursts.",
        "If sends were dropped: the divergence of one burst if replication stopped once the quorum is met.",
        "A university laboratory published such numbers: 40, 29, 20, 10 and 0 cells of 50 for quorum 1 to 5.",
    ]
    if not all(sample.versioned for sample in samples):
        notes.append("This server reports no versions, so older values cannot be distinguished from other differences.")
    return notes


def _equality(settings: ConsistencySettings, rows: Sequence[Row]) -> Verdict:
    """Whether the replicas were equal after every burst."""
    writes = settings.rounds * (len(settings.written_keys) + settings.deletes)
    left = sum(row[DIVERGED] or 0 for row in rows)
    return judged(
        (
            False
            if row[DIVERGED]
            else (row["bursts settled"] == settings.rounds and row["failed writes"] < writes) or None
            for row in rows
        ),
        yes="All replicas ended up equal: what was behind was lag, not divergence.",
        no=f"{counted(left, 'cell')} differed permanently: that is divergence, not lag.",
        undecided="Not every burst was written and watched until it had settled.",
    )


def _divergence(settings: ConsistencySettings, left: Sequence[CellSample]) -> str:
    """The message that reports divergence, with its usual cause.

    `left` has the samples, of all quorums, in which a follower still differed from the leader after settling.
    """
    # A key that a follower should have deleted counts as an older state.
    deleted = set(settings.deleted_keys)
    states = {"older" if sample.state == "extra" and sample.key in deleted else sample.state for sample in left}
    causes = []
    if "older" in states and not any(sample.versioned for sample in left):
        states.remove("older")
        causes.append(f"{LOST_DELETES}, or a late put that brings a deleted key back")
    if states & {"missing", "older"}:
        causes.append(f"{LOST_SENDS}, entries that are not delivered once the quorum is met")
    if "extra" in states:
        causes.append(f"{LOST_WRITES} by the leader")
    if states & {"newer", "different"}:
        also = "" if all(sample.versioned for sample in left) else f", or {LOST_SENDS}"
        causes.append(f"{LAST_ARRIVAL}, not the newest version{also}")
    return (
        f"Divergence at quorum {left[0].quorum}: after settling {left[0].key} at {left[0].node} is {left[0].state}, "
        f"one of {counted(len(left), 'cell')}; likely cause: {'; and '.join(causes)}."
    )


def _differing(samples: Iterable[CellSample], moment_ms: float) -> list[CellSample]:
    return [sample for sample in samples if sample.moment_ms == moment_ms and sample.state != EQUAL]


def diverged_cells(settings: ConsistencySettings, samples: Sequence[CellSample]) -> list[CellSample]:
    """The cells that differ in the last snapshot of each burst that had time to settle."""
    left = []
    for burst in grouped(samples, "round").values():
        last_ms = max(sample.moment_ms for sample in burst)
        left += _differing(burst, last_ms) if last_ms >= settings.settled_ms else []
    return left


def _equal_from_ms(burst: Sequence[CellSample]) -> float | None:
    """The time from which all replicas stayed equal; `None` if they never were."""
    offsets_ms = sorted({sample.moment_ms for sample in burst})
    unequal_ms = _last_difference_ms(burst)
    return next((moment_ms for moment_ms in offsets_ms if moment_ms > unequal_ms), None)


def _last_difference_ms(samples: Iterable[CellSample]) -> float:
    """The time of the last comparison in which one of these cells differed; negative if none did."""
    return max((sample.moment_ms for sample in samples if sample.state != EQUAL), default=-1.0)


CELL_STYLES = {
    EQUAL: ("#f0f0f0", ""),
    "missing": ("#0072B2", "x"),
    "older": ("#E69F00", "_"),
    "newer": ("#009E73", "+"),
    "different": ("#D55E00", "d"),
    "extra": ("#CC79A7", "*"),
}
"""Colour and marker of each cell state; the markers keep the grid readable in greyscale."""

MAX_KEYS_SHOWN = 12


def _grid_caption(settings: ConsistencySettings) -> str:
    keys = f"the {MAX_KEYS_SHOWN} keys that differed longest" if settings.keys > MAX_KEYS_SHOWN else "every key"
    return f"The plot shows the burst of each quorum that differed longest: {keys} (across) at every follower (down)."


def _grid(settings: ConsistencySettings, quorums: Mapping[int, Sequence[CellSample]]) -> Plot:
    """Plot grids of followers by keys, which show where followers differ from the leader in one burst per quorum.

    Each quorum has three grids: at the last acknowledgement, a little later, and after settling.
    """
    *polls_ms, settled_ms = settings.offsets_ms
    later_ms = min(polls_ms, key=lambda ms: abs(ms - polls_ms[-1] / 3))
    headings = {later_ms: f"{later_ms:,g} ms later", 0.0: "at once", settled_ms: "after settling"}
    figure = new_figure(PANEL_INCHES, 0.65 * len(quorums) + 1.3)
    panels: Any = figure.subplots(len(quorums), len(headings), squeeze=False)
    seen: set[str] = set()
    for row, (quorum, samples) in zip(panels, quorums.items(), strict=True):
        shown = _shown_cells(samples)
        for axes, moment_ms in zip(row, sorted(headings), strict=True):
            axes.set(xticks=[], yticks=[], frame_on=False)
            # The last comparison of another server may come later than scheduled.
            if cells := [cell for cell in shown if min(cell.moment_ms, settled_ms) == moment_ms]:
                _draw_cells(axes, cells)
                seen |= {cell.state for cell in cells}
            if quorum == min(quorums):
                axes.set_xlabel(headings[moment_ms], fontsize=10, color=INK)
                axes.xaxis.set_label_position("top")
        row[0].set_ylabel(f"quorum\n{quorum}", fontsize=10, color=INK, rotation=0, ha="right", va="center")
    marks = [
        Line2D([], [], linestyle="", marker="s", markersize=9, color=colour, label=state)
        for state, (colour, _) in CELL_STYLES.items()
        if state in seen
    ]
    axes_legend = "columns: keys; rows: followers"
    figure.legend(handles=marks, loc="outside lower center", ncols=3, frameon=False, title=axes_legend)
    title(panels[0][0], "Cells after the last acknowledgement")
    return Plot(GRID_PLOT, _grid_caption(settings), figure)


def _shown_cells(samples: Sequence[CellSample]) -> list[CellSample]:
    """Select the samples of one quorum that the grid plot shows.

    They are from the burst whose replicas differed longest, and there from the `MAX_KEYS_SHOWN` keys that differed
    longest.
    """
    burst = max(grouped(samples, "round").values(), key=_last_difference_ms)
    by_key = grouped(burst, "key")
    keys = sorted(by_key, key=lambda key: _last_difference_ms(by_key[key]), reverse=True)[:MAX_KEYS_SHOWN]
    return [cell for cell in burst if cell.key in keys]


def _draw_cells(axes: Any, cells: Sequence[CellSample]) -> None:
    states = list(CELL_STYLES)
    by_node = grouped(cells, "node")
    wide = max(map(len, by_node.values()))
    matrix = np.full((len(by_node), wide), np.nan)
    for y, here in enumerate(by_node.values()):
        for x, cell in enumerate(here):
            matrix[y, x] = states.index(cell.state)
            axes.plot(x, y, CELL_STYLES[cell.state][1] or "None", color="white", markersize=5)
    colours = ListedColormap([colour for colour, _ in CELL_STYLES.values()])
    axes.pcolormesh(matrix, cmap=colours, vmin=-0.5, vmax=len(CELL_STYLES) - 0.5, edgecolors="white", shading="nearest")
    axes.invert_yaxis()


class _Burst:
    """A burst of writes to new keys, and snapshots of the replicas after it."""

    def __init__(self, target: Target, settings: ConsistencySettings, quorum: int, number: int) -> None:
        self._target = target
        self._settings = settings
        self._quorum = quorum
        self._number = number
        self._prefix = f"{new_key_prefix(target)}{quorum}-{number}-"
        self._names = {short: self._prefix + short for short in settings.key_names}
        self._results: list[Written] = []

    async def write(self, run: Run[CellSample]) -> None:
        """Write all keys, then delete some."""
        keys = self._settings.written_keys

        async def put(numbered: tuple[int, str]) -> None:
            number, key = numbered
            self._results.append(await self._target.write(self._names[key], f"{key} write {number}", self._quorum))
            run.at(len(self._results) / len(keys))

        async def delete(key: str) -> None:
            self._results.append(await self._target.write(self._names[key], None, self._quorum))

        await closed_loop(enumerate(keys, 1), self._settings.concurrency, put)
        await closed_loop(self._settings.deleted_keys, self._settings.deletes, delete)

    def replicas(self) -> AsyncIterator[ReplicaDumps]:
        """Snapshots of all nodes at each scheduled time."""
        settings, keys = self._settings, {*self._names.values()}
        return snapshots_after(self._target, settings, self._prefix, keys, self._results, settings.offsets_ms)

    def samples(self, snapshot: ReplicaDumps) -> Iterator[CellSample]:
        """Every key at every follower, compared with the leader."""
        dumps = [snapshot.leading, *(dump for dump, _ in snapshot.followers.values())]
        versioned = any(cell.version for dump in dumps for cell in dump.values())
        failures = sum(written.outcome is not Outcome.COMMITTED for written in self._results)
        for node, (dump, responded_ms) in snapshot.followers.items():
            for short, name in self._names.items():
                leader_cell, follower_cell = snapshot.leading.get(name), dump.get(name)
                state = difference(leader_cell, follower_cell)
                yield CellSample(
                    quorum=self._quorum,
                    round=self._number,
                    moment_ms=snapshot.offset_ms,
                    taken_ms=round(responded_ms - self._ended_ms, 3),
                    node=node,
                    key=short,
                    state=EQUAL if state is None else state.value,
                    leader_version=leader_cell.version if leader_cell else 0,
                    node_version=follower_cell.version if follower_cell else 0,
                    versioned=versioned,
                    unacknowledged=failures,
                    leader_empty=not snapshot.leading and self._settings.deletes < self._settings.keys,
                )

    @property
    def _ended_ms(self) -> float:
        return max(written.ended_ms for written in self._results)
