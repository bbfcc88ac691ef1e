"""The callers that a node refuses on its peer port, for its log and for `GET /links`."""

import logging

from retinue.plumbing import clock
from retinue.plumbing.status import RefusedPeer

REFUSAL_TTL_S = 5.0
"""How long a refusal is reported. A refused dialer retries every second, so an older refusal is stale."""

LASTING_S = 1.5
"""A caller is reported once it has been refused for this long. A port scan, or a node that gives up, is not."""

CALLER_LIMIT = 32
"""The most refused callers that are recorded, so that unauthenticated peers cannot fill the memory or the log."""

log = logging.getLogger(__name__)


class RefusedCallers:
    """The recent refusals. Each is logged once for as long as it lasts."""

    def __init__(self) -> None:
        self._times: dict[RefusedPeer, tuple[float, float]] = {}  # of the first and the last refusal
        self._logged: RefusedPeer | None = None

    def add(self, host: str, reason: str) -> None:
        """Record a refusal."""
        caller, now_s = RefusedPeer(host, reason), clock.node_s()
        self._expire()
        if caller in self._times:
            self._times[caller] = self._times[caller][0], now_s
        elif len(self._times) < CALLER_LIMIT:
            self._times[caller] = now_s, now_s
            if caller != self._logged:  # A monitor may come back less often than a dialer.
                log.warning("Refused a peer connection from %s: %s", host, reason)
            self._logged = caller

    def forget(self, host: str) -> None:
        """Drop the refusals of a host, because it has got a link."""
        self._logged = None
        self._times = {caller: times for caller, times in self._times.items() if caller.host != host}

    def lasting(self) -> list[RefusedPeer]:
        """The refused callers that have kept trying for `LASTING_S`."""
        self._expire()
        return [caller for caller, (first_s, last_s) in self._times.items() if last_s - first_s >= LASTING_S]

    def _expire(self) -> None:
        oldest_s = clock.node_s() - REFUSAL_TTL_S
        self._times = {caller: times for caller, times in self._times.items() if times[1] > oldest_s}
