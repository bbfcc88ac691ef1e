"""Contention for the CPU: whether the machine was too busy for a run to judge what took how long."""

import os
from pathlib import Path

import psutil

from retinue.lab.results import NO, UNDECIDED, Verdict

BUSY_SLOWDOWN = 3.0
"""The slowdown from which a machine counts as busy: two other tasks compete for the lab's core."""

MEASURE_AGAIN = "Measure again with idle cores."

_SCHEDULER_TIMES = Path("/proc/thread-self/schedstat")


class SlowdownMeter:
    """Measures how much the calling thread is slowed down by waiting for a core, from now on."""

    def __init__(self) -> None:
        self._begun_ns = _scheduler_times_ns()

    def read(self) -> float:
        """The time for which the thread wanted a core, as a multiple of the time for which it had one; at least 1.

        Only Linux reports these times. Elsewhere, the load average per core stands in for their ratio.
        """
        ran_ns, waited_ns = (now - begun for now, begun in zip(_scheduler_times_ns(), self._begun_ns, strict=True))
        slowdown = 1 + waited_ns / ran_ns if ran_ns else psutil.getloadavg()[0] / (os.process_cpu_count() or 1)
        return round(max(slowdown, 1.0), 1)


def _scheduler_times_ns() -> tuple[int, int]:
    """How long the calling thread has run, and how long it has waited for a core; zeros if that is not reported."""
    try:
        ran_ns, waited_ns, _ = map(int, _SCHEDULER_TIMES.read_text().split())
    except OSError, ValueError:
        return 0, 0
    return ran_ns, waited_ns


def why_busy(slowdown: float) -> str:
    """The clause that says how busy the machine was at this slowdown; empty if it was not busy."""
    if slowdown < BUSY_SLOWDOWN:
        return ""
    return f"the machine was so busy that the lab's own work took {slowdown:.0f} times as long"


def unless_busy(verdict: Verdict, slowdown: float) -> Verdict:
    """A verdict that rests on timing, made `UNDECIDED` if it is `NO` and the machine was busy."""
    if verdict.answer == NO and (busy := why_busy(slowdown)):
        return Verdict(UNDECIDED, f"{verdict.why.removesuffix('.')}, but {busy}. {MEASURE_AGAIN}")
    return verdict
