"""The results as lines, each with one figure of one case, and their table."""

from collections.abc import Iterable, Mapping, Sequence
from statistics import median

import msgspec
from rich.table import Table

from bench.harness.running import format_ratio, new_table
from bench.harness.sources import WORKING_TREE
from bench.survey.clocks import Sample
from bench.survey.rounds import PEER
from bench.survey.row import Row


class Line(msgspec.Struct, kw_only=True):
    """The seconds for each operation, by side and round. A commit that lacks the feature is absent."""

    row: str
    size: int
    unit: str
    cpu_of: str
    peer: str
    cpu_s: dict[str, list[float]]
    elapsed_s: dict[str, list[float]]

    def ratio(self, side: str) -> float:
        """The median ratio of a side's CPU time to the peer's in the same round."""
        return median(ours / theirs for ours, theirs in zip(self.cpu_s[side], self.cpu_s[PEER], strict=True))


def lines_of(row: Row, size: int, rounds: Sequence[Mapping[str, Sample]]) -> list[Line]:
    """A line for each figure of a row."""

    def each_s(figure: str) -> dict[str, list[float]]:
        return {side: [getattr(one[side], figure) / one[side].operations for one in rounds] for side in rounds[-1]}

    unit, elapsed_s = row.sizes.unit, each_s("elapsed")
    return [
        Line(
            row=row.name, size=size, unit=unit, cpu_of=figure, peer=row.peer, cpu_s=each_s(figure), elapsed_s=elapsed_s
        )
        for figure in row.figures
    ]


def worst_first(lines: Iterable[Line], side: str = WORKING_TREE) -> list[Line]:
    """The lines that a side has, by its ratio to the peer."""
    return sorted((line for line in lines if side in line.cpu_s), key=lambda line: line.ratio(side), reverse=True)


def _duration(times_s: Sequence[float]) -> str:
    time_s = median(times_s)
    if time_s >= 1:
        return f"{time_s:.1f} s"
    return f"{time_s * 1e3:.1f} ms" if time_s >= 1e-3 else f"{time_s * 1e6:.1f} µs"


def table(lines: Iterable[Line], commits: Sequence[str]) -> Table:
    """The medians. Each commit has its ratio to the peer, and the ratio of this checkout to it."""
    figures = ["elapsed", "CPU", "peer's CPU", "ratio (min-max)"]
    figures += [title for commit in commits for title in (f"ratio of {commit}", f"now / {commit}")]
    result = new_table("row", "size", "peer", "CPU of", *figures, right=figures)
    for line in lines:
        now_s, peer_s = line.cpu_s[WORKING_TREE], line.cpu_s[PEER]
        cells = [*map(_duration, (line.elapsed_s[WORKING_TREE], now_s, peer_s)), format_ratio(now_s, peer_s)]
        for commit in commits:
            then_s = line.cpu_s.get(commit)
            cells += [f"{line.ratio(commit):.2f}", format_ratio(now_s, then_s)] if then_s else ["-", "-"]
        result.add_row(line.row, f"{line.size:,} {line.unit}", line.peer, line.cpu_of, *cells)
    return result
