"""The deadline of a wait for processes that are starting."""

from collections.abc import Iterable
from contextlib import suppress

import psutil

from retinue.plumbing.clock import now_s

_SAMPLE_S = 1.0


class StartDeadline:
    """A deadline that is renewed while one of `processes` uses CPU time and does not listen yet.

    Much data or a busy machine can make a start take any time. A process that is paused, idle or listening has
    `timeout_s`. So has one that is restarted, because it might crash again and again.
    """

    def __init__(self, timeout_s: float, processes: Iterable[psutil.Process | None] = ()) -> None:
        self.timeout_s = timeout_s
        self._processes = list(filter(None, processes))
        self._renewed_s = self._sampled_s = now_s()
        self._cpu_s: dict[int, float] = {}

    def has_passed(self) -> bool:
        """Whether the wait should end. Call this at each poll."""
        if now_s() >= self._sampled_s + _SAMPLE_S:
            self._sampled_s = now_s()
            if (cpu_s := self._cpu_before_listening()) != self._cpu_s:
                self._renewed_s, self._cpu_s = now_s(), cpu_s
        return now_s() >= self._renewed_s + self.timeout_s

    def _cpu_before_listening(self) -> dict[int, float]:
        """The CPU time of each process that does not listen, by its pid."""
        cpu_s = {}
        for process in self._processes:
            with suppress(psutil.Error):
                if all(each.status != psutil.CONN_LISTEN for each in process.net_connections("tcp")):
                    times = process.cpu_times()
                    cpu_s[process.pid] = times.user + times.system
        return cpu_s
