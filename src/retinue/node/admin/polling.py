"""Waiting for a state of the cluster that no event announces."""

import asyncio
from collections.abc import Callable

from retinue.node.driver.driver import Driver

POLL_S = 0.05


async def wait_until(driver: Driver, condition: Callable[[], bool], wait_s: float) -> bool:
    """Wait for a condition for at most `wait_s` on the driver's clock. Return whether it holds."""
    deadline = driver.now_ms + wait_s * 1000
    while not condition() and driver.now_ms < deadline:  # noqa: ASYNC110 - no event exists
        await asyncio.sleep(POLL_S)
    return condition()
