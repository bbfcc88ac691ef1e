"""The experiment `staleness`: how often a read at a follower misses a write that was acknowledged t ms ago.

Each write has a key of its own, so each read tests one write. Writes come at a fixed rate that leaves the machine idle
most of the time: what is measured is the simulated delay, not a queue.
"""

from __future__ import annotations

import asyncio
import functools
import math
import random
from collections.abc import Iterator, Sequence
from statistics import fmean
from types import MappingProxyType
from typing import Annotated, Any

import msgspec
import numpy as np
from msgspec import Meta
from scipy import stats

from retinue.core.events import Outcome
from retinue.lab.experiments.contract import (
    NO_THEORY,
    Experiment,
    Report,
    Run,
    check_target,
    choose_quorum,
    simulate_network,
)
from retinue.lab.inference import BLOCKS, standard_error
from retinue.lab.loads import new_keys, open_loop
from retinue.lab.options import Count, Delivery, LargestDelay, SeveralQuorums, some_quorums
from retinue.lab.reports.figures import Panel, Series, curve, plot, points
from retinue.lab.results import UNDECIDED, Latency, Plot, Row, Summary, Verdict, grouped, judged, table
from retinue.lab.targets.contract import Target, Unsuitable, Written
from retinue.lab.tasks import tasks
from retinue.lab.theory import MOST_DRAWN_WRITES, Array, Load, missed_by_readers, simulated, stale_probability

ENOUGH_SESSION_READS = 10_000

# A difference from theory counts as chance up to this many standard errors. One quorum in a thousand exceeds it by
# chance. A difference below a percentage point is ignored, because theory leaves out the time that servers need.
CHANCE = 3.3
SMALL = 0.01

# With fewer writes, or a larger allowance, almost any cluster would agree with theory.
FEWEST_WRITES = 30
LARGEST_ALLOWANCE = 0.1


class StalenessSettings(SeveralQuorums, frozen=True, kw_only=True):
    """What `retinue lab staleness` can be told."""

    takes_distances = False
    on_engines = MappingProxyType({"memory": True})  # A replica that syncs a write answers no read meanwhile.
    max_delay_ms: LargestDelay = 1000.0
    quorums: Annotated[
        tuple[int, ...], Meta(description="write quorums (default: the smallest, the middle and the largest)")
    ] = ()
    writes: Annotated[Count, Meta(description="writes at each quorum, each to a key of its own")] = 800
    writes_per_s: Annotated[float, Meta(ge=0.1, le=100_000, description="rate of the writes")] = 60.0
    at_ms: Annotated[
        tuple[Annotated[float, Meta(ge=0, le=3_600_000)], ...],
        Meta(
            min_length=1,
            description="when a random follower is read, counted from the acknowledgement; at 0 all followers are",
        ),
    ] = (0, 50, 100, 200, 300, 400, 600, 800, 1000)
    session_reads: Annotated[
        int, Meta(ge=0, le=1000, description="reads with the session token after each write, at random moments")
    ] = 5

    @property
    def usual_quorums(self) -> tuple[int, ...]:
        """The smallest, the middle and the largest."""
        return some_quorums(self.followers)


class ReadSample(msgspec.Struct, frozen=True, kw_only=True):
    """One read of the key of an acknowledged write.

    Times count from the acknowledgement: `due_ms` when the read was to begin, `begun_ms` and `ended_ms` when it did
    and had its answer. `stale`: it did not return the write. `answered`: it was answered at all. `session`: it carried
    the session token.
    """

    quorum: int
    write: int
    session: bool
    node: str
    due_ms: float
    begun_ms: float
    ended_ms: float
    stale: bool
    answered: bool


class Staleness(Experiment[StalenessSettings, ReadSample]):
    """Stale reads at followers by time since the acknowledgement, with and without session token."""

    name = "staleness"
    title = "Stale reads at followers"
    question = "How likely does a read at a follower miss a write that was acknowledged a moment ago?"
    settings_type = StalenessSettings
    sample_type = ReadSample

    async def measure(self, target: Target, settings: StalenessSettings, run: Run[ReadSample]) -> None:
        """Write, and read each write at its moments; see the module."""
        check_target(target, settings.chosen_quorums, "--quorums")
        if target.hides_undecided:
            raise Unsuitable(
                "A follower of this cluster has a write before it shows it: it waits for the news that the write is "
                "committed, and no theory covers when that comes. Measure another cluster."
            )
        await simulate_network(target, settings)
        run.expect(len(settings.chosen_quorums))
        for quorum in settings.chosen_quorums:
            run.begin(f"quorum {quorum}", 1)
            await choose_quorum(target, quorum)
            await _measure(target, settings, quorum, run)

    def report(self, settings: StalenessSettings, samples: Sequence[ReadSample]) -> Report:
        """Stale reads by time and quorum, by the number of followers read, and with the session token."""
        local = _local(samples)
        moments = [row for quorum, reads in local.items() for row in _by_moment(settings, quorum, reads)]
        readers = [row for quorum, reads in local.items() for row in _by_readers(settings, quorum, reads)]
        return Report(_summary(settings, samples, moments, readers), _pictures(settings, moments, readers))


def _summary(
    settings: StalenessSettings,
    samples: Sequence[ReadSample],
    moments: Sequence[Row],
    readers: Sequence[Row],
) -> Summary:
    local = _local(samples)
    sessions = grouped([read for read in samples if read.session], "quorum")
    known = settings.delivery is not Delivery.UNKNOWN
    totals = [_against_theory(settings, quorum, reads) for quorum, reads in local.items() if known]
    waits = [_session_row(quorum, reads) for quorum, reads in sessions.items()]
    unanswered = sum(not read.answered for read in samples)
    tables = [
        table(
            f"Stale reads by time since the write: {settings.followers} followers, {settings.delays}",
            _beside_each_other(moments, "time (ms)"),
            *([f"{unanswered} reads had no answer and are not counted."] if unanswered else []),
        ),
        table(
            "Reading several random followers right after the write: how often none of them has it",
            _beside_each_other(readers, "followers read"),
            "Expected: C(n-k, R) / C(n, R) for R of n followers at quorum k (Bailis et al. 2012).",
        ),
        table("Reads with the session token of the write, which wait for it", waits),
        table("Number of reads, and 95 % intervals (Wilson)", moments, keys=2),
        table("All reads together against theory, in percentage points", totals),
    ]
    verdicts = {}
    if local:
        verdicts["stale_as_theory"] = _theory_verdict(totals) if known else Verdict(UNDECIDED, NO_THEORY)
    if waits:
        verdicts["session_reads_fresh"] = _freshness(waits)
    return Summary(
        tables=[made for made in tables if made.rows],
        reading=_reading(moments, has_sessions=bool(waits)),
        conclusion=" ".join(verdict.why for verdict in verdicts.values()),
        verdicts=verdicts,
        violations=[
            f"{row['stale']} of {row['reads']} reads with a session token were stale at quorum {row['quorum']}."
            for row in waits
            if row["stale"]
        ],
    )


def _pictures(settings: StalenessSettings, moments: Sequence[Row], readers: Sequence[Row]) -> Iterator[Plot]:
    """The probability of a stale read over time, and over the number of followers that are read."""
    if not moments:
        return
    over_time, over_readers = [], []
    times_ms = np.linspace(0, max(*settings.at_ms, 1.0), 200)
    for quorum in dict.fromkeys(row["quorum"] for row in moments):
        name = f"quorum {quorum}"
        by_moment, by_readers = ([row for row in rows if row["quorum"] == quorum] for rows in (moments, readers))
        over_time.append(
            Series(
                name,
                points(by_moment, "time (ms)", "stale (%)"),
                curve(times_ms, 100 * _theory(settings, quorum, times_ms)),
                intervals=points(by_moment, "lowest (%)", "highest (%)"),
            )
        )
        over_readers.append(
            Series(
                name,
                points(by_readers, "followers read", "stale (%)"),
                points(by_readers, "followers read", "expected (%)"),
            )
        )
    yield plot(
        "staleness-over-time",
        "How likely a read at a random follower misses an acknowledged write, with 95 % intervals.",
        Panel(
            f"Stale reads at a random follower, {settings.delays}",
            "time of the read after the acknowledgement (ms)",
            "stale reads (%)",
            over_time,
        ),
    )
    yield plot(
        "staleness-over-readers",
        "How often none of several followers, read right after the acknowledgement, has the write.",
        Panel(
            "Reading several followers at once",
            "followers that are read",
            "reads that find no copy (%)",
            over_readers,
            ticks=range(1, settings.followers + 1),
        ),
    )


def _local(samples: Sequence[ReadSample]) -> dict[int, list[ReadSample]]:
    """The answered reads without a session token, by quorum."""
    return grouped([read for read in samples if read.answered and not read.session], "quorum")


def _theory(settings: StalenessSettings, quorum: int, times_ms: Array) -> Array:
    """The probability that a read at a random follower is stale, at each of these times after the acknowledgement.

    NaN where it is not known how the links deliver.
    """
    if settings.delivery is Delivery.UNKNOWN:
        return np.full(times_ms.shape, math.nan)
    if settings.delivery is Delivery.IN_ORDER:
        gap_ms, writes = 1000 / settings.writes_per_s, min(settings.writes, MOST_DRAWN_WRITES)
        load = Load(writes=writes, quorum=quorum, followers=settings.followers, in_order=True, gap_ms=gap_ms)
        late_ms = _late_ms(settings.delay_law, load)
        return np.asarray(1 - np.searchsorted(late_ms, times_ms, side="right") / late_ms.size)
    grid_ms = np.linspace(float(times_ms.min()), float(times_ms.max()), 301)
    expected = stale_probability(settings.delay_law, quorum, settings.followers, grid_ms)
    return np.asarray(np.interp(times_ms, grid_ms, expected))


@functools.lru_cache
def _late_ms(delay: Any, load: Load) -> Array:
    """How long after the acknowledgement each copy of the writes of a load arrives, in ascending order."""
    drawn = simulated(delay, load)
    return np.sort(drawn.arrived_ms - drawn.answered_ms[..., None], axis=None)


def _expected(settings: StalenessSettings, quorum: int, reads: Sequence[ReadSample]) -> Array:
    """How likely each read is stale, at the moment when it was served: halfway between request and answer."""
    return _theory(settings, quorum, np.array([max(0.0, (read.begun_ms + read.ended_ms) / 2) for read in reads]))


def _by_moment(settings: StalenessSettings, quorum: int, reads: Sequence[ReadSample]) -> list[Row]:
    rows = []
    for due_ms, here in grouped(reads, "due_ms").items():
        stale = sum(read.stale for read in here)
        interval = stats.binomtest(stale, len(here)).proportion_ci(method="wilson")
        rows.append(
            {
                "quorum": quorum,
                "time (ms)": due_ms,
                "stale (%)": 100 * stale / len(here),
                "expected (%)": 100 * float(_expected(settings, quorum, here).mean()),
                "lowest (%)": 100 * float(interval.low),
                "highest (%)": 100 * float(interval.high),
                "reads": len(here),
            }
        )
    return rows


def _by_readers(settings: StalenessSettings, quorum: int, reads: Sequence[ReadSample]) -> list[Row]:
    """How often `readers` random followers all lack a write at +0 ms: of all sets of followers, those that miss it."""
    writes = grouped([read for read in reads if read.due_ms == 0], "write").values()
    lacking = [sum(read.stale for read in here) for here in writes if len(here) == settings.followers]
    rows = []
    for readers in range(1, settings.followers + 1):
        sets = math.comb(settings.followers, readers)
        missed = [math.comb(count, readers) / sets for count in lacking]
        expected = 100 * missed_by_readers(quorum, settings.followers, readers)
        rows.append(
            {
                "quorum": quorum,
                "followers read": readers,
                "stale (%)": 100 * fmean(missed) if missed else None,
                "expected (%)": None if settings.delivery is Delivery.UNKNOWN else expected,
            }
        )
    return rows


def _beside_each_other(rows: Sequence[Row], by: str) -> list[Row]:
    """One row for each value of the column `by`, with two columns for each quorum."""
    found: dict[Any, Row] = {row[by]: {by: row[by]} for row in sorted(rows, key=lambda row: row[by])}
    for row in rows:
        found[row[by]] |= {
            f"quorum {row['quorum']} (%)": row["stale (%)"],
            f"expected {row['quorum']} (%)": row["expected (%)"],
        }
    return list(found.values())


def _against_theory(settings: StalenessSettings, quorum: int, reads: Sequence[ReadSample]) -> Row:
    """All reads of a quorum. The reads of one write depend on each other, so the error is that of sums over writes.

    On links in order neighbouring writes wait for the same late entries, so it is that of sums over a few long blocks.
    """
    excess = np.array([read.stale for read in reads]) - _expected(settings, quorum, reads)
    numbers, writes = np.unique([read.write for read in reads], return_inverse=True)
    merge_changes = math.ceil(numbers.size / BLOCKS) if settings.delivery is Delivery.IN_ORDER else 1
    return {
        "quorum": quorum,
        "writes": numbers.size,
        "above expected": 100 * float(excess.mean()),
        "allowed ±": 100 * max(CHANCE * standard_error(excess, writes // merge_changes), SMALL),
    }


def _theory_verdict(totals: Sequence[Row]) -> Verdict:
    return judged(
        (
            abs(row["above expected"]) <= row["allowed ±"]
            if row["writes"] >= FEWEST_WRITES and row["allowed ±"] <= 100 * LARGEST_ALLOWANCE
            else None
            for row in totals
        ),
        yes="Reads are stale as often as theory says.",
        no="Reads are not stale as often as theory says.",
        undecided="There are too few reads to compare with theory.",
    )


def _session_row(quorum: int, reads: Sequence[ReadSample]) -> Row:
    answered = [read for read in reads if read.answered]
    wait = Latency.of(read.ended_ms - read.begun_ms for read in answered)
    return {
        "quorum": quorum,
        "reads": len(answered),
        "stale": sum(read.stale for read in answered),
        "unanswered": len(reads) - len(answered),
        "mean wait (ms)": wait.mean_ms,
        "p95 wait (ms)": wait.p95_ms,
    }


def _freshness(waits: Sequence[Row]) -> Verdict:
    """Whether reads with the session token of a write returned it."""
    reads, stale = (sum(row[column] for row in waits) for column in ("reads", "stale"))
    seen = f"{stale:,} of {reads:,} reads with a session token were stale."
    answer = False if stale else True if reads >= ENOUGH_SESSION_READS else None
    return judged([answer], yes=seen, no=seen, undecided=f"{seen} At least {ENOUGH_SESSION_READS:,} reads are needed.")


def _reading(moments: Sequence[Row], *, has_sessions: bool) -> list[str]:
    if not moments:
        return ["No read without a session token was answered."]
    first = {row["quorum"]: row for row in reversed(moments)}
    seen = ", ".join(f"{row['stale (%)']:.0f} % at quorum {quorum}" for quorum, row in sorted(first.items()))
    return [
        f"{moments[0]['time (ms)']:g} ms after the acknowledgement, a random follower lacks the write in {seen}.",
        "To read a fresh value, read at the leader, wait, or send the session token of the write."
        if has_sessions
        else "To read a fresh value, read at the leader, or wait.",
    ]


async def _measure(target: Target, settings: StalenessSettings, quorum: int, run: Run[ReadSample]) -> None:
    """Write at one quorum, and read each write at its moments; ends when all reads have their answers."""
    fresh, dice = f"{new_keys(target)}{quorum}", random.Random(f"{settings.seed}/{quorum}")

    async def write(number: int, _: float) -> None:
        written = await target.write(f"{fresh}-{number}", f"write {number}", quorum)
        if written.outcome is Outcome.COMMITTED:
            for node, due_ms, session in _reads_of(written, target, settings, dice):
                reads.create_task(read(number, written.ended_ms, node, due_ms, session))

    async def read(number: int, acknowledged_ms: float, node: str, due_ms: float, session: str) -> None:
        await asyncio.sleep(max(0.0, acknowledged_ms + due_ms - target.now_ms()) / 1000)
        seen = await target.read(node, f"{fresh}-{number}", session=session)
        run.samples.append(
            ReadSample(
                quorum=quorum,
                write=number,
                session=bool(session),
                node=node,
                due_ms=due_ms,
                begun_ms=round(seen.begun_ms - acknowledged_ms, 3),
                ended_ms=round(seen.ended_ms - acknowledged_ms, 3),
                stale=seen.answered and (seen.cell is None or seen.cell.value != f"write {number}"),
                answered=seen.answered,
            )
        )
        run.at(number / settings.writes)

    async with tasks() as reads:
        await open_loop(target, range(settings.writes), settings.writes_per_s, write)


def _reads_of(
    written: Written, target: Target, settings: StalenessSettings, dice: random.Random
) -> Iterator[tuple[str, float, str]]:
    """Node, moment and session token of the reads that follow an acknowledged write."""
    followers = target.nodes[1:]
    for at_ms in settings.at_ms:
        for node in followers if at_ms == 0 else (dice.choice(followers),):
            yield node, at_ms, ""
    if written.session and target.sessions:
        for _ in range(settings.session_reads):
            yield dice.choice(followers), dice.choice(settings.at_ms), written.session
