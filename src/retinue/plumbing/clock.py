"""The clocks of a machine. Timeouts read `node_s` in a node or a proxy, and `now_s` in an application's process."""

import time
from collections.abc import Callable
from functools import partial

now_s: Callable[[], float] = time.monotonic
"""A monotonic clock that includes the time for which the machine was suspended.

`time.monotonic` is used only on Windows. Elsewhere it stands still while Linux or macOS is suspended, although a TTL or
a lease runs on, and while a test has frozen it with freezegun, although the nodes run on.
"""

if hasattr(time, "clock_gettime"):
    now_s = partial(time.clock_gettime, getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))

node_s: Callable[[], float] = now_s
"""The clock of all deadlines in a node or a proxy, and of the read lease. To a node, a suspend looks like a pause.

Call it as `clock.node_s()`, because a test replaces it to advance the time of one event loop. The loop's own `time`
cannot serve instead: under uvloop it counts whole milliseconds, and it stands still during a long step.
"""

cpu_s: Callable[[], float] = time.thread_time
"""The clock of the CPU time that counts towards `step_limit_ms`. A test replaces it together with `node_s`."""


def wall_ms() -> int:
    """This machine's wall clock, in milliseconds since 1970. The TTLs of a node read its `ClusterTime` instead."""
    return time.time_ns() // 1_000_000
