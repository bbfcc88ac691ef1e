"""The clocks of timeouts: `node_s` in a node or a proxy, and `now_s` in an application's process."""

import time
from collections.abc import Callable

node_s: Callable[[], float] = time.monotonic
"""The clock of all deadlines in a node or a proxy. The timers of their event loop keep the same time.

Call it as `clock.node_s()`, because a test replaces it to advance the time of one event loop. The loop's own `time`
cannot serve instead: under uvloop it counts whole milliseconds, and it stands still during a long step.
"""

cpu_s: Callable[[], float] = time.thread_time
"""The CPU time that counts towards the limit of a step. A test replaces it together with `node_s`."""

_CLOCK = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC) if hasattr(time, "clock_gettime") else None


def now_s() -> float:
    """A monotonic clock for code in an application's process. It includes the time for which the machine was suspended.

    `time.monotonic` does not suit there. It stands still while Linux or macOS is suspended, although a TTL runs on, and
    while a test has frozen it with freezegun, although the nodes run on.
    """
    return time.monotonic() if _CLOCK is None else time.clock_gettime(_CLOCK)
