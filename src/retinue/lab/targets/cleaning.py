"""Deleting the keys that a run has written to a running retinue cluster."""

import asyncio
import sys
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from retinue.client.exchange import NotSent, ResponseLost
from retinue.client.pool import Pool
from retinue.errors import RetinueError
from retinue.lab.targets.retinue_discovery import POLL_S, newest_leader
from retinue.plumbing.polling import Polls

TIMEOUT_S = 20.0
"""How long the deletion of a run's keys may go without progress.

It is enough for an election, and for the writes that are in flight.
"""

KEYS_PER_BATCH = 1000


async def delete_keys(pools: Mapping[str, Pool], prefix: str) -> None:
    """Delete the keys that begin with this prefix, or print that some are left."""
    try:
        while await asyncio.wait_for(_retry_batch(pools, prefix), TIMEOUT_S):
            pass
    except TimeoutError:
        print(
            "Not cleaned up: the cluster may still have keys of this run. When it takes writes again, list them with "
            f"`retinue scan {prefix}`, and remove each with `retinue delete`.",
            file=sys.stderr,
        )


async def _retry_batch(pools: Mapping[str, Pool], prefix: str) -> int:
    while True:
        with suppress(RetinueError, NotSent, ResponseLost):
            if leader := await newest_leader(pools):
                return await _delete_batch(pools[leader], prefix)
        await asyncio.sleep(POLL_S)


async def _delete_batch(leader: Pool, prefix: str) -> int:
    """Delete one batch of the keys that begin with `prefix`, and return their number."""

    async def request(method: str, path: str, body: object = None) -> Any:
        return (await leader.request(method, path, body, timeout_s=TIMEOUT_S)).checked().json_object

    # An interrupted run leaves writes in flight, whose keys are listed only after their commit.
    last_version = (await request("GET", "/status"))["last_version"]
    async for _ in Polls(POLL_S):
        if (await request("GET", "/status"))["trusted"] >= last_version:
            break
    limit = min((await request("GET", "/config"))["batch_limit"], KEYS_PER_BATCH)
    page = await request("GET", f"/kv?prefix={prefix}&limit={limit}")
    if deletes := [{"key": item["key"], "delete": True} for item in page["items"]]:
        await request("POST", "/batch", {"writes": deletes})
    return len(deletes)
