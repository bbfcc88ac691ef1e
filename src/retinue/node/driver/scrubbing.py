"""The background scrub: reading the store slowly, so that damage is found while memory still has all keys."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable
from contextlib import closing

from retinue.errors import StorageError
from retinue.node.driver.commits import GroupCommit
from retinue.storage.scrub import Scrub
from retinue.storage.store import Store

log = logging.getLogger("retinue.storage")

CPU_SHARE = 0.003
BYTES_PER_S = 4 << 20
"""The pause after each step keeps the scrub within these two."""


async def scrub(store: Store, commits: GroupCommit, announce: Callable[[], None]) -> bool:
    """Make one pass, and return whether it was complete. Damage is left in `store.damage`."""
    with closing(Scrub(store, announce).steps()) as steps:
        while True:
            async with commits.paused():
                began_s = time.thread_time()
                try:
                    read_bytes = next(steps, None)
                    if read_bytes is None:
                        await asyncio.to_thread(store.renew_side_files)
                        return True
                except StorageError as error:
                    if not store.damage:
                        log.warning("The scrub ends early: %s", error.detail)
                    return False
            await asyncio.sleep(max((time.thread_time() - began_s) / CPU_SHARE, read_bytes / BYTES_PER_S))
