"""The `faults` experiment on simulated clusters, and on servers without fault injection."""

import asyncio
import io
from pathlib import Path
from typing import Any

import msgspec
import pytest
from matplotlib.image import imread

from retinue.cluster.local.faults import Action
from retinue.core.events import Outcome
from retinue.errors import SettingsError
from retinue.lab.experiments.contract import Run
from retinue.lab.experiments.faults import Faults, FaultsSettings, bins, median_latency_ms, outages
from retinue.lab.experiments.faults_report import Bin, FailureCount, FinalState, TrialResult
from retinue.lab.histories.checks import STRONG_ONLY, check_outcome
from retinue.lab.histories.history import Level, OperationKind, load_history
from retinue.lab.histories.replicas import NodeFacts
from retinue.lab.observed import ObservedAttempt
from retinue.lab.reports.figures import png
from retinue.lab.results import NO, UNDECIDED, YES
from retinue.lab.schedules import NAMED
from retinue.lab.settling import EQUAL, KEPT, LINEARIZABLE
from retinue.lab.targets.contract import Unsuitable
from retinue.lab.targets.opening import Where, open_target
from retinue.lab.targets.simulated import SimulatedTarget
from tests.lab.plots import assert_readable
from tests.lab.serving import serving, store_routes
from tests.lab.simulating import answers_of, on_target, rows_of

QUICK = FaultsSettings(seed=1, duration_s=1.0, clients=6, settle_s=30)


def run(settings: FaultsSettings, **cluster: Any) -> Run[TrialResult]:
    """Run the experiment on a simulated cluster."""
    run: Run[TrialResult] = Run()
    on_target(lambda target: Faults().measure(target, settings, run), **cluster)
    return run


def quick(**changes: Any) -> FaultsSettings:
    return msgspec.structs.replace(QUICK, **changes)


def ending(**changes: Any) -> FinalState:
    """The final state of a successful schedule, with these changes."""
    good = {"waited_ms": 10.0, "quiet_s": 1.0, "nodes": [], "lost": [], "broken": [], "undecided": 0}
    good |= {"compared": True, "answers": dict.fromkeys((EQUAL, KEPT, LINEARIZABLE), YES), "once": 0, "few_copies": 0}
    return FinalState(**(good | changes))  # type: ignore[arg-type]


@pytest.mark.parametrize("name", NAMED)
def test_no_schedule_violates_a_guarantee(name: str) -> None:
    [result] = run(quick(schedule=name)).samples
    summary = Faults().report(QUICK, [result]).summary
    assert summary.violations == []
    assert {verdict.answer for verdict in summary.verdicts.values()} == {YES}
    assert result.quorum == 3
    assert result.committed > 50
    assert [record.detail for record in result.deeds] == [""] * len(result.deeds)


@pytest.mark.slow
def test_seeds_at_every_quorum_keep_every_guarantee() -> None:
    ran = run(quick(schedules=4, seed=11, duration_s=1.5))
    assert Faults().report(QUICK, ran.samples).summary.violations == []
    assert [result.schedule for result in ran.samples] == ["seed 11", "seed 12", "seed 13", "seed 14"]
    assert [each.name for each in ran.attachments] == [f"history-seed-{seed}.jsonl" for seed in (11, 12, 13, 14)]
    for plot in Faults().report(QUICK, ran.samples).plots:
        assert imread(io.BytesIO(png(plot.figure))).std() > 0


def test_on_virtual_time_a_seed_is_one_run() -> None:
    assert run(quick(schedules=1, seed=3)).samples == run(quick(schedules=1, seed=3)).samples


def test_without_a_quorum_writes_stop_and_resume() -> None:
    [result] = run(quick(schedule="quorum-lost", duration_s=2)).samples
    shares = {each.at_ms: each.available for each in result.bins}
    assert (shares[200.0], shares[600.0], shares[1800.0]) == (1.0, 0.0, 1.0)
    assert result.longest_outage_ms > 500
    repairs = [record for record in result.deeds if record.action is Action.START]
    assert {record.node for record in repairs if record.caught_up_ms} == {"follower3", "follower4", "follower5"}
    assert [record.writes_again_ms is None for record in repairs] == [True, True, False], "after the last repair"


def test_the_quorum_can_be_chosen() -> None:
    [result] = run(quick(schedule="one-follower", quorum=5)).samples
    assert result.quorum == 5
    assert result.longest_outage_ms, "with all five needed, one that is away stops writes"


def test_the_history_has_every_kind_of_operation_and_exposes_lost_writes(tmp_path: Path) -> None:
    ran = run(quick(schedule="one-follower"))
    [attachment] = ran.attachments
    (tmp_path / attachment.name).write_bytes(attachment.content)
    history = load_history(tmp_path / attachment.name)
    assert {op.kind for op in history} == {OperationKind.PUT, OperationKind.DELETE, OperationKind.READ}
    assert {op.level for op in history} >= {Level.STRONG, Level.COMMITTED, Level.SESSION}
    assert len(history) == ran.samples[0].operations
    ended_ms = max(op.completed_ms or op.invoked_ms for op in history) + 1
    assert check_outcome(history, {}, ended_ms, STRONG_ONLY).lost != []


def test_a_search_that_gave_up_is_not_reported_as_linearizable() -> None:
    found = TrialResult(schedule="seed 1", quorum=3, committed=9, operations=20, ending=ending())
    unsure = msgspec.structs.replace(
        found, ending=ending(answers=dict.fromkeys((EQUAL, KEPT, LINEARIZABLE), UNDECIDED), undecided=2)
    )
    summary = Faults().report(QUICK, [found, unsure]).summary
    assert summary.verdicts["linearizable"].answer == summary.verdicts["promises_kept"].answer == UNDECIDED
    assert "is linearizable" not in summary.conclusion
    assert "The history of 20 operations is linearizable" in Faults().report(QUICK, [found]).summary.conclusion


def test_replicas_that_differ_are_counted_by_follower() -> None:
    nodes = [NodeFacts(node="follower1", missing=12, undeleted=30), NodeFacts(node="follower2", undeleted=30)]
    result = TrialResult(
        schedule="s",
        quorum=3,
        committed=5,
        ending=ending(nodes=nodes, answers={EQUAL: NO, KEPT: YES, LINEARIZABLE: YES}),
    )
    summary = Faults().report(QUICK, [result]).summary
    assert summary.verdicts["replicas_equal"].answer == NO
    [table] = [table for table in summary.tables if table.columns[0] == "follower"]
    assert table.rows == [["follower1", 12, 0, 30], ["follower2", 0, 0, 30]]


def test_a_schedule_that_fails_keeps_its_result_and_its_history() -> None:
    ran: Run[TrialResult] = Run()

    async def scenario(target: SimulatedTarget) -> None:
        watched = asyncio.create_task(Faults().measure(target, quick(duration_s=5), ran))
        await asyncio.sleep(1)
        watched.cancel()
        await asyncio.gather(watched, return_exceptions=True)

    on_target(scenario)
    [result] = ran.samples
    assert result.ending is None
    assert result.committed > 0
    assert [attachment.name for attachment in ran.attachments] == ["history-seed-1.jsonl"]
    summary = Faults().report(QUICK, ran.samples).summary
    assert summary.violations == []
    assert {verdict.answer for verdict in summary.verdicts.values()} == {UNDECIDED}
    assert answers_of(summary)[0] == "This run cannot tell whether an acknowledged write is lost"
    assert "lost" not in summary.tables[0].columns


def test_the_plot_and_the_tables_count_the_same_attempts() -> None:
    [result] = run(quick(schedule="leader-killed", duration_s=2.1)).samples
    summary, [plot] = Faults().report(QUICK, [result])
    drawn = plot.figure.axes[0].containers
    bars = {bars.get_label(): round(sum(bar.get_height() * bar.get_width() / 0.2 for bar in bars)) for bars in drawn}
    assert drawn[0][-1].get_width() != pytest.approx(0.2), "the last bar has its true length"
    [attempts] = rows_of(summary, 2)
    [errors] = [rows_of(summary, number) for number, made in enumerate(summary.tables) if "error" in made.columns]
    assert bars["committed"] == attempts["committed"] >= result.committed
    assert bars["not written"] == attempts["not written"] > 0
    assert attempts["not written"] == sum(row["attempts"] for row in errors if row["outcome"] == "not written")
    lost, outage = answers_of(summary)
    assert lost == f"No: 0 of {result.committed} acknowledged writes were lost in a run with 1 fault"
    assert outage.startswith(f"The longest outage lasted {rows_of(summary)[0]['longest outage (ms)']} ms")
    assert_readable(plot)


def test_rare_errors_are_counted_too() -> None:
    complaints = [FailureCount(20 - number, "unknown", f"error {number}") for number in range(10)]
    summary = Faults().report(QUICK, [TrialResult(schedule="s", quorum=3, complaints=complaints)]).summary
    assert summary.tables[-1].rows[-1] == ["other errors", "unknown", 12 + 11]


@pytest.mark.parametrize(
    ("endings", "answer"),
    [
        ([ending()], "No: 0 of 9 acknowledged writes were lost in a run with no faults"),
        ([ending(lost=["a"], unlisted_losses=2)], "Yes: 3 of 9 acknowledged writes were lost"),
        ([ending(broken=["a read went back"])], "but the run violated another guarantee"),
        (
            [ending(), None],
            "Of 18 acknowledged writes in a run with no faults, 9 were kept and the others, in 1 schedule",
        ),
    ],
)
def test_the_answer_is_no_only_if_all_was_checked_and_kept(endings: list[FinalState | None], answer: str) -> None:
    results = [TrialResult(schedule="s", quorum=3, committed=9, ending=each) for each in endings]
    given = answers_of(Faults().report(QUICK, results).summary)[0]
    assert answer in given
    assert given.startswith("No") == answer.startswith("No")


def test_only_the_outcomes_that_are_drawn_are_explained() -> None:
    def explanation(*found: Bin) -> str:
        return Faults().report(QUICK, [TrialResult(schedule="s", quorum=3, bins=list(found))]).summary.analyses[1].text

    assert explanation(Bin(0, committed=5)).startswith("There was no outage, and writes were 100 % available.")
    assert "Waited through" not in explanation(Bin(0, committed=5, not_written=1))
    assert "Waited through" in explanation(Bin(0, committed=5), Bin(200, waiting=1))
    assert "plot" not in explanation(Bin(0))


def test_of_many_schedules_those_with_the_longest_outages_are_drawn() -> None:
    found = [Bin(at_ms, committed=1) for at_ms in range(0, 4000, 200)]
    results = [
        TrialResult(schedule=f"seed {seed}", quorum=3, bins=found, longest_outage_ms=seed)
        for seed in range(323300, 323340)
    ]
    _, overview = Faults().report(QUICK, results).plots
    assert overview.figure.axes[0].get_yticklabels()[0].get_text() == "seed 323339, quorum 3"
    assert overview.caption.startswith("30 of 40 schedules")
    assert_readable(overview)


@pytest.mark.parametrize(
    ("wrong", "message"),
    [
        ({"schedule": "earthquake"}, "--schedule=earthquake is not known: choose one of one-follower,"),
        ({"memory": True}, "--memory is not possible with faults"),
    ],
)
def test_settings_that_make_no_sense_are_refused(wrong: dict[str, Any], message: str) -> None:
    with pytest.raises(SettingsError) as refused:
        FaultsSettings(**wrong)
    assert refused.value.detail.startswith(message)


def test_a_quorum_above_the_followers_is_refused() -> None:
    with pytest.raises(SettingsError, match=r"--quorum=4 is above the number of followers \(3\): choose less"):
        run(quick(quorum=4), followers=3)


def test_a_quorum_needs_the_addresses_of_the_followers() -> None:
    settings = FaultsSettings(quorum=2)

    async def run(url: str) -> None:
        async with open_target(Where(url=url, dialect="set"), settings) as target:
            with pytest.raises(Unsuitable, match="No follower of this server is known"):
                await Faults().measure(target, settings, Run())

    with serving(store_routes("POST /set", "GET /get/{key}", "GET /all")) as url:
        asyncio.run(run(url))


# --- availability over time ---


def attempt(begun_ms: float, ended_ms: float, outcome: Outcome = Outcome.COMMITTED) -> ObservedAttempt:
    return ObservedAttempt(begun_ms, ended_ms, outcome)


def test_attempts_count_in_the_bin_in_which_they_end() -> None:
    attempts = [attempt(1000, 1010), attempt(1100, 1250, Outcome.NOT_WRITTEN), attempt(1190, 1210, Outcome.UNKNOWN)]
    assert bins(attempts, 1000, 1400) == [Bin(0, committed=1), Bin(200, not_written=1, unknown=1)]
    assert bins(attempts, 1000, 1350) == bins(attempts, 1000, 1400), "the last bin may be shorter"
    assert bins([attempt(0, 250)], 0, 250) == [Bin(0, committed=1)], "or longer"


def test_an_unusually_slow_attempt_counts_as_unavailable() -> None:
    attempts = [attempt(0, 10), attempt(20, 30), attempt(50, 900)]
    assert [found.available for found in bins(attempts, 0, 1000)] == [1.0, 0.0, 0.0, 0.0, 1.0]


def test_writes_that_always_take_long_are_available_all_the_same() -> None:
    attempts = [attempt(start, start + 700) for start in range(0, 2000, 100)]
    assert {found.available for found in bins(attempts, 0, 2000)} <= {None, 1.0}
    assert outages(attempts, 0, 2000) == []


def test_an_outage_lies_between_two_commits() -> None:
    attempts = [attempt(0, 100), attempt(100, 350, Outcome.NOT_WRITTEN), attempt(150, 700), attempt(700, 950)]
    assert outages(attempts, 0, 1000) == [(100, 700)]
    assert outages([], 0, 1000) == [(0, 1000)]


def test_the_median_latency_counts_only_commits() -> None:
    assert median_latency_ms([attempt(0, 10), attempt(0, 30), attempt(0, 5000, Outcome.UNKNOWN)]) == 20
    assert median_latency_ms([]) == 0


@pytest.mark.slow(unless=["0.001", "0.05", "0.6"])
@pytest.mark.parametrize("after_s", [0.001, 0.05, 0.3, 0.6, 1.0])
def test_probes_that_are_cancelled_leave_nothing_running(after_s: float) -> None:
    async def cancel(target: SimulatedTarget) -> None:
        target.faults = None
        before = asyncio.all_tasks()
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(after_s):
                await Faults().measure(target, QUICK, Run())
        assert asyncio.all_tasks() == before

    on_target(cancel)
