"""The clock for the timeouts of code that runs in an application's process.

`time.monotonic` does not suit there. It stands still while Linux or macOS is suspended, although a TTL runs on, and
while a test has frozen it with freezegun, although the nodes run on.
"""

import time

_CLOCK = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC) if hasattr(time, "clock_gettime") else None


def now_s() -> float:
    """A monotonic clock that includes the time for which the machine was suspended."""
    return time.monotonic() if _CLOCK is None else time.clock_gettime(_CLOCK)
