"""Replica snapshots that wait for a server whose sends may take longer than its stated delays."""

from collections.abc import AsyncIterator, Collection, Sequence

from retinue.lab.options import ExperimentSettings
from retinue.lab.settling import GRACE_MS, KeyPoller, ReplicaDumps, replicas_after, settle
from retinue.lab.targets.contract import Target, Written

TIMEOUT_MS = 120_000.0
LATENCIES_PER_DELAY = 3
"""The factor by which sending a write to its slowest follower may take longer than the write's latency.

At a small quorum, the response waits only for the fastest sends.
"""


async def snapshots_after(
    target: Target,
    settings: ExperimentSettings,
    prefix: str,
    keys: Collection[str],
    writes: Sequence[Written],
    offsets_ms: Sequence[float],
) -> AsyncIterator[ReplicaDumps]:
    """Snapshot `keys` on all nodes at these offsets after the last write. No other key may begin with `prefix`.

    Another server's delays may be unknown, and its sends may queue. So its last snapshot waits until the replicas are
    equal or have stopped changing, and is left out if they do neither.
    """
    ended_ms = max(written.ended_ms for written in writes)
    snapshots = replicas_after(target, keys, ended_ms, offsets_ms)
    for _ in offsets_ms[:-1]:
        yield await anext(snapshots)
    if settings.other_server:
        slowest_ms = 0.0 if settings.delay_known else max(written.latency_ms for written in writes)
        quiet_ms = max(offsets_ms[-1] - offsets_ms[-2] + GRACE_MS, LATENCIES_PER_DELAY * slowest_ms)
        watch = KeyPoller(target, prefix)
        settled = await settle(target, watch, timeout_ms=quiet_ms + TIMEOUT_MS, quiet_ms=quiet_ms)
        if not settled.equal and settled.quiet_ms < quiet_ms:
            return
        offsets_ms = [*offsets_ms[:-1], max(offsets_ms[-1], round(target.now_ms() - ended_ms))]
    async for snapshot in snapshots:
        yield snapshot._replace(offset_ms=max(snapshot.offset_ms, offsets_ms[-1]))
