"""The clock of a command, transaction or script: a long one is announced, and an endless one is stopped."""

from __future__ import annotations

from collections.abc import Callable

from retinue import clock
from retinue.node.limits import StepLimits

LONG_S = 0.05
"""A step is announced after this time. Its CPU time counts from then on, so a short step reads only a cheap clock."""

ANNOUNCE_EVERY_S, CHECK_EVERY_S = 0.6, 0.001

READER_LIMIT_S = 0.6
"""The CPU time for the scripts of a `read` token, which must not stall the writers."""


class StepClock:
    """Runs from `begun_s`, or from its creation. `announce` makes the cluster wait for this node."""

    __slots__ = (
        "_announce_at_s",
        "_check_at_s",
        "_cpu_begun_s",
        "_limits",
        "announce",
        "has_script",
        "is_for_reader",
    )

    def __init__(self, limits: StepLimits, announce: Callable[[], None], begun_s: float = 0.0) -> None:
        self.announce = announce
        self.has_script = self.is_for_reader = False
        self._limits = limits
        self._announce_at_s = self._check_at_s = (begun_s or clock.node_s()) + LONG_S
        self._cpu_begun_s = 0.0

    def is_over(self) -> bool:
        """Whether the step has used up its CPU time. Announces the step if it is long."""
        if (now_s := clock.node_s()) <= self._check_at_s:
            return False
        if now_s > self._announce_at_s:
            self._announce_at_s = now_s + ANNOUNCE_EVERY_S
            self._cpu_begun_s = self._cpu_begun_s or clock.cpu_s()
            self.announce()
        if clock.cpu_s() - self._cpu_begun_s > self._limit_s:
            return True
        self._check_at_s = now_s + CHECK_EVERY_S
        return False

    @property
    def _limit_s(self) -> float:
        if self.is_for_reader:
            return min(self._limits.cpu_s, READER_LIMIT_S)
        if self.has_script:
            return min(self._limits.cpu_s, max(self._limits.election_s / 2, READER_LIMIT_S))
        return self._limits.cpu_s

    @property
    def is_long(self) -> bool:
        """Whether `is_over` has announced the step."""
        return self._cpu_begun_s > 0

    @property
    def error(self) -> str:
        """The error for a step that is over."""
        if self.is_for_reader and self._limits.cpu_s > READER_LIMIT_S:
            return (
                f"ERR a script of a read token takes at most {READER_LIMIT_S:g} s of CPU time: shorten it, or use a "
                "write token, which gets step_limit_ms."
            )
        return (
            f"ERR this command, transaction or script took more than {self._limit_s:g} s of CPU time. Nothing was "
            f"written: split it, or {self._limits.remedy('step_limit_ms')}."
        )
