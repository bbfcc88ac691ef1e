"""The lab is unbiased: runs are really random, and every verdict has a faulty system that fails it.

These are black-box tests: the command line, `results.json`, and faulty servers and proxies.
"""

import html
import itertools
import json
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import pytest

from retinue import cli
from retinue.cluster.local.cluster import Cluster
from retinue.errors import EXIT_DONE, EXIT_VIOLATION
from retinue.lab.experiments.contract import Report
from retinue.lab.experiments.legacy import restore
from retinue.lab.experiments.quorum import Quorum, QuorumSample, QuorumSettings
from retinue.lab.measuring import Plan, measure
from retinue.lab.reports import folder as folders
from retinue.lab.targets.opening import Where
from retinue.plumbing.ports import free_ports
from tests.lab.plots import without_rendering
from tests.lab.serving import RouteResult, proxy, serving, store_routes

QUICK = {
    "quorum": ["--quorums=1", "--writes=100", "--followers=5", "--max-delay-ms=1000"],
    "consistency": ["--quorums=1", "--rounds=1", "--moments=2", "--keys=3", "--max-delay-ms=100"],
    "staleness": ["--quorums=1", "--writes=100", "--writes-per-s=100", "--at-ms=0,300", "--max-delay-ms=1000"],
    "throughput": ["--quorums=1", "--clients=1", "--fractions=0.5", "--max-delay-ms=10", "--duration-s=0.2"],
    "faults": ["--schedules=1", "--duration-s=1", "--quiet-s=0.5"],
    "ordering": ["--rates=100", "--duration-s=1"],
}
"""Options that make a run of each experiment short."""

Runner = Callable[[str], Path]


def new_run(out: Path, name: str, *options: str) -> Path:
    """Run an experiment; its folder."""
    before = {*out.iterdir()} if out.exists() else set()
    code = cli.main(["lab", name, *options, "--out", str(out)])
    [folder] = {*out.iterdir()} - before
    assert code == (EXIT_VIOLATION if saved(folder)["summary"]["violations"] else EXIT_DONE)
    return folder


def saved(folder: Path) -> Any:
    return json.loads((folder / "results.json").read_text())


def answers(record: Any) -> dict[str, str]:
    return {name: verdict["answer"] for name, verdict in record["summary"]["verdicts"].items()}


def answers_if_idle(folder: Path) -> dict[str, str]:
    """The answers that a run's samples get on an idle machine. Its own may differ only by naming a busy machine."""
    experiment, settings, samples = restore(folders.read_record(folder))
    idle = experiment.report(msgspec.structs.replace(settings, slowdown=1), samples).summary.verdicts
    for name, verdict in saved(folder)["summary"]["verdicts"].items():
        if verdict["answer"] != idle[name].answer:
            assert verdict["answer"] == "undecided"
            assert "the machine was so busy" in verdict["why"]
    return {name: verdict.answer for name, verdict in idle.items()}


@pytest.fixture(scope="module")
def simulated(tmp_path_factory: pytest.TempPathFactory) -> Runner:
    """One fixed simulated run of each experiment, made on first use."""

    @cache
    def run(name: str) -> Path:
        return new_run(tmp_path_factory.mktemp(name), name, "--simulated", *QUICK[name], "--seed=1")

    return run


# --- randomness ---


def test_every_run_draws_a_new_seed(simulated: Runner, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    first = saved(simulated("quorum"))
    with without_rendering():
        second = saved(new_run(tmp_path, "quorum", "--simulated", *QUICK["quorum"]))
    assert second["seed"] != first["seed"] == 1
    assert second["samples"] != first["samples"]
    assert f"--seed {second['seed']}" in capsys.readouterr().out
    assert second["command"].endswith(f" --seed {second['seed']}")


def test_a_seed_repeats_a_run(simulated: Runner, tmp_path: Path) -> None:
    with without_rendering():
        again = new_run(tmp_path, "staleness", "--simulated", *QUICK["staleness"], "--seed=1")
    assert saved(again)["samples"] == saved(simulated("staleness"))["samples"]


@pytest.mark.slow
def test_real_nodes_draw_other_delays_in_every_run(tmp_path: Path) -> None:
    options = ["--followers=1", "--memory", "--writes=10", "--warm-up=0", "--max-delay-ms=20"]
    runs = [saved(new_run(tmp_path, "quorum", *options))["samples"] for _ in range(2)]
    drawn = [{*(row[run["columns"].index("drawn_ms")] for row in run["rows"])} - {None} for run in runs]
    assert len(drawn[0]) == 10
    assert not drawn[0] & drawn[1]


# --- verdicts ---


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    settings = {"memory": "true", "min_free_bytes": "0", "write_quorum": "1", "write_timeout_ms": "300"}
    with Cluster(tmp_path_factory.mktemp("nodes"), free_ports(3), settings) as running:
        yield running


def test_a_seed_is_offered_only_for_the_labs_own_nodes(cluster, tmp_path, capsys):
    options = ["--quorums=1", "--writes=10"]
    seed = saved(new_run(tmp_path, "quorum", "--simulated", *options))["seed"]
    assert f"pass --seed {seed}" in capsys.readouterr().out
    new_run(tmp_path, "quorum", "--url", cluster.url("leader"), *options)
    assert "--seed" not in capsys.readouterr().out


@pytest.mark.slow
def test_a_cluster_that_responds_300_ms_late_is_reported(
    cluster: Cluster, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    options = ["--quorums=1", "--writes=100", "--concurrency=25", "--max-delay-ms=200"]
    with proxy(cluster.url("leader"), delay_ms=300) as url:
        folder = new_run(tmp_path, "quorum", "--url", url, *options)
    verdict, table = (saved(folder)["summary"][part] for part in ("verdicts", "tables"))
    assert answers_if_idle(folder)["latency_as_theory"] == "no"
    assert verdict["latency_as_theory"]["why"] in html.unescape((folder / "report.html").read_text())
    row = dict(zip(table[0]["columns"], table[0]["rows"][0], strict=True))
    assert row["mean (ms)"] - row["expected (ms)"] > 240
    assert 300 < row["overhead p50 (ms)"] < row["p50 (ms)"]
    added = re.search(
        r"The cluster (?:itself adds|and the busy machine add) ([\d,]+\.\d) ms a write;", capsys.readouterr().out
    )
    assert float(added[1].replace(",", "")) == pytest.approx(row["overhead p50 (ms)"], abs=0.1)


@pytest.mark.slow
def test_late_and_missing_responses_show_over_links_of_both_kinds(cluster: Cluster, tmp_path: Path) -> None:
    # Half of the writes miss the deadline of the cluster.
    options = ["--quorum=2", "--rates=400", "--duration-s=0.1", "--max-delay-ms=400"]
    with proxy(cluster.url("leader"), delay_ms=300) as url:
        folder = new_run(tmp_path, "ordering", "--url", url, *options)
    assert answers_if_idle(folder) == {"writes_acknowledged": "no", "latency_as_theory": "no"}


@pytest.mark.slow
def test_a_proxy_that_drops_session_tokens_shows(cluster: Cluster, tmp_path: Path) -> None:
    options = ["--quorums=1", "--writes=50", "--writes-per-s=100", "--at-ms=0", "--max-delay-ms=400"]
    with proxy(cluster.url("follower1"), edit=lambda path: path.partition("?min_version")[0]) as follower:
        where = ["--url", cluster.url("leader"), "--followers", f"{follower},{cluster.url('follower2')}"]
        cluster.isolate("follower1")  # Else it has caught up when a read on a busy machine arrives.
        try:
            found = answers(saved(new_run(tmp_path, "staleness", *where, *options)))
        finally:
            cluster.heal()
    assert found["session_reads_fresh"] == "no"


GOOD = {
    "quorum": {
        "writes_acknowledged": "yes",
        "latency_as_theory": "yes",
        "latencies_follow_the_law": "yes",
        "replicas_equal": "yes",
    },
    "consistency": {"replicas_equal": "yes"},
    "staleness": {"stale_as_theory": "yes", "session_reads_fresh": "undecided"},
    "throughput": {"requests_answered": "yes"},
    "faults": {
        "acknowledged_writes_kept": "yes",
        "linearizable": "yes",
        "replicas_equal": "yes",
        "promises_kept": "yes",
    },
    "ordering": {"writes_acknowledged": "yes", "latency_as_theory": "yes"},
}
"""Every verdict of every experiment, and what a correct cluster gets."""


class Bad(NamedTuple):
    """A server without replication, the fates of its writes in turn, and the verdicts it must get."""

    experiment: str
    fates: str
    answers: dict[str, str]


BAD = [
    Bad("quorum", "kept", {"latency_as_theory": "no", "latencies_follow_the_law": "no", "writes_acknowledged": "yes"}),
    Bad("quorum", "failed", {"writes_acknowledged": "no", "latency_as_theory": "undecided"}),
    Bad("consistency", "kept", {"replicas_equal": "no"}),
    Bad("consistency", "failed", {"replicas_equal": "undecided"}),
    Bad("staleness", "kept", {"stale_as_theory": "no"}),
    Bad("throughput", "kept failed", {"requests_answered": "no"}),
    Bad(
        "faults",
        "kept",
        {"acknowledged_writes_kept": "yes", "linearizable": "yes", "replicas_equal": "no", "promises_kept": "no"},
    ),
    Bad("faults", "kept lost", {"acknowledged_writes_kept": "no", "linearizable": "no"}),
]


@contextmanager
def bad_server(fates: str) -> Iterator[list[str]]:
    """Start the server, and yield the options that point to it."""
    leader, follower = (
        store_routes("POST /set", "GET /get/{key}", "GET /all", delete="DELETE /delete/{key}") for _ in range(2)
    )
    turns = itertools.cycle(fates.split())

    def write(parameters: Mapping[str, str], body: Any) -> RouteResult:
        fate = next(turns)
        if fate == "kept":
            return leader["POST /set"](parameters, body)
        return (200, {"status": "ok"}) if fate == "lost" else (500, {"error": "Out of order."})

    with serving({**leader, "POST /set": write}) as url, serving(follower) as other:
        yield [f"--url={url}", f"--followers={other}", "--dialect=set", "--write-quorum=1", "--delivery=independent"]


@without_rendering()
@pytest.mark.slow(unless=["quorum: failed", "faults: kept lost"])
@pytest.mark.parametrize("bad", BAD, ids=lambda bad: f"{bad.experiment}: {bad.fates}")
def test_a_bad_server_fails_its_verdicts(bad: Bad, tmp_path: Path) -> None:
    with bad_server(bad.fates) as where:
        folder = new_run(tmp_path, bad.experiment, *where, *QUICK[bad.experiment])
    assert answers_if_idle(folder).items() >= bad.answers.items()


def test_every_verdict_has_a_system_that_deserves_a_no() -> None:
    refused = {name for bad in BAD for name, answer in bad.answers.items() if answer == "no"}
    assert refused | {"session_reads_fresh"} == {name for verdicts in GOOD.values() for name in verdicts}


@pytest.mark.slow(unless=["consistency", "faults"])
@pytest.mark.parametrize("name", QUICK)
def test_a_correct_cluster_gets_the_good_verdicts(name: str, simulated: Runner) -> None:
    assert answers(saved(simulated(name))) == GOOD[name]


# --- nothing that was measured is lost ---


@pytest.mark.slow(unless=["quorum"])
@pytest.mark.parametrize("name", QUICK)
def test_a_run_that_ended_after_its_first_sample_has_a_report(name: str, simulated: Runner, tmp_path: Path) -> None:
    record = folders.read_record(simulated(name))
    del record.samples.rows[1:]
    folders.write_record(tmp_path, record)
    assert cli.main(["lab", "report", str(tmp_path)]) == EXIT_DONE
    assert (tmp_path / "report.html").is_file()
    assert "no" not in answers(saved(tmp_path)).values()


class WithoutReport(Quorum):
    """An experiment that fails when everything is measured."""

    def report(self, settings: QuorumSettings, samples: Sequence[QuorumSample]) -> Report:
        """Fail."""
        raise ZeroDivisionError


@without_rendering()
def test_a_summary_that_fails_loses_nothing(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    plan = Plan(
        experiment=WithoutReport(),
        settings=QuorumSettings(writes=5, quorums=(1,)),
        where=Where(simulated=True),
        given=(),
        preset="",
        command="",
        out=tmp_path,
    )
    with pytest.raises(ZeroDivisionError):
        measure(plan)
    [folder] = tmp_path.iterdir()
    assert f"`retinue lab report {folder}`" in capsys.readouterr().err
    assert cli.main(["lab", "report", str(folder)]) == EXIT_DONE
    assert answers(saved(folder))["replicas_equal"] == "yes"


def test_reads_at_a_single_time_are_reported(tmp_path: Path) -> None:
    options = ["--simulated", "--quorums=1,5", "--at-ms=500", "--writes=2", "--session-reads=0"]
    assert answers(saved(new_run(tmp_path, "staleness", *options))) == {"stale_as_theory": "undecided"}
