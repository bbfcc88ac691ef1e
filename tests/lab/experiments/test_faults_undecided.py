"""The `faults` experiment when the lab's own actions fail or come late."""

import asyncio
import json

import pytest

from retinue import cli
from retinue.cluster.local.faults import Action
from retinue.errors import EXIT_DONE, EXIT_UNDECIDED, EXIT_VIOLATION, ClusterError
from retinue.lab import contention
from retinue.lab.experiments.contract import Run
from retinue.lab.experiments.faults import Faults
from retinue.lab.measuring import Plan, _record, _RunState, report
from retinue.lab.reports.text import brief
from retinue.lab.results import NO, UNDECIDED, YES
from retinue.lab.schedules import Event, Schedule, SchedulePlayer
from retinue.lab.settling import EQUAL, KEPT, LINEARIZABLE
from retinue.lab.simulator.virtual_time import run_virtually
from retinue.lab.targets.opening import Where
from retinue.lab.targets.simulated import SimulatedTarget
from tests.lab.experiments.test_faults import quick
from tests.lab.plots import without_rendering
from tests.lab.simulating import NO_DELAYS


class Unreliable(SimulatedTarget):
    """A simulated cluster on which some actions fail, take 5 s, or silently do nothing."""

    def __init__(self, *, failing=(), slow=(), ignored=()):
        super().__init__(5, 1, NO_DELAYS)
        self._failing, self._slow, self._ignored = failing, slow, ignored

    async def do(self, action, node):
        if action in self._failing:
            raise ClusterError(f"{node} did not respond.")
        if action in self._slow:
            await asyncio.sleep(5)
        if action not in self._ignored:
            await super().do(action, node)


class Forgetful(Unreliable):
    """A cluster that has lost all keys at the end."""

    async def dump(self, node):
        await super().dump(node)
        return {}


class SilentSuccessor(Unreliable):
    """A cluster in which only the replaced leader says that it leads."""

    async def leader(self):
        return "leader"


class Crashing(Unreliable):
    """A cluster in which follower5 ends by itself right after the first action of one kind."""

    def __init__(self, after):
        super().__init__()
        self._after = after

    async def do(self, action, node):
        await super().do(action, node)
        if action is self._after:
            self._after = None
            await super().do(Action.KILL, "follower5")


def measured(target, **changes):
    """The run and its summary."""
    settings, run = quick(**{"clients": 2, "settle_s": 2} | changes), Run()

    async def main():
        async with target:
            await Faults().measure(target, settings, run)

    run_virtually(main())
    return run, Faults().report(settings, run.samples).summary


def answers(summary):
    return {verdict.answer for verdict in summary.verdicts.values()}


def test_a_slow_action_takes_effect_and_shortens_no_fault():
    run, summary = measured(Unreliable(slow={Action.ISOLATE}), schedule="followers-cut-off", quorum=5)
    cut, heal = run.samples[0].deeds
    assert heal.at_ms - cut.at_ms == pytest.approx(5000 + 300)
    assert (answers(summary), summary.exit_code) == ({YES}, EXIT_DONE)
    assert "The lab needed 5,000 ms for “cut off follower5”" in summary.analyses[1].text
    assert "The lab needed 5,000 ms" in " ".join(brief(summary, []))


@pytest.mark.parametrize(
    ("schedule", "action"),
    [
        ("one-follower", Action.KILL),
        ("one-follower", Action.START),
        ("paused", Action.RESUME),
        ("followers-cut-off", Action.HEAL),
        ("partition", Action.HEAL),
    ],
)
def test_a_failed_fault_or_repair_leaves_the_schedule_undecided(schedule, action):
    run, summary = measured(Unreliable(failing={action}), schedule=schedule, settle_s=30)
    assert (answers(summary), summary.violations, summary.exit_code) == ({UNDECIDED}, [], EXIT_UNDECIDED)
    assert f"Undecided: {schedule}: The lab's action “{action.value} " in " ".join(brief(summary, []))
    assert summary.verdicts[LINEARIZABLE].why == "A failed action or a busy machine leaves 1 schedule undecided."
    [failed] = [made for made in summary.tables if made.title == "Actions that failed"]
    assert failed.rows[0][-1].endswith("did not respond.")
    assert run.samples[0].longest_outage_ms < 5000, "the lab does not wait for a recovery that it has prevented"


def test_an_outage_that_never_ends_has_no_recovery_time():
    run, _ = measured(Unreliable(failing={Action.START}), schedule="quorum-lost")
    assert {record.writes_again_ms for record in run.samples[0].deeds} == {None}


def test_a_refused_promotion_leaves_nothing_undecided():
    _, summary = measured(Unreliable(failing={Action.PROMOTE}), schedule="leader-paused")
    assert (answers(summary), summary.exit_code) == ({YES}, EXIT_DONE)
    assert "Actions that failed" in [made.title for made in summary.tables]


@pytest.mark.parametrize(
    ("schedule", "after"),
    [("paused", Action.PAUSE), ("quorum-lost", Action.KILL), ("one-follower", Action.KILL)],
    ids=["found by a pause", "found by a kill and started again", "found at the end"],
)
def test_a_node_that_ends_by_itself_is_a_violation_even_on_a_busy_machine(schedule, after, monkeypatch):
    monkeypatch.setattr(contention, "BUSY_SLOWDOWN", 1)
    target = Crashing(after)
    target.virtual = False  # So the machine counts.
    _, summary = measured(target, schedule=schedule, quorum=3)
    assert (summary.undecided, summary.exit_code) == ([], EXIT_VIOLATION)
    assert summary.violations[0] == f"{schedule}: follower5 ended by itself."


@pytest.mark.parametrize("schedule", ["one-follower", "quorum-lost"])
def test_a_lost_write_is_reported_although_a_repair_failed(schedule):
    _, summary = measured(Forgetful(failing={Action.START}), schedule=schedule, quorum=3)
    assert (summary.verdicts[KEPT].answer, summary.verdicts[EQUAL].answer) == (NO, UNDECIDED)
    assert summary.exit_code == EXIT_VIOLATION


def test_the_data_of_a_replaced_leader_proves_no_loss():
    run, summary = measured(SilentSuccessor(failing={Action.HEAL}), schedule="partition", duration_s=4)
    assert (run.samples[0].lost, summary.violations) == (None, [])
    assert "No node could prove that it leads" in summary.verdicts[KEPT].why


@pytest.mark.parametrize("settle_s", [2, 5], ids=["no promotion", "the leader is promoted again"])
def test_replicas_that_differ_after_successful_repairs_are_a_violation(settle_s):
    _, summary = measured(Unreliable(ignored={Action.HEAL}), schedule="followers-cut-off", quorum=3, settle_s=settle_s)
    assert (summary.verdicts[EQUAL].answer, summary.verdicts[KEPT].answer) == (NO, YES)
    assert (summary.undecided, summary.exit_code) == ([], EXIT_VIOLATION)


def test_a_late_recovery_on_a_busy_machine_is_undecided(monkeypatch):
    monkeypatch.setattr(contention, "BUSY_SLOWDOWN", 1)
    target = Unreliable(ignored={Action.HEAL})
    target.virtual = False  # So the machine counts.
    _, summary = measured(target, schedule="followers-cut-off", quorum=3)
    assert (answers(summary), summary.exit_code) == ({UNDECIDED}, EXIT_UNDECIDED)
    assert "did not recover within 2 s, but the machine was so busy" in summary.undecided[0]


def test_a_later_fault_of_the_same_node_does_not_hide_a_failed_repair():
    actions = (Action.ISOLATE, Action.HEAL, Action.KILL, Action.START)
    schedule = Schedule("s", 3, 10, tuple(Event(1, action, "follower1") for action in actions))

    async def main():
        async with Unreliable(failing={Action.HEAL}) as target:
            player = SchedulePlayer(target, schedule)
            return [record.action async for record in player.play()], player.unrepaired

    assert run_virtually(main()) == ([*actions, Action.HEAL], ["follower1"])


@without_rendering()
def test_no_schedule_follows_a_failed_repair_and_the_results_say_so(tmp_path):
    settings = quick(seed=546413, schedules=3)
    run, _ = measured(Unreliable(failing={Action.HEAL}), seed=546413, schedules=3)
    assert [result.schedule for result in run.samples] == ["seed 546413"]
    plan = Plan(experiment=Faults(), settings=settings, where=Where(), given=(), preset="", command="", out=tmp_path)
    report(tmp_path, _record(plan, _RunState(run, settings), "", None), Faults(), settings, run.samples)
    assert cli.main(["lab", "report", str(tmp_path)]) == EXIT_UNDECIDED
    saved = json.loads((tmp_path / "results.json").read_text())
    assert saved["state"] == "failed"
    assert "A fault may have remained on follower3" in saved["summary"]["undecided"][0]
    page = (tmp_path / "report.html").read_text()
    assert "Undecided: seed 546413" in page
    assert "left out 2 schedules" in page
