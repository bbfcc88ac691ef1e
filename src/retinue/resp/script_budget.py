"""The cap on the work of a script, or of all scripts of a transaction.

Work is counted, so that a script succeeds or fails whatever the machine's load. A unit is about a microsecond on a slow
machine; `lua/limits.lua` and the libraries have the prices. Two clocks guard what counting cannot:

- Lua does not show what a single instruction costs, such as a comparison of long strings. So CPU time may not exceed
  what the counted work explains by far.
- On an overloaded machine the whole budget could outlast the election timeout. The part that a full batch does not
  need is available only while there is time.
"""

from __future__ import annotations

import math
import time
from collections.abc import Iterator
from contextlib import contextmanager

from retinue.resp.collector import without_collections

WORK_LIMIT = 200_000
GUARANTEED_WORK = 120_000

_BASE_CPU_S, _CPU_S_PER_UNIT = 0.15, 8e-6
_GUARANTEED_CPU_S_PER_UNIT = 4e-6


class ScriptBudget:
    """`failover_ms` is the election timeout; 0 if there are no elections."""

    def __init__(self, failover_ms: float = 0, limit: float = WORK_LIMIT) -> None:
        self.work = 0.0
        self.cpu_s = 0.0
        """The CPU time of the blocks of `running` that have ended."""
        self._limit = limit
        self._deadline_s = time.monotonic() + failover_ms / 2000 if failover_ms else math.inf
        self._begun_s = 0.0

    @contextmanager
    def running(self) -> Iterator[None]:
        """Measure the CPU time of a block."""
        with without_collections():
            self._begun_s = time.thread_time()
            try:
                yield
            finally:
                self.cpu_s += time.thread_time() - self._begun_s

    def spend(self, work: float) -> bytes:
        """Count work inside `running`. Returns the cap that is exceeded now; empty if none is."""
        self.work += work
        if self.work > self._limit:
            return b"work"
        excess_s = self.cpu_s + time.thread_time() - self._begun_s - _BASE_CPU_S
        if excess_s > self.work * _CPU_S_PER_UNIT:
            return b"time"
        is_guaranteed = self.work <= GUARANTEED_WORK and excess_s <= self.work * _GUARANTEED_CPU_S_PER_UNIT
        return b"load" if not is_guaranteed and time.monotonic() > self._deadline_s else b""
