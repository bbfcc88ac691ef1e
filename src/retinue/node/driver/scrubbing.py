"""The background scrub: reading the store slowly, so that damage is found while memory still has all keys."""

import asyncio
import logging
import time
from collections.abc import Iterator
from contextlib import closing

from retinue.errors import StorageError
from retinue.node.driver.commits import GroupCommit
from retinue.node.storage.scrub import Scrub
from retinue.node.storage.store import Store

log = logging.getLogger(__name__)

CPU_SHARE = 0.003
BYTES_PER_S = 4 << 20
"""The pause after each step keeps the scrub within these two."""


async def scrub(store: Store, commits: GroupCommit) -> bool:
    """Make one pass, and return whether it was complete. Damage is left in `store.damage`."""
    try:
        with closing(Scrub(store).run()) as chunks:
            while True:
                pause_s = await commits.run_between(lambda: _read_chunk(chunks))
                if pause_s is None:
                    break
                await asyncio.sleep(pause_s)
        await commits.run_between(store.renew_side_files)
    except StorageError as error:
        if not store.damage:
            log.warning("The scrub ends early: %s", error.detail)
        return False
    return True


def _read_chunk(chunks: Iterator[int]) -> float | None:
    """Return the pause after the next step, or `None` at the end. This runs in a thread, because a disk may stall."""
    began_s = time.thread_time()
    if (read_bytes := next(chunks, None)) is None:
        return None
    return max((time.thread_time() - began_s) / CPU_SHARE, read_bytes / BYTES_PER_S)
