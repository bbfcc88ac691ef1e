"""Result types that the benchmark scripts produce and the plots consume."""

from __future__ import annotations

import msgspec

from bench.generator import LoadResult

MET, NOT_MET, SKIPPED, FAILED = "met", "not met", "skipped", "failed"


class Outcome(msgspec.Struct, kw_only=True):
    """One row of the table. Figures are medians over the rounds, `ratios` one a round; `note` says what is odd.

    `cpu` is what all nodes of ours and of the peer took for a request together, in µs.
    """

    number: int
    what: str
    goal: str
    verdict: str
    ours: str = "-"
    peer: str = "-"
    cpu: str = ""
    ratios: list[float] = []
    note: str = ""
    results: dict[str, list[LoadResult]] = {}


def at_most(number: int, what: str, value: float, bound: float, *, goal: str, ours: str, note: str = "") -> Outcome:
    """The row of a goal that our cluster is measured for alone: a value that shall not be above a bound."""
    verdict = MET if value <= bound else NOT_MET
    return Outcome(number=number, what=what, goal=goal, verdict=verdict, ours=ours, note=note)


class Case(msgspec.Struct, frozen=True):
    """Delays spread evenly between two bounds, a number of writes in flight, and the excess that is the goal."""

    goal: int
    min_ms: float
    max_ms: float
    in_flight: int
    bound_ms: float

    @property
    def name(self) -> str:
        """As people say it."""
        return f"U[{self.min_ms:g}, {self.max_ms:g}] ms, {self.in_flight} in flight"


class Measured(msgspec.Struct):
    """What one case gave, in ms: one number a write for the first and the last, one an acknowledgement between."""

    case: Case
    delivery_ms: list[float]
    acknowledgements_ms: list[float]
    excess_ms: list[float]
    per_second: float


class Point(msgspec.Struct, frozen=True):
    """One measurement: the number that grows, and CPU time of all nodes per write."""

    size: int
    cpu_us: float
    per_second: float


class Curve(msgspec.Struct):
    """What grows, the word for one of it, the label of its axis, and its points."""

    what: str
    unit: str
    label: str
    points: list[Point]

    @property
    def growth(self) -> float:
        """The cost of the largest over that of the smallest."""
        return self.points[-1].cpu_us / self.points[0].cpu_us

    def line(self) -> tuple[float, float]:
        """The straight line nearest to the points: slope in µs per unit, and intercept in µs.

        Distances are shares of the cost of a point, and the sum of their squares is least: with plain distances the
        largest sizes alone would decide.
        """
        # Divided by its cost y, each point asks for intercept / y + slope * size / y = 1: two unknowns, least squares.
        rows = [(1 / p.cpu_us, p.size / p.cpu_us) for p in self.points]
        aa, ab, bb = (sum(row[i] * row[j] for row in rows) for i, j in ((0, 0), (0, 1), (1, 1)))
        a, b = (sum(row[i] for row in rows) for i in (0, 1))
        determinant = aa * bb - ab * ab
        return (b * aa - a * ab) / determinant, (a * bb - b * ab) / determinant

    def residuals(self) -> list[float]:
        """For each point, how far its cost is above the line (negative: below), as a share of its cost."""
        slope, intercept = self.line()
        return [1 - (intercept + slope * point.size) / point.cpu_us for point in self.points]

    @property
    def furthest(self) -> float:
        """The largest residual, whatever its sign."""
        return max(abs(residual) for residual in self.residuals())

    def described(self) -> str:
        """The nearest line in words."""
        slope, intercept = self.line()
        if abs(slope) >= 1:
            return f"{intercept:.0f} µs and {slope:.1f} µs a {self.unit}"
        return f"{intercept:.0f} µs and {slope * 1000:.2g} ns a {self.unit}"
