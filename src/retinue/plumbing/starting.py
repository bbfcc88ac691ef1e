"""The deadline of a wait for processes that are starting."""

from collections.abc import Iterable, Mapping
from contextlib import suppress

import psutil

from retinue.plumbing.clock import now_s

_SAMPLE_S = 1.0

_WORKING_SHARE = 0.01
"""A process works if it uses this share of a core. The watchdog thread of a node that hangs uses about 0.002."""


class StartDeadline:
    """A deadline that is renewed while one of `processes` works and does not listen yet, and when it begins to listen.

    Much data or a busy machine can make a start take any time. A process that is paused, hangs or listens has
    `timeout_s`. One that replaces it during the wait renews nothing, because it might crash again and again.
    """

    def __init__(self, timeout_s: float, processes: Iterable[psutil.Process | None] = ()) -> None:
        self.allowed_s = timeout_s
        """The time from the beginning of the wait to the deadline."""
        self._timeout_s = timeout_s
        self._processes = list(filter(None, processes))
        self._began_s = self._sampled_s = now_s()
        self._renewed_cpu_s: dict[int, float] = {}

    def has_passed(self) -> bool:
        """Whether the wait should end. Call this at each poll."""
        if now_s() >= self._sampled_s + _SAMPLE_S:
            self._sampled_s = now_s()
            if self._shows_progress(cpu_s := self._cpu_before_listening()):
                self.allowed_s = round(now_s() - self._began_s) + self._timeout_s
                self._renewed_cpu_s = cpu_s
        return now_s() >= self._began_s + self.allowed_s

    def _shows_progress(self, cpu_s: Mapping[int, float]) -> bool:
        """Whether a process has worked since the last renewal, or is no longer among those that do not listen."""
        before_s, least_s = self._renewed_cpu_s, _WORKING_SHARE * self._timeout_s
        has_worked = any(used_s > before_s.get(pid, 0) + least_s for pid, used_s in cpu_s.items())
        return has_worked or any(pid not in cpu_s for pid in before_s)

    def _cpu_before_listening(self) -> dict[int, float]:
        """The CPU time of each process that does not listen, by its pid."""
        cpu_s = {}
        for process in self._processes:
            with suppress(psutil.Error):
                if all(each.status != psutil.CONN_LISTEN for each in process.net_connections("tcp")):
                    times = process.cpu_times()
                    cpu_s[process.pid] = times.user + times.system
        return cpu_s
