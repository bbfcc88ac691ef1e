"""Benchmark results and plots: line fitting, plot contents, argument validation."""

from pathlib import Path

import numpy as np
import pytest

from bench import peers, scaling
from bench.delays import CASES
from bench.harness import plots
from bench.harness.results import MET, NOT_MET, SKIPPED, Curve, Measured, Outcome, Point, at_most
from bench.load.generator import LoadResult


def curve(costs_us: dict[int, float]) -> Curve:
    return Curve("values", "byte", "size of a value (bytes)", [Point(*each, 1.0) for each in costs_us.items()])


def test_the_fit_of_collinear_points_is_exact() -> None:
    measured = curve({size: 120 + 0.05 * size for size in (100, 1_000, 10_000, 100_000)})
    assert measured.line() == pytest.approx((0.05, 120))
    assert measured.residuals() == pytest.approx([0, 0, 0, 0], abs=1e-9)
    assert measured.max_residual == pytest.approx(0, abs=1e-9)
    assert measured.summary() == "120 µs and 50 ns a byte"


def test_residuals_are_relative_to_the_cost() -> None:
    measured = curve({1: 100.0, 2: 100.0, 3: 200.0, 4: 100.0, 5: 100.0})
    slope, intercept = measured.line()
    assert measured.residuals()[2] == pytest.approx((200 - (intercept + slope * 3)) / 200)
    assert measured.residuals()[2] > 0 > measured.residuals()[3]
    assert measured.max_residual == pytest.approx(measured.residuals()[2])


def test_the_sizes_cover_what_the_goal_names() -> None:
    sizes = scaling.Sizes()
    assert [(each[0], each[-1]) for each in (sizes.keys, sizes.followers, sizes.value_bytes)] == [
        (1_000, 1_000_000),
        (1, 9),
        (100, 100_000),
    ]


def rounds(*per_second: float) -> list[LoadResult]:
    figures = {
        "connections": 64,
        "count": 1,
        "seconds": 1.0,
        "p50_us": 1.0,
        "p95_us": 1.0,
        "p99_us": 1.0,
        "max_us": 1.0,
    }
    return [LoadResult(per_second=each, **figures) for each in per_second]  # type: ignore[arg-type]


WRITES = {"ours": rounds(400, 500, 300), "peer": rounds(1000, 800, 900)}
OUTCOMES = [
    Outcome(number=1, what="writes", goal="", verdict=NOT_MET, peer="900/s", ratios=[0.4, 0.6, 0.3], results=WRITES),
    Outcome(number=9, what="p50", goal="<= 1.3x", verdict=MET, peer="1.00 ms", ratios=[0.65]),
    at_most(10, "excess", 0.3, 0.15, goal="<= 0.15 ms", ours="0.300 ms"),
    Outcome(number=3, what="Valkey", goal=">= 1.2x", verdict=SKIPPED, note="unavailable"),
]


def test_the_comparison_plot_shows_the_throughput_of_both_systems() -> None:
    (axes,) = plots.compared(OUTCOMES).axes
    drawn = [np.asarray(line.get_xdata(), dtype=float).tolist() for line in axes.lines]
    assert [points for points in drawn if points] == [[300, 500], [400], [800, 1000], [900]]
    assert [text.get_text() for text in axes.texts] == ["0.40x"]
    assert [label.get_text() for label in axes.get_yticklabels()] == ["writes"]


def test_plots_are_written_to_the_given_file(tmp_path: Path) -> None:
    curves = [curve({1: 100.0, 5: 120.0, 9: 150.0}), curve({100: 100.0, 10_000: 500.0, 100_000: 5_000.0})]
    measured = [Measured(case, [0.02, 0.05, 0.3], [0.5, 0.0, 2.0], [0.6, 1.0, 4.0], 10.0) for case in CASES]
    for figure in (plots.scaling(curves), plots.delays(measured), plots.compared(OUTCOMES)):
        file = tmp_path / "made" / "plot.png"
        plots.write(figure, file)
        assert file.read_bytes().startswith(b"\x89PNG")
        assert all(axes.get_xlabel() for axes in figure.axes)


@pytest.mark.parametrize(
    ("command", "argv"),
    [
        (peers.main, ["--rounds", "0"]),
        (peers.main, ["--seconds", "soon"]),
        (peers.main, ["--goals", str(peers.LAST_GOAL + 1)]),
        (scaling.main, ["--keys", "10"]),
        (scaling.main, ["--seconds", "inf"]),
    ],
)
def test_invalid_arguments_are_refused(command: object, argv: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    assert callable(command)
    with pytest.raises(SystemExit) as ended:
        command(argv)
    assert ended.value.code == 2
    assert argv[0] in capsys.readouterr().err
