"""Waits for processes: how long they may take to start, and what a long wait reports."""

import logging
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress

import psutil

from retinue.plumbing.clock import now_s
from retinue.plumbing.escaping import escape_controls
from retinue.plumbing.polling import Polls

log = logging.getLogger("retinue")

REMINDER_S = 15.0
"""How often a long wait says what it waits for."""

_MIN_POLL_S, _MAX_POLL_S = 0.002, 0.03
_SAMPLE_S = 1.0

_WORKING_SHARE = 0.01
"""A process works if it uses this share of a core. The watchdog thread of a node that hangs uses about 0.002."""

_HEALING_SHARE = 0.2
"""A node that listens is healing if it uses this share of a core. Responding to polls takes less."""


class Deadline:
    """The end of a wait, `timeout_s` from now."""

    def __init__(self, timeout_s: float) -> None:
        self.allowed_s = timeout_s
        """The time from the beginning of the wait to the deadline."""
        self._began_s = self._reminded_s = now_s()

    def has_passed(self) -> bool:
        """Whether the wait should end. Call this at each poll."""
        return now_s() >= self._began_s + self.allowed_s

    def poll(self, why_not: Callable[[], str], awaited: str) -> str:
        """Call `why_not`, at first often, until it returns "". Once the deadline has passed, returns its last reason.

        A long wait logs a warning with `awaited` and the reason. Unless the program has configured its logging, Python
        prints that on standard error.
        """
        for _ in Polls(_MAX_POLL_S, shortest_s=_MIN_POLL_S):
            if not (reason := why_not()) or self.has_passed():
                break
            if now_s() >= self._reminded_s + REMINDER_S:
                self._reminded_s = now_s()
                log.warning(
                    "Waiting for %s, %d s so far: %s", awaited, now_s() - self._began_s, escape_controls(reason)
                )
        return reason


class StartDeadline(Deadline):
    """A deadline that is renewed while one of `processes` works and does not listen yet, and when it begins to listen.

    Much data or a busy machine can make a start take any time. A process that is paused, hangs or listens has
    `timeout_s`. One that replaces it during the wait renews nothing, because it might crash again and again.

    With `heals`, the processes are nodes that listen while they fetch their data, and renew it while they are busy.
    """

    def __init__(
        self, timeout_s: float, processes: Iterable[psutil.Process | None] = (), *, heals: bool = False
    ) -> None:
        super().__init__(timeout_s)
        self._timeout_s, self._heals = timeout_s, heals
        self._processes = list(filter(None, processes))
        self._sampled_s = self._began_s
        self._renewed_cpu_s: dict[int, float] = {}

    def add(self, process: psutil.Process | None) -> None:
        """Let a process renew the deadline that was not known when the wait began."""
        if process is not None:
            self._processes.append(process)

    def has_passed(self) -> bool:
        """Whether the wait should end. Call this at each poll."""
        if now_s() >= self._sampled_s + _SAMPLE_S:
            self._sampled_s = now_s()
            if self._shows_progress(cpu_s := self._cpu_of_starting()):
                self.allowed_s = round(now_s() - self._began_s) + self._timeout_s
                self._renewed_cpu_s = cpu_s
        return super().has_passed()

    def _shows_progress(self, cpu_s: Mapping[int, float]) -> bool:
        """Whether a process has worked since the last renewal, or is no longer among those that are starting."""
        before_s, least_s = self._renewed_cpu_s, (_HEALING_SHARE if self._heals else _WORKING_SHARE) * self._timeout_s
        has_worked = any(used_s > before_s.get(pid, 0) + least_s for pid, used_s in cpu_s.items())
        return has_worked or any(pid not in cpu_s for pid in before_s)

    def _cpu_of_starting(self) -> dict[int, float]:
        """The CPU time of each process that heals or does not listen, by its pid."""
        cpu_s = {}
        for process in self._processes:
            with suppress(psutil.Error):
                if self._heals or all(each.status != psutil.CONN_LISTEN for each in process.net_connections("tcp")):
                    times = process.cpu_times()
                    cpu_s[process.pid] = times.user + times.system
        return cpu_s
