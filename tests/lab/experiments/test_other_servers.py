"""Verdicts on servers other than retinue: unknown delays, restarts, and sends that take long."""

import asyncio
import json
import random
from pathlib import Path
from typing import Any

import msgspec
import pytest

from retinue import cli
from retinue.core.events import Outcome
from retinue.errors import ClusterError
from retinue.lab.experiments.consistency import Consistency
from retinue.lab.experiments.contract import Run
from retinue.lab.experiments.faults import MAX_LISTED, Faults
from retinue.lab.experiments.key_figures import key_figures
from retinue.lab.experiments.quorum import Quorum
from retinue.lab.experiments.restarts import restart_verdict, switch_quorum, with_restarts
from retinue.lab.experiments.staleness import Staleness
from retinue.lab.experiments.throughput import Throughput
from retinue.lab.histories.replicas import Cell
from retinue.lab.measuring import Plan, effective_settings
from retinue.lab.options import Delivery, ExperimentSettings
from retinue.lab.reports.text import brief
from retinue.lab.results import NO, UNDECIDED, YES, RunSummary, Verdict
from retinue.lab.simulator.virtual_time import run_virtually
from retinue.lab.targets.contract import Seen, Target, Written
from retinue.lab.targets.opening import Where
from tests.lab.plots import without_rendering
from tests.lab.serving import serving, store_routes


class Solution(Target):
    """A solution of the exercise on virtual time. It is correct unless a field is changed."""

    description = "a solution"
    nodes = ("leader", *(f"follower{number}" for number in range(1, 6)))
    quorums = range(1, 6)
    delay_ms = (0.0, 1000.0)
    busy_ms = 2.0
    """The longest that the machine holds up a request or a response."""
    fixed_quorum = 0
    counts_leader = False
    lag_ms = (0.0, 0.0)
    """How long after its confirmation a follower's reads return a write."""
    unlisted = 0
    """Further followers, which the lab is not given."""
    workers = 10_000
    keeps = True
    acknowledges = True
    seed = 1

    def __init__(self, **fields: Any) -> None:
        vars(self).update(fields)
        self.settings = self
        self._rng = random.Random(self.seed)
        self._data: dict[str, dict[str, tuple[int, str]]] = {node: {} for node in self.nodes}
        self.nodes = self.nodes[: len(self.nodes) - self.unlisted]
        self._pool = asyncio.Semaphore(self.workers)
        self._sends: list[asyncio.Task[None]] = []
        self._quorum, self._version = 1, 0

    async def set_quorum(self, quorum: int) -> None:
        """Restart the leader alone: its versions begin again."""
        self._quorum, self._version = (self.fixed_quorum or quorum) - self.counts_leader, 0

    def now_ms(self) -> float:
        """Virtual time."""
        return asyncio.get_running_loop().time() * 1000

    async def leader(self) -> str:
        """The first node."""
        return "leader"

    async def _hold_up(self) -> None:
        await asyncio.sleep(self._rng.uniform(0.1, self.busy_ms) / 1000)

    async def _send(self, node: str, key: str, entry: tuple[int, str]) -> None:
        async with self._pool:
            await asyncio.sleep(self._rng.uniform(*self.delay_ms) / 1000)
        if any(self.lag_ms):
            asyncio.get_running_loop().call_later(self._rng.uniform(*self.lag_ms) / 1000, self._apply, node, key, entry)
        else:
            self._apply(node, key, entry)

    def _apply(self, node: str, key: str, entry: tuple[int, str]) -> None:
        self._data[node][key] = max(entry, self._data[node].get(key, entry))

    async def write(self, key: str, value: Any, *_: Any) -> Written:
        """Store, send to all followers, and wait for the quorum."""
        begun_ms = self.now_ms()
        self._version += 1
        if self.keeps:
            entry = self._data["leader"][key] = (self._version, value)
            sends = [asyncio.create_task(self._send(node, key, entry)) for node in Solution.nodes[1:]]
            self._sends += sends
            while sum(send.done() for send in sends) < self._quorum:
                await asyncio.wait([send for send in sends if not send.done()], return_when=asyncio.FIRST_COMPLETED)
        await self._hold_up()
        outcome = Outcome.COMMITTED if self.acknowledges else Outcome.UNKNOWN
        return Written(outcome=outcome, begun_ms=begun_ms, ended_ms=self.now_ms())

    async def read(self, node: str, key: str, **_: str) -> Seen:
        """Read at one node."""
        begun_ms = self.now_ms()
        await self._hold_up()
        entry = self._data[node].get(key)
        return Seen(begun_ms=begun_ms, ended_ms=self.now_ms(), responded=True, cell=entry and Cell(entry[1], 0))

    async def dump(self, node: str) -> dict[str, Cell]:
        """All keys of one node."""
        return {key: Cell(value, 0) for key, (_, value) in self._data[node].items()}


def measured(experiment: Any, target: Target, typed: tuple[str, ...] = (), **given: Any) -> tuple[Any, Run[Any]]:
    """The effective settings and the run of an experiment with these options."""
    chosen, where = experiment.settings_type(**given, seed=1), Where(url="http://127.0.0.1")
    plan = Plan(experiment=experiment, settings=chosen, where=where, given=given, preset="", command="", out=Path())
    plan.typed = typed
    settings, run = effective_settings(plan, target), Run[Any]()
    run_virtually(experiment.measure(target, settings, run))
    return settings, run


def summary_of(experiment: Any, target: Target, **given: Any) -> RunSummary:
    settings, run = measured(experiment, target, **given)
    return with_restarts(experiment.report(settings, run.samples).summary, settings, run.probes or [])


def restarted(target: Target, quorums: tuple[int, ...] = (1, 2, 3, 4, 5), max_delay_ms: float = 1000) -> Verdict:
    followers = len(target.nodes) - 1
    settings = ExperimentSettings(other_server=True, delay_stated=True, followers=followers, max_delay_ms=max_delay_ms)
    run = Run[Any]()

    async def switch() -> None:
        for quorum in quorums:
            await switch_quorum(target, settings, quorum, run)

    run_virtually(switch())
    return restart_verdict(settings, run.probes or [])


# --- restarts ---


@pytest.mark.parametrize(
    ("fields", "quorums", "answer", "words"),
    [
        ({}, (1, 2, 3, 4, 5), YES, "1 at quorum 1, 2 at quorum 2"),
        ({}, (3,), UNDECIDED, "nothing to be compared with"),
        ({"delay_ms": (0, 0)}, (1, 5), UNDECIDED, "vary too little"),
        ({"acknowledges": False}, (1, 5), UNDECIDED, "Too few writes"),
        ({"fixed_quorum": 1}, (1, 5), NO, "waits for too few followers, or the restart had no effect"),
        ({"fixed_quorum": 3}, (1, 2, 3, 4, 5), NO, "had no effect"),
        ({"fixed_quorum": 5}, (1, 5), NO, "waits for all followers, or the restart had no effect"),
        ({"fixed_quorum": 4}, (1, 4), NO, "waits for too many followers, or the restart had no effect"),
        ({"counts_leader": True}, (2, 5), NO, "waits for too few followers"),
        ({"counts_leader": True}, (1,), NO, "some with 0 copies"),
        ({"unlisted": 2}, (1, 3), UNDECIDED, "missing from --followers"),
        ({"unlisted": 1}, (1, 4), UNDECIDED, "missing from --followers"),
        ({"unlisted": 2, "fixed_quorum": 1, "counts_leader": True}, (1, 3), NO, "waits for too few followers"),
        ({"lag_ms": (0, 30), "fixed_quorum": 1}, (1, 5), NO, "waits for too few followers"),
    ],
)
def test_restarts_are_judged_by_copies(fields: Any, quorums: tuple[int, ...], answer: str, words: str) -> None:
    verdict = restarted(Solution(**fields), quorums)
    assert (verdict.answer, words in verdict.why) == (answer, True), verdict


@pytest.mark.parametrize("lag_ms", [(30, 30), (0, 100), (200, 400), (0, 1000)], ids=str)
def test_followers_that_confirm_before_they_apply_refute_no_restart(lag_ms: tuple[int, int]) -> None:
    for seed in range(3):
        assert restarted(Solution(lag_ms=lag_ms, seed=seed)).answer == UNDECIDED


def test_fast_responses_refute_a_restart_only_if_the_user_has_stated_the_delay() -> None:
    def verdict(target: Target, *typed: str) -> Verdict:
        summary = summary_of(Quorum(), target, typed=typed, max_delay_ms=1000, quorums=(1, 3), writes=20)
        return summary.verdicts["restart_sets_quorum"]

    waits_for_nobody = {"fixed_quorum": 1, "counts_leader": True}
    for target in Solution(delay_ms=(0, 50), lag_ms=(300, 300)), Solution(**waits_for_nobody):
        assumed = verdict(target)
        assert (assumed.answer, "--max-delay-ms" in assumed.why) == (UNDECIDED, True)
    assert verdict(Solution(**waits_for_nobody), "max_delay_ms").answer == NO
    distances = {"distances_ms": (1, 2, 3, 4, 5), "max_delay_ms": 0}
    at_distances = summary_of(Quorum(), Solution(**waits_for_nobody), writes=5, **distances)
    assert "--max-delay-ms" not in at_distances.verdicts["restart_sets_quorum"].why, "it excludes --distances-ms"


@pytest.mark.parametrize("kind", [Quorum, Consistency])
def test_replicas_that_differ_hide_neither_the_table_nor_the_verdict_on_restarts(kind: Any) -> None:
    class Diverging(Solution):
        async def dump(self, node: str) -> dict[str, Cell]:
            return {key: Cell(node, 0) for key in self._data[node]}

    summary = summary_of(kind(), Diverging(fixed_quorum=5), max_delay_ms=1000, **SHORT[kind])
    shown = " ".join(" ".join(brief(summary, ["Report: report.html"])).split())
    assert "Violation: " in shown
    assert summary.verdicts["restart_sets_quorum"].why in shown
    assert "more rows" not in shown


def test_without_followers_latency_confirms_a_restart() -> None:
    class Hidden(Solution):
        async def read(self, node: str, key: str, **_: str) -> Seen:
            return Seen(begun_ms=0, ended_ms=0, responded=False)

    assert restarted(Hidden(), (1, 5)).answer == YES
    assert restarted(Hidden(fixed_quorum=3), (1, 5)).answer == UNDECIDED


@pytest.mark.slow(unless=["1-3000", "100-300", "1000-30"])
@pytest.mark.parametrize("busy_ms", [30, 300, 3000])
@pytest.mark.parametrize("max_delay_ms", [1, 100, 1000])
def test_a_busy_machine_neither_refutes_a_restart_nor_confirms_a_useless_one(busy_ms: int, max_delay_ms: int) -> None:
    for seed in range(3):
        fields = {"busy_ms": busy_ms, "delay_ms": (0, max_delay_ms), "seed": seed}
        assert restarted(Solution(**fields), (1, 5), max_delay_ms).answer != NO
        assert restarted(Solution(**fields, fixed_quorum=3), (1, 5), max_delay_ms).answer != YES


# --- unknown delays ---

SHORT = {
    Quorum: {"writes": 20},
    Consistency: {"rounds": 1, "keys": 3},
    Staleness: {"writes": 40, "at_ms": (0, 100)},
    Throughput: {"quick": True, "clients": (4,)},
}


@pytest.mark.parametrize("kind", SHORT)
def test_no_experiment_takes_an_unknown_delay_for_none(kind: Any) -> None:
    summary = summary_of(kind(), Solution(), quorums=(1, 5), delivery=Delivery.INDEPENDENT, **SHORT[kind])
    assert summary.tables[0].title.endswith("delay unknown")
    assert not [column for column in summary.tables[0].columns if "expected" in column]
    assert summary.verdicts["restart_sets_quorum"].answer == YES
    assert NO not in [verdict.answer for name, verdict in summary.verdicts.items() if name != "generator_had_reserves"]
    assert summary.violations == []


def test_a_stated_delay_of_0_is_known() -> None:
    summary = summary_of(Quorum(), Solution(delay_ms=(0, 0)), quorums=(1,), max_delay_ms=0, writes=5)
    assert summary.tables[0].title.endswith("no simulated delay")


@without_rendering()
def test_no_seed_is_offered_for_a_server_that_draws_its_own_delays(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with serving(store_routes("POST /set", "GET /get/{key}", "GET /all")) as url, without_rendering():
        assert cli.main(["lab", "quorum", f"--url={url}", "--dialect=set", "--quorums=1", f"--out={tmp_path}"]) == 0
    printed = capsys.readouterr().out
    assert "Report:" in printed
    assert "--seed" not in printed


def test_a_rebuilt_report_keeps_the_unknown_delay_and_the_restarts(tmp_path: Path) -> None:
    with serving(store_routes("POST /set", "GET /get/{key}", "GET /all")) as url:
        where = [f"--url={url}", "--dialect=set", "--restart=true {quorum}"]
        assert cli.main(["lab", "quorum", *where, "--quorums=1", "--writes=5", f"--out={tmp_path}"]) == 0
    [folder] = tmp_path.iterdir()
    record = json.loads((folder / "results.json").read_text())
    del record["settings"]["delay_known"], record["settings"]["other_server"]  # as in earlier releases
    record["target"] = f"server at {url} that speaks the dialect set, followers not known"
    (folder / "results.json").write_text(json.dumps(record))
    assert cli.main(["lab", "report", str(folder)]) == 0
    page = (folder / "report.html").read_text()
    assert "delay unknown" in page
    assert "no simulated delay" not in page
    assert "Restart sets quorum: undecided" in page


# --- other verdicts ---


@pytest.mark.parametrize("kind", [Quorum, Consistency])
@pytest.mark.parametrize("fields", [{"delay_ms": (0, 20_000)}, {"workers": 2, "delay_ms": (3000, 3000)}])
def test_replicas_that_are_still_catching_up_have_not_diverged(kind: Any, fields: Any) -> None:
    summary = summary_of(kind(), Solution(**fields), quorums=(1,), **SHORT[kind])
    assert (summary.verdicts["replicas_equal"].answer, summary.violations) == (YES, [])


def test_a_leader_without_keys_does_not_count_as_equal() -> None:
    summary = summary_of(Consistency(), Solution(keeps=False), quorums=(1,), **SHORT[Consistency])
    assert summary.verdicts["replicas_equal"].answer == UNDECIDED


def test_staleness_says_when_no_write_was_acknowledged() -> None:
    with pytest.raises(ClusterError, match="No write was acknowledged at write quorum 1"):
        measured(Staleness(), Solution(acknowledges=False), quorums=(1,), writes=5)


def test_all_lost_writes_are_counted() -> None:
    settings, run = measured(Faults(), Solution(keeps=False), duration_s=0.5, clients=1)
    [result] = run.samples
    lost = key_figures("faults", settings, [result])["acknowledged writes lost"]
    assert lost > len(result.ending.lost) == MAX_LISTED
    summary = Faults().report(settings, [result]).summary
    assert f"{lost:.0f} acknowledged writes are gone" in summary.violations[0]
    earlier = msgspec.to_builtins(result.ending)
    del earlier["unlisted_losses"]
    assert len(msgspec.convert(earlier, type(result.ending)).losses) == MAX_LISTED
