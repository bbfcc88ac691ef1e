"""The clock of a command, transaction or script, which stops an endless one."""

from collections.abc import Callable

from retinue.node.limits import StepLimits
from retinue.plumbing import clock

LONG_S = 0.05
"""The duration after which a step's CPU time begins to count. So a short step reads only a cheap clock."""

CHECK_EVERY_S = 0.001

READER_LIMIT_S = 0.6
"""The CPU time for the scripts of a `read` token, which must not stall the writers."""


class StepClock:
    """Measures the CPU time of one step against its limit, from `begun_s` or from its own creation.

    `on_progress` is called at the checks of a long step.
    """

    __slots__ = (
        "_check_at_s",
        "_cpu_begun_s",
        "_limits",
        "_on_progress",
        "is_for_reader",
    )

    def __init__(self, limits: StepLimits, on_progress: Callable[[], None], begun_s: float = 0.0) -> None:
        self._on_progress = on_progress
        self.is_for_reader = False
        self._limits = limits
        self._check_at_s = (begun_s or clock.node_s()) + LONG_S
        self._cpu_begun_s = 0.0

    def is_over(self) -> bool:
        """Whether the step has used up its CPU time."""
        if (now_s := clock.node_s()) <= self._check_at_s:
            return False
        self._cpu_begun_s = self._cpu_begun_s or clock.cpu_s()
        self._on_progress()
        if clock.cpu_s() - self._cpu_begun_s > self._limit_s:
            return True
        self._check_at_s = now_s + CHECK_EVERY_S
        return False

    @property
    def _limit_s(self) -> float:
        if self.is_for_reader:
            return min(self._limits.cpu_s, READER_LIMIT_S)
        return self._limits.cpu_s

    @property
    def is_long(self) -> bool:
        """Whether `is_over` has found that the step takes longer than `LONG_S`."""
        return self._cpu_begun_s > 0

    @property
    def error(self) -> str:
        """The error message for a step that has used up its CPU time."""
        if self.is_for_reader and self._limits.cpu_s > READER_LIMIT_S:
            return (
                f"ERR a script of a read token takes at most {READER_LIMIT_S:g} s of CPU time: shorten it, or use a "
                "write token, which gets step_limit_ms."
            )
        return (
            f"ERR this command, transaction or script took more than {self._limit_s:g} s of CPU time. Nothing was "
            "written: split it, or raise step_limit_ms on every node."
        )
