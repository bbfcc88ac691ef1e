"""The comparison of two runs."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import msgspec
import pytest

from retinue.errors import SettingsError
from retinue.lab import results
from retinue.lab.experiments.quorum import QuorumSettings
from retinue.lab.reports import comparison
from retinue.lab.results import Summary
from tests.lab.reports.test_reports import record


def run(label: str, rows: list[dict[str, Any]], **changes: Any) -> comparison.Compared:
    summary = Summary(tables=[results.table("T", rows)])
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


def test_rows_with_non_numeric_keys_are_compared_without_a_plot() -> None:
    a, b = (run(label, [{"schedule": "leader-killed", "outage (ms)": ms}]) for label, ms in (("A", 10.0), ("B", 20.0)))
    assert comparison.compare(a, b)[0].rows == [["leader-killed", 10, 20, 200]]
    assert comparison.draw_comparison(a, b) == []


def test_runs_of_different_experiments_are_not_compared() -> None:
    rows = [{"quorum": 1, "mean (ms)": 100.0}]
    for other in (run("B", rows, experiment="ordering"), run("B", [{"quorum": 2, "mean (ms)": 1.0}])):
        with pytest.raises(SettingsError, match="no row in common"):
            comparison.compare(run("A", rows), other)
