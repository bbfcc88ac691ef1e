"""Counts and logs the workers' writes that a full store refuses, because each may cost a job."""

import logging
import math

from retinue.plumbing import clock

log = logging.getLogger(__name__)

LOG_INTERVAL_S = 60.0

LOGGED_KEY_BYTES = 24
"""The beginning of a key shows its library. A whole key may be a secret, such as the id of a session."""


class WorkerRefusals:
    """The refusals since the start of this node."""

    def __init__(self) -> None:
        self.count = 0
        self._refused_at_s = self._logged_at_s = -math.inf

    @property
    def since_last_s(self) -> float | None:
        """The time since the last refusal; `None` if there was none."""
        return round(clock.node_s() - self._refused_at_s, 3) if self.count else None

    def add(self, key: bytes) -> None:
        """A worker's write to this key was refused."""
        self.count += 1
        self._refused_at_s = clock.node_s()
        if self._refused_at_s >= self._logged_at_s + LOG_INTERVAL_S:
            self._logged_at_s = self._refused_at_s
            log.error(
                "A job worker's write to a key that begins with %a was refused at max_data_bytes (%d so far), so its "
                "job or its result may be lost. Delete keys, or raise the limit on every node.",
                *(key[:LOGGED_KEY_BYTES].decode(errors="replace"), self.count),
            )
