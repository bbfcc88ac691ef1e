"""The `staleness` experiment: the probability of a stale follower read, t ms after the acknowledgement.

Each write has its own key, so each read tests one write. Writes come at a fixed rate that leaves the machine mostly
idle, so the experiment measures the simulated delay and not queueing.
"""

import asyncio
import functools
import math
import random
from collections.abc import Iterator, Mapping, Sequence
from statistics import fmean
from types import MappingProxyType
from typing import Annotated, Any

import msgspec
import numpy as np
from msgspec import Meta
from scipy import stats

from retinue.core.events import Outcome
from retinue.errors import ClusterError
from retinue.lab.contention import unless_busy
from retinue.lab.experiments.contract import (
    Experiment,
    Report,
    Run,
    check_target,
    no_theory,
    simulate_network,
)
from retinue.lab.experiments.restarts import switch_quorum
from retinue.lab.histories.diagnosis import counted
from retinue.lab.inference import BLOCKS, SHORT_DELAY_MS, TOO_SHORT, standard_error
from retinue.lab.loads import new_key_prefix, open_loop
from retinue.lab.options import Count, Delivery, LargestDelay, SeveralQuorums, some_quorums
from retinue.lab.reports.figures import Panel, PlotSeries, curve, plot, points
from retinue.lab.reports.phrases import ends, listed, rounded
from retinue.lab.results import (
    NO,
    UNDECIDED,
    YES,
    Analysis,
    Latency,
    Plot,
    Row,
    RunSummary,
    Verdict,
    grouped,
    judged,
    table,
)
from retinue.lab.targets.contract import Target, Unsuitable, Written
from retinue.lab.tasks import tasks
from retinue.lab.theory import MAX_DRAWN_WRITES, Array, SimulatedLoad, missed_by_readers, simulated, stale_probability

TIME_PLOT, READERS_PLOT = "staleness-over-time", "staleness-over-readers"

ENOUGH_SESSION_READS = 10_000

# A difference from theory of up to this many standard errors is sampling error; one quorum in a thousand exceeds it by
# chance. Differences below one percentage point are ignored, because theory omits the servers' processing time.
STANDARD_ERRORS = 3.3
MIN_ALLOWANCE = 0.01

# With fewer writes, or a larger allowance, almost any cluster would agree with theory.
MIN_WRITES = 30
LARGEST_ALLOWANCE = 0.1


class StalenessSettings(SeveralQuorums, frozen=True, kw_only=True):
    """Settings of `retinue lab staleness`."""

    takes_distances = False
    on_engines = MappingProxyType({"memory": True})  # A replica serves no reads while it syncs a write.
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
            description="times after the acknowledgement at which to read a random follower; at 0, all are read",
        ),
    ] = (0, 50, 100, 200, 300, 400, 600, 800, 1000)
    session_reads: Annotated[
        int, Meta(ge=0, le=1000, description="reads with the session token after each write, at random times")
    ] = 5

    @property
    def default_quorums(self) -> tuple[int, ...]:
        """The smallest, the middle and the largest write quorum."""
        return some_quorums(self.followers)

    @property
    def workload(self) -> str:
        """The sentence that states the workload."""
        writes = f"{counted(self.writes, 'write')}, {self.writes_per_s:,g} per second"
        return f"The workload at each quorum is {writes}, and reads of them."


class ReadSample(msgspec.Struct, frozen=True, kw_only=True):
    """One read of an acknowledged write's key. Times are relative to the acknowledgement."""

    quorum: int
    write: int
    session: bool
    """Whether the read carried the session token."""
    node: str
    due_ms: float
    """The scheduled start of the read."""
    begun_ms: float
    ended_ms: float
    stale: bool
    """Whether the read missed the write."""
    answered: bool
    """Whether the node responded at all."""


class Staleness(Experiment[StalenessSettings, ReadSample]):
    """Stale reads at followers by time since the acknowledgement, with and without session token."""

    name = "staleness"
    title = "Stale reads at followers"
    question = "How likely is a follower read to miss a write that was just acknowledged?"
    settings_type = StalenessSettings
    sample_type = ReadSample

    def unused(self, target: Target, settings: StalenessSettings) -> dict[str, str]:
        """Report `session_reads` as unused on a server without sessions, which only retinue has."""
        return {} if target.sessions or not settings.session_reads else {"session_reads": "only retinue has sessions"}

    async def measure(self, target: Target, settings: StalenessSettings, run: Run[ReadSample]) -> None:
        """Write at each quorum, and read each write at the scheduled times."""
        check_target(target, settings.chosen_quorums, "--quorums")
        if target.hides_undecided:
            raise Unsuitable(
                "This cluster's followers expose a write only after a commit notification, and no theory covers when "
                "that arrives. Measure another cluster."
            )
        await simulate_network(target, settings)
        run.expect(len(settings.chosen_quorums))
        for quorum in settings.chosen_quorums:
            run.begin(f"quorum {quorum}", 1)
            await switch_quorum(target, settings, quorum, run)
            await _measure(target, settings, quorum, run)

    def report(self, settings: StalenessSettings, samples: Sequence[ReadSample]) -> Report:
        """Stale reads by time and quorum, by the number of followers read, and with the session token."""
        local = _local(samples)
        by_time = [row for quorum, reads in local.items() for row in _by_time(settings, quorum, reads)]
        readers = [row for quorum, reads in local.items() for row in _by_readers(settings, quorum, reads)]
        return Report(_summary(settings, samples, by_time, readers), _plots(settings, by_time, readers))


def _summary(
    settings: StalenessSettings,
    samples: Sequence[ReadSample],
    by_time: Sequence[Row],
    readers: Sequence[Row],
) -> RunSummary:
    local = _local(samples)
    sessions = grouped([read for read in samples if read.session], "quorum")
    known = settings.delivery is not Delivery.UNKNOWN
    totals = [_against_theory(settings, quorum, reads) for quorum, reads in local.items() if known]
    waits = [_session_row(quorum, reads) for quorum, reads in sessions.items()]
    failed = sum(not read.answered for read in samples if not read.session)
    tables = [
        table(
            f"Stale reads by time since the write: {settings.followers} followers, {settings.delays}",
            _pivot(by_time, "time (ms)"),
            "Each figure is a share of the reads without a session token.",
            "A read is served a little after its scheduled time. The plot and the expected share use the time served.",
            *([f"The figures leave out {counted(failed, 'read')} that got no response."] if failed else []),
        ),
        table(
            "Reading several random followers right after the write: how often none of them has it",
            _pivot(readers, "followers read"),
            "Expected: C(n-k, R) / C(n, R) for R of n followers at quorum k (Bailis et al. 2012).",
        ),
        table("Reads with the session token of the write, which wait for it", waits),
        table("Number of reads, and 95 % intervals (Wilson)", by_time, keys=2),
        table("All reads together against theory, in percentage points", totals),
    ]
    verdicts = {}
    if local:
        verdicts["stale_as_theory"] = _as_theory(settings, totals) if known else Verdict(UNDECIDED, no_theory(settings))
    if waits:
        verdicts["session_reads_fresh"] = _freshness(waits)
    return RunSummary(
        tables=[made for made in tables if made.rows],
        analyses=[
            Analysis("How often is a read stale?", TIME_PLOT, " ".join(_explain_times(by_time, failed, verdicts))),
            *_readers_analysis(readers),
        ],
        workload=settings.workload,
        key_table=tables[0] if by_time else None,
        conclusion=" ".join(verdict.why for verdict in verdicts.values() if verdict.answer == YES),
        verdicts=verdicts,
        violations=[
            f"{row['stale']} of {row['reads']} reads with a session token were stale at quorum {row['quorum']}."
            for row in waits
            if row["stale"]
        ],
    )


def _plots(settings: StalenessSettings, by_time: Sequence[Row], readers: Sequence[Row]) -> Iterator[Plot]:
    """Plot the probability of a stale read by time, and by the number of followers read."""
    if not by_time:
        return
    over_time, over_readers = [], []
    times_ms = np.linspace(0, max(*settings.at_ms, 1.0), 200)
    for quorum in dict.fromkeys(row["quorum"] for row in by_time):
        name = f"quorum {quorum}"
        time_rows, by_readers = ([row for row in rows if row["quorum"] == quorum] for rows in (by_time, readers))
        over_time.append(
            PlotSeries(
                name,
                points(time_rows, "served (ms)", "stale (%)"),
                curve(times_ms, 100 * _theory(settings, quorum, times_ms)),
                intervals=points(time_rows, "lowest (%)", "highest (%)"),
            )
        )
        over_readers.append(
            PlotSeries(
                name,
                points(by_readers, "followers read", "stale (%)"),
                points(by_readers, "followers read", "expected (%)"),
            )
        )
    yield plot(
        TIME_PLOT,
        "The probability that a random follower misses an acknowledged write, with 95 % intervals.",
        Panel(
            f"Stale reads at a random follower, {settings.delays}",
            "time of the read after the acknowledgement (ms)",
            "stale reads (%)",
            over_time,
        ),
    )
    if not readers:
        return
    yield plot(
        READERS_PLOT,
        "How often none of several followers, read right after the acknowledgement, has the write.",
        Panel(
            "Reading several followers at once",
            "followers that are read",
            "reads that miss the write (%)",
            over_readers,
            ticks=range(1, settings.followers + 1),
        ),
    )


def _local(samples: Sequence[ReadSample]) -> dict[int, list[ReadSample]]:
    """The successful reads without a session token, by quorum."""
    return grouped([read for read in samples if read.answered and not read.session], "quorum")


def _theory(settings: StalenessSettings, quorum: int, times_ms: Array) -> Array:
    """The probability that a read at a random follower is stale, at each of these times after the acknowledgement.

    NaN if the delivery order is unknown.
    """
    if settings.delivery is Delivery.UNKNOWN:
        return np.full(times_ms.shape, math.nan)
    if settings.delivery is Delivery.IN_ORDER:
        gap_ms, writes = 1000 / settings.writes_per_s, min(settings.writes, MAX_DRAWN_WRITES)
        load = SimulatedLoad(writes=writes, quorum=quorum, followers=settings.followers, in_order=True, gap_ms=gap_ms)
        late_ms = _late_ms(settings.delay_dist, load)
        return np.asarray(1 - np.searchsorted(late_ms, times_ms, side="right") / late_ms.size)
    grid_ms = np.linspace(float(times_ms.min()), float(times_ms.max()), 301)
    expected = stale_probability(settings.delay_dist, quorum, settings.followers, grid_ms)
    return np.asarray(np.interp(times_ms, grid_ms, expected))


@functools.lru_cache
def _late_ms(delay: Any, load: SimulatedLoad) -> Array:
    """Simulate `load`, and return how long after its acknowledgement each write reaches each follower, sorted."""
    drawn = simulated(delay, load)
    return np.sort(drawn.arrived_ms - drawn.acked_ms[..., None], axis=None)


def _expected(settings: StalenessSettings, quorum: int, reads: Sequence[ReadSample]) -> Array:
    """The probability that each read is stale."""
    return _theory(settings, quorum, np.array([_served_ms(read) for read in reads]))


def _served_ms(read: ReadSample) -> float:
    """When a read was served, assuming that it was halfway between request and response."""
    return max(0.0, (read.begun_ms + read.ended_ms) / 2)


def _by_time(settings: StalenessSettings, quorum: int, reads: Sequence[ReadSample]) -> list[Row]:
    rows = []
    for due_ms, here in grouped(reads, "due_ms").items():
        stale = sum(read.stale for read in here)
        interval = stats.binomtest(stale, len(here)).proportion_ci(method="wilson")
        rows.append(
            {
                "quorum": quorum,
                "time (ms)": due_ms,
                "served (ms)": fmean(map(_served_ms, here)),
                "stale (%)": 100 * stale / len(here),
                "expected (%)": 100 * float(_expected(settings, quorum, here).mean()),
                "lowest (%)": 100 * float(interval.low),
                "highest (%)": 100 * float(interval.high),
                "reads": len(here),
            }
        )
    return rows


def _by_readers(settings: StalenessSettings, quorum: int, reads: Sequence[ReadSample]) -> list[Row]:
    """How often `readers` random followers all lack a write at +0 ms, over all sets of that size.

    There are no rows unless all followers were read at once.
    """
    writes = grouped([read for read in reads if read.due_ms == 0], "write").values()
    missing = [sum(read.stale for read in here) for here in writes if len(here) == settings.followers]
    if not missing:
        return []
    rows = []
    for readers in range(1, settings.followers + 1):
        sets = math.comb(settings.followers, readers)
        missed = [math.comb(count, readers) / sets for count in missing]
        expected = 100 * missed_by_readers(quorum, settings.followers, readers)
        rows.append(
            {
                "quorum": quorum,
                "followers read": readers,
                "stale (%)": 100 * fmean(missed),
                "expected (%)": None if settings.delivery is Delivery.UNKNOWN else expected,
            }
        )
    return rows


def _pivot(rows: Sequence[Row], by: str) -> list[Row]:
    """One row for each value of the column `by`, with two columns for each quorum."""
    found: dict[Any, Row] = {row[by]: {by: row[by]} for row in sorted(rows, key=lambda row: row[by])}
    for row in rows:
        found[row[by]] |= {
            f"quorum {row['quorum']} (%)": row["stale (%)"],
            f"expected {row['quorum']} (%)": row["expected (%)"],
        }
    return list(found.values())


def _against_theory(settings: StalenessSettings, quorum: int, reads: Sequence[ReadSample]) -> Row:
    """Compare all reads of a quorum with theory.

    Reads of one write are correlated, so the error is computed from sums over writes. On in-order links, neighbouring
    writes wait for the same late entries, so it is computed from sums over a few long blocks.
    """
    excess = np.array([read.stale for read in reads]) - _expected(settings, quorum, reads)
    numbers, writes = np.unique([read.write for read in reads], return_inverse=True)
    block_size = math.ceil(numbers.size / BLOCKS) if settings.delivery is Delivery.IN_ORDER else 1
    return {
        "quorum": quorum,
        "writes": numbers.size,
        "above expected": 100 * float(excess.mean()),
        "allowed ±": 100 * max(STANDARD_ERRORS * standard_error(excess, writes // block_size), MIN_ALLOWANCE),
    }


def _as_theory(settings: StalenessSettings, totals: Sequence[Row]) -> Verdict:
    verdict = judged(
        (
            abs(row["above expected"]) <= row["allowed ±"]
            if row["writes"] >= MIN_WRITES and row["allowed ±"] <= 100 * LARGEST_ALLOWANCE
            else None
            for row in totals
        ),
        yes="The rate of stale reads matches theory.",
        no="The rate of stale reads differs from theory.",
        undecided="There are too few reads to compare with theory.",
    )
    if verdict.answer == NO and settings.longest_delay_ms() < SHORT_DELAY_MS:
        return Verdict(UNDECIDED, TOO_SHORT)
    return unless_busy(verdict, settings.slowdown)


def _session_row(quorum: int, reads: Sequence[ReadSample]) -> Row:
    served = [read for read in reads if read.answered]
    wait = Latency.of(read.ended_ms - read.begun_ms for read in served)
    return {
        "quorum": quorum,
        "reads": len(served),
        "stale": sum(read.stale for read in served),
        "unanswered": len(reads) - len(served),
        "mean wait (ms)": wait.mean_ms,
        "p95 wait (ms)": wait.p95_ms,
    }


def _freshness(waits: Sequence[Row]) -> Verdict:
    """Whether reads with the session token of a write returned it."""
    reads, stale = (sum(row[column] for row in waits) for column in ("reads", "stale"))
    seen = f"{stale:,} of {reads:,} reads with a session token were stale."
    answer = False if stale else True if reads >= ENOUGH_SESSION_READS else None
    return judged([answer], yes=seen, no=seen, undecided=f"{seen} At least {ENOUGH_SESSION_READS:,} reads are needed.")


def _explain_times(by_time: Sequence[Row], failed: int, verdicts: Mapping[str, Verdict]) -> Iterator[str]:
    """The sentences on how many reads were stale at the earliest time, and how to avoid stale reads.

    `failed` is the number of reads that got no response.
    """
    if by_time:
        first_ms = min(row["time (ms)"] for row in by_time)
        earliest = ends([row for row in by_time if row["time (ms)"] == first_ms])
        seen = listed(f"{rounded(row['stale (%)'])} % at quorum {row['quorum']}" for row in earliest)
        served_ms = fmean(row["served (ms)"] for row in earliest)
        failures = f", but {counted(failed, 'read')} got no response" if failed else ""
        yield f"About {rounded(served_ms)} ms after the acknowledgement, the share of stale reads was {seen}{failures}."
        yield "A stale read at a follower misses the write. The whiskers are 95 % confidence intervals."
    else:
        yield "This run cannot tell, because no read without a session token got a response."
    yield from (verdict.why for verdict in verdicts.values())
    if "session_reads_fresh" in verdicts:
        yield "To read a fresh value, read at the leader, or send the session token of the write."
    else:
        yield "To read a fresh value, read at the leader."


def _readers_analysis(readers: Sequence[Row]) -> Iterator[Analysis]:
    """The analysis of how many followers a client must read to find every write; none unless all were read at once."""
    if not readers:
        return
    quorums = [*dict.fromkeys(row["quorum"] for row in readers)]
    fewest = {row["quorum"]: row["followers read"] for row in reversed(readers) if not row["stale (%)"]}
    if lacking := [quorum for quorum in quorums if quorum not in fewest]:
        answer = f"Even all were too few: at quorum {lacking[0]}, some writes were acknowledged but on no follower."
    else:
        needed = listed(f"{counted(fewest[quorum], 'follower')} at quorum {quorum}" for quorum in ends(quorums))
        answer = f"To find every write right after its acknowledgement, a client had to read {needed}."
    yield Analysis(
        "How many followers must a client read?",
        READERS_PLOT,
        f"{answer} At quorum k, at least k of the n followers should have the write, so any n - k + 1 followers "
        "include one of them. The plot shows how often all followers that were read lacked the write.",
    )


async def _measure(target: Target, settings: StalenessSettings, quorum: int, run: Run[ReadSample]) -> None:
    """Write at one quorum and read each write at the scheduled times; returns when all reads have finished."""
    prefix, rng = f"{new_key_prefix(target)}{quorum}", random.Random(f"{settings.seed}/{quorum}")
    failures: list[str] = []

    async def write(number: int, _: float) -> None:
        written = await target.write(f"{prefix}-{number}", f"write {number}", quorum)
        if written.outcome is Outcome.COMMITTED:
            for node, due_ms, session in _reads_of(written, target, settings, rng):
                reads.create_task(read(number, written.ended_ms, node, due_ms, session))
        else:
            failures.append(written.detail)

    async def read(number: int, acknowledged_ms: float, node: str, due_ms: float, session: str) -> None:
        await asyncio.sleep(max(0.0, acknowledged_ms + due_ms - target.now_ms()) / 1000)
        seen = await target.read(node, f"{prefix}-{number}", session=session)
        run.samples.append(
            ReadSample(
                quorum=quorum,
                write=number,
                session=bool(session),
                node=node,
                due_ms=due_ms,
                begun_ms=round(seen.begun_ms - acknowledged_ms, 3),
                ended_ms=round(seen.ended_ms - acknowledged_ms, 3),
                stale=seen.responded and (seen.cell is None or seen.cell.value != f"write {number}"),
                answered=seen.responded,
            )
        )
        run.at(number / settings.writes)

    async with tasks() as reads:
        await open_loop(target, range(settings.writes), settings.writes_per_s, write)
    if len(failures) == settings.writes:
        raise ClusterError(f"No write was acknowledged at write quorum {quorum}, so none was read. {failures[0]}")


def _reads_of(
    written: Written, target: Target, settings: StalenessSettings, rng: random.Random
) -> Iterator[tuple[str, float, str]]:
    """Node, time and session token of each read that follows an acknowledged write."""
    followers = target.nodes[1:]
    for at_ms in settings.at_ms:
        for node in followers if at_ms == 0 else (rng.choice(followers),):
            yield node, at_ms, ""
    if written.session and target.sessions:
        for _ in range(settings.session_reads):
            yield rng.choice(followers), rng.choice(settings.at_ms), written.session
