"""Result types that the benchmark scripts produce and the plots consume."""

import msgspec

from bench.load.generator import LoadResult

MET, NOT_MET, SKIPPED, FAILED = "met", "not met", "skipped", "failed"


class Outcome(msgspec.Struct, kw_only=True):
    """One row of the table of goals. Measurements are medians over the rounds."""

    number: int
    what: str
    goal: str
    verdict: str
    ours: str = "-"
    peer: str = "-"
    cpu: str = ""
    """CPU µs per request over all nodes, as "ours / peer"."""
    ratios: list[float] = []
    """One per round."""
    note: str = ""
    """Anything unusual about the measurement."""
    results: dict[str, list[LoadResult]] = {}


def at_most(number: int, what: str, value: float, bound: float, *, goal: str, ours: str, note: str = "") -> Outcome:
    """The outcome of a goal without a peer system: `value` must not exceed `bound`."""
    verdict = MET if value <= bound else NOT_MET
    return Outcome(number=number, what=what, goal=goal, verdict=verdict, ours=ours, note=note)


class Case(msgspec.Struct, frozen=True):
    """One case of the delay benchmark: uniform delays, and a number of writes in flight."""

    goal: int
    min_ms: float
    max_ms: float
    in_flight: int
    bound_ms: float
    """The target for the mean excess."""

    @property
    def name(self) -> str:
        """The label in tables and plots."""
        return f"U[{self.min_ms:g}, {self.max_ms:g}] ms, {self.in_flight} in flight"


class Measured(msgspec.Struct):
    """The overheads measured in one case of the delay benchmark."""

    case: Case
    delivery_ms: list[float]
    """One per write."""
    acknowledgements_ms: list[float]
    """One per acknowledgement."""
    excess_ms: list[float]
    """One per write."""
    per_second: float


class Point(msgspec.Struct, frozen=True):
    """One measurement of the scaling benchmark."""

    size: int
    """The value of the varied parameter."""
    cpu_us: float
    """CPU time of all nodes per write."""
    per_second: float


class Curve(msgspec.Struct):
    """The cost per write as a function of one parameter."""

    what: str
    """The parameter's name."""
    unit: str
    """Its unit, in the singular."""
    label: str
    """The axis label."""
    points: list[Point]

    @property
    def growth(self) -> float:
        """The cost at the largest size divided by that at the smallest."""
        return self.points[-1].cpu_us / self.points[0].cpu_us

    def line(self) -> tuple[float, float]:
        """Fit a line, and return its slope in µs per unit and its intercept in µs.

        The fit minimizes the squared relative errors: with absolute errors the largest sizes would dominate.
        """
        # Least squares over intercept / y + slope * size / y = 1, where y is the cost of a point.
        rows = [(1 / p.cpu_us, p.size / p.cpu_us) for p in self.points]
        aa, ab, bb = (sum(row[i] * row[j] for row in rows) for i, j in ((0, 0), (0, 1), (1, 1)))
        a, b = (sum(row[i] for row in rows) for i in (0, 1))
        determinant = aa * bb - ab * ab
        return (b * aa - a * ab) / determinant, (a * bb - b * ab) / determinant

    def residuals(self) -> list[float]:
        """The relative residual of each point: positive above the line, negative below."""
        slope, intercept = self.line()
        return [1 - (intercept + slope * point.size) / point.cpu_us for point in self.points]

    @property
    def max_residual(self) -> float:
        """The largest absolute residual."""
        return max(abs(residual) for residual in self.residuals())

    def summary(self) -> str:
        """The fitted line as text."""
        slope, intercept = self.line()
        if abs(slope) >= 1:
            return f"{intercept:.0f} µs and {slope:.1f} µs a {self.unit}"
        return f"{intercept:.0f} µs and {slope * 1000:.2g} ns a {self.unit}"
