"""The probe that restarts the leader, to see whether its version counter starts again from the beginning."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence

from retinue.lab.grader.probes import defects, recipes
from retinue.lab.grader.probes.findings import Grid, ProbeOutcome, Tone
from retinue.lab.grader.probes.subject import Subject

MARGIN_MS = 2000.0
READY_MS = 10_000.0
"""A restarted leader may refuse writes for this long."""
POLL_S = 0.1
RETRY_S = 1.0
"""The pause before a write to the restarted leader is retried.

Many retries would raise its version counter so far that they would hide that the counter has started anew.
"""
BY_HAND = "write a key three times, restart the leader, write it again, and read it at the followers"


async def _warm_up(subject: Subject, followers: Sequence[str]) -> None:
    """Write until a copy reaches a follower, because the first write and sends of a restarted process are slow."""
    put, ends_ms = await subject.put(), subject.target.now_ms() + READY_MS
    while subject.target.now_ms() < ends_ms:
        if any(await asyncio.gather(*(subject.holds(node, put.key, put.value) for node in followers))):
            return
        await asyncio.sleep(POLL_S if put.is_acknowledged else RETRY_S)
        if not put.is_acknowledged:
            put = await subject.put()


async def probe_versions(
    subject: Subject, keys: Sequence[str], restart: Callable[[], Awaitable[None]], restart_line: str, longest_ms: float
) -> None:
    """Restart the leader, and overwrite one of `keys`, which have been written several times."""
    target, defect = subject.target, defects.VERSIONS_RESTART
    holders = {key: [node for node in subject.followers if (await target.read(node, key)).cell] for key in keys[-1:]}
    if not any(holders.values()):
        return subject.conclude(ProbeOutcome.UNDECIDED, "no overwritten key is on a follower", defect, advice=BY_HAND)
    [(key, followers)] = holders.items()
    await restart()
    await _warm_up(subject, followers)
    ready_ms = subject.target.now_ms() + READY_MS
    put = await subject.put(key)
    while not await subject.holds(subject.leader, key, put.value):
        if subject.target.now_ms() > ready_ms:
            why = f"after its restart the leader took no write: {put.response_text}"
            return subject.conclude(ProbeOutcome.UNDECIDED, why, defect, advice=BY_HAND)
        await asyncio.sleep(RETRY_S)
        put = await subject.put(key)
    ends_ms = subject.target.now_ms() + longest_ms + put.written.latency_ms + MARGIN_MS
    while True:
        is_last = subject.target.now_ms() > ends_ms
        held = await asyncio.gather(*(subject.holds(node, key, put.value) for node in followers))
        if any(held):
            return subject.conclude(
                ProbeOutcome.OK, "after a restart of the leader an overwrite reached the followers", defect
            )
        if is_last:
            break
        await asyncio.sleep(POLL_S)
    if None in held or put.written.response is None:
        return subject.conclude(
            ProbeOutcome.UNDECIDED, "after a restart of the leader a node did not respond", defect, advice=BY_HAND
        )
    how = "acknowledged" if put.is_acknowledged else "stored"
    evidence = f"after its restart the leader {how} an overwrite, and {len(followers)} followers kept the old value"
    rows: dict[str, list[tuple[str, Tone]]] = {subject.leader: [("new", "neutral")]}
    rows |= {node: [("old", "bad")] for node in followers}
    picture = Grid("A key that was overwritten after the restart.", ["key"], rows)
    return subject.found(defect, evidence, picture, recipes.overwrite_after(restart_line))
