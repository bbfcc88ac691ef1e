"""The time that a check may take, which decides about the probes that only add to others."""

from __future__ import annotations

import os
import time

LIMIT_S = 86.0
"""From the first start. With the cleanup, a check then ends within 90 s."""
BUSY_LOAD = 3.0
"""A machine with this load average per core is busy."""


class Budget:
    """Counts down from its creation."""

    def __init__(self) -> None:
        self._ends_s = time.monotonic() + LIMIT_S

    @property
    def left_s(self) -> float:
        """The time left; negative after the limit."""
        return self._ends_s - time.monotonic()

    def allows(self, cost_s: float) -> bool:
        """Whether to settle an open question. A busy machine misses the limit anyway, and should miss no fault."""
        return cost_s <= self.left_s or os.getloadavg()[0] > BUSY_LOAD * (os.cpu_count() or 1)
