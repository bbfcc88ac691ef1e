"""The comparison of two runs."""

from pathlib import Path
from typing import Any

import msgspec
import pytest

from retinue.errors import SettingsError
from retinue.lab import results
from retinue.lab.experiments import EXPERIMENTS
from retinue.lab.experiments.legacy import comparable
from retinue.lab.experiments.quorum import QuorumSettings
from retinue.lab.reports import comparison
from retinue.lab.reports.folder import read_record
from retinue.lab.reports.text import WIDTH, lines_of
from retinue.lab.results import NO, RunSummary, Verdict
from tests.lab.reports.test_reports import record
from tests.lab.simulating import drawn
from tests.releases.recorded import FORMAT_3, unpack


def run(label: str, rows: list[dict[str, Any]], **changes: Any) -> comparison.Compared:
    summary = RunSummary(tables=[results.table("T", rows)])
    return comparison.Compared(label, Path(f"run-{label}"), record(**({"summary": summary} | changes)))


def test_two_runs_are_compared_row_by_row() -> None:
    settings = msgspec.to_builtins(QuorumSettings(writes=7))
    a = run("A", [{"quorum": k, "mean (ms)": 100.0 * k, "expected (ms)": 9.0, "lost": 0} for k in (1, 2, 3)])
    b = run(
        "B", [{"quorum": k, "mean (ms)": 150.0, "expected (ms)": 9.0, "lost": k} for k in (2, 1)], settings=settings
    )
    figures, how = comparison.compare(a, b)
    assert figures.columns == ["quorum", "mean A (ms)", "mean B (ms)", "mean B/A (%)", "lost A", "lost B"]
    assert figures.rows == [[1, 100, 150, 150, 0, 1], [2, 200, 150, 75, 0, 2]]
    assert ["setting writes", "100", "7"] in how.rows
    assert [made_plot.name for made_plot in comparison.draw_comparison(a, b)] == ["comparison"]


@pytest.mark.parametrize("length", range(5, 40, 5))
def test_the_terminal_shows_no_figure_of_a_without_that_of_b(length: int) -> None:
    a, b = (run(label, [{"quorum": 1, "mean (ms)": ms, "x" * length: ms}]) for label, ms in (("A", 1.0), ("B", 2.0)))
    heading = lines_of(comparison.compare(a, b)[0], WIDTH)[1]
    assert heading.endswith((" B", " B/A"))


def test_rows_with_non_numeric_keys_are_compared_without_a_plot() -> None:
    a, b = (run(label, [{"schedule": "leader-killed", "outage (ms)": ms}]) for label, ms in (("A", 10.0), ("B", 20.0)))
    assert comparison.compare(a, b)[0].rows == [["leader-killed", 10, 20, 200]]
    assert comparison.draw_comparison(a, b) == []


def test_runs_of_different_experiments_are_not_compared() -> None:
    rows = [{"quorum": 1, "mean (ms)": 100.0}]
    for other in (run("B", rows, experiment="ordering"), run("B", [{"quorum": 2, "mean (ms)": 1.0}])):
        with pytest.raises(SettingsError, match="no row in common"):
            comparison.compare(run("A", rows), other)


def means(label: str, *means_ms: float | None, **changes: Any) -> comparison.Compared:
    return run(label, [{"quorum": k, "mean (ms)": ms} for k, ms in enumerate(means_ms, 1)], **changes)


def test_a_comparison_names_a_busy_machine() -> None:
    busy = means("B", 400.0, settings=msgspec.to_builtins(QuorumSettings(slowdown=12)))
    assert comparison.conclusion(means("A", 100.0), busy).endswith(", but the machine was busy in B.")


@pytest.mark.parametrize("experiment", ["throughput", "faults"])
def test_the_load_of_an_experiment_is_no_busy_machine(experiment: str) -> None:
    assert means("B", 400.0, experiment=experiment, settings={"slowdown": 12}).flaw == ""


@pytest.mark.parametrize(
    ("means_ms", "conclusion"),
    [
        ((100.0, 200.0), "The mean latency is the same in both runs."),
        ((150.0,), "The mean latency is 150 ms in B and 100 ms in A (quorum 1)."),
        ((None, None), "The runs have no mean latency that can be compared."),
        (
            (101.0, 50.0),
            (
                "B's mean latency is higher in 1 and lower in 1 of 2 cases; the largest gap is 50 ms against "
                "A's 200 ms (quorum 2)."
            ),
        ),
    ],
)
def test_the_conclusion_compares_what_both_runs_measured(means_ms: tuple[float, ...], conclusion: str) -> None:
    assert comparison.conclusion(means("A", 100.0, 200.0), means("B", *means_ms)) == conclusion


def test_the_conclusion_names_a_flawed_run() -> None:
    tables = means("A", 1.0).record.summary.tables
    violated = means("A", summary=RunSummary(tables=tables, violations=["A write was lost."]))
    failed = means("B", summary=RunSummary(tables=tables, verdicts={"writes_acknowledged": Verdict(NO, "")}))
    assert comparison.conclusion(violated, failed).endswith("but A violated a guarantee and requests failed in B.")
    assert comparison.conclusion(means("A", 1.0, state="interrupted"), means("B", 1.0)).endswith("A is not complete.")


def test_the_page_opens_with_the_conclusion_and_plots_only_shared_rows(tmp_path: Path) -> None:
    a, b = means("A", 100.0, 200.0), means("B", 150.0, settings=msgspec.to_builtins(QuorumSettings(writes=7)))
    html = comparison.write_comparison(tmp_path, a, b, comparison.compare(a, b)).read_text()
    assert comparison.conclusion(a, b) in html[: html.index("<img")]
    assert "differ in writes (100 in A, 7 in B)." in html
    [plot] = comparison.draw_comparison(a, b)
    assert (drawn(plot, "A"), drawn(plot, "B")) == ([100], [150])


@pytest.mark.parametrize("experiment", EXPERIMENTS)
def test_every_experiment_has_a_main_figure_in_its_first_table(experiment: str, tmp_path: Path) -> None:
    folder = unpack(FORMAT_3, "results", tmp_path) / experiment
    a, b = (comparison.Compared(label, folder, comparable(read_record(folder))) for label in "AB")
    assert "is the same in both runs" in comparison.conclusion(a, b)
