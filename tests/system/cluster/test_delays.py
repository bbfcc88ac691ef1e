"""Simulated delays between real nodes: write latency, delivery to all followers, and convergence."""

import asyncio
import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

from retinue.client.asynchronous import AsyncClient
from retinue.lab.histories.history import Operation, OperationKind, OperationOutcome
from tests.clusters import RecordedCluster
from tests.system.cluster.verification import dump, follower, status
from tests.system.cluster.workload import NodesClient
from tests.waiting import in_loop, until, wait_until

FOLLOWERS = 5

NEVER_EARLY_MS = -0.5
"""A node measures delays and latencies at slightly different points."""


@in_loop
async def test_a_write_takes_the_kth_smallest_delay(cluster: RecordedCluster) -> None:
    """The real network's share depends on the machine; the laboratory measures it."""
    client = AsyncClient(cluster.url("leader"), retry=False)
    for quorum in (1, 3, 5):
        cluster.configure(write_quorum=quorum, max_delay_ms=1000, seed=7)
        written = await asyncio.gather(*(client.put(f"key{number % 10}", number) for number in range(30)))
        receipts = [receipt.answer for receipt in written]
        for receipt in receipts:
            delays_ms = sorted(receipt["delays_ms"].values())
            assert len(delays_ms) == FOLLOWERS
            assert receipt["required_quorum"] == quorum
            assert receipt["total_time_ms"] - delays_ms[quorum - 1] >= NEVER_EARLY_MS
        assert min(receipt["acks"] for receipt in receipts) == quorum
        if quorum < FOLLOWERS:  # A stall of the machine adds to all times, so only the clearest case is asserted.
            assert any(each["total_time_ms"] < max(each["delays_ms"].values()) + NEVER_EARLY_MS for each in receipts)
    await client.close()

    version = receipts[0]["version"]
    cluster.configure(write_quorum=1)
    await until(
        lambda: len(cluster.request("leader", "GET", f"/writes/{version}").json_object["acked_by"]) == FOLLOWERS,
        "the slowest followers get a write too",
    )


def test_a_follower_that_missed_an_entry_gets_it_no_sooner_than_its_delay(cluster: RecordedCluster) -> None:
    """This happens with the first writes after a start, when the links are new."""
    delay_ms = 4000
    cluster.configure(write_quorum=1, min_delay_ms=delay_ms, max_delay_ms=delay_ms)
    cluster.isolate("follower5")
    wait_until(lambda: not follower(cluster, "follower5")["link"]["connected"], "the link is gone")
    last = status(cluster, "leader")["last_version"]
    with ThreadPoolExecutor(1) as pool:
        write = pool.submit(cluster.request, "leader", "PUT", "/kv/a?timeout_ms=30000", {"value": 1}, timeout_s=30)
        wait_until(lambda: status(cluster, "leader")["last_version"] == last + 1, "the write has its version")
        cluster.heal()
        assert write.result().checked().json_object["replication_time_ms"] >= delay_ms + NEVER_EARLY_MS


@in_loop
async def test_all_nodes_are_equal_after_a_burst_at_every_quorum(cluster: RecordedCluster) -> None:
    """Entries are reordered, and an older write never resurrects a deleted key."""
    clients = [cluster.client() for _ in range(24)]
    newest: dict[str, Operation] = {}

    async def change(client: NodesClient, numbers: Iterator[int]) -> None:
        for number in numbers:
            changes = [await client.put(f"burst{number % 7}")]
            if number % 5 == 4:
                changes.append(await client.delete(f"burst{number % 7}"))
            assert {op.outcome for op in changes} <= {OperationOutcome.OK, OperationOutcome.CONDITION_FAILED}
            for op in changes:
                newest[op.key] = max(op, newest.get(op.key, op), key=lambda op: op.version if op.ok else 0)

    for quorum in (0, 1, 3, 5):
        cluster.configure(write_quorum=quorum, max_delay_ms=300)
        numbers = iter(range(70))
        await asyncio.gather(*(change(client, numbers) for client in clients))
        await until(lambda: len({dump(cluster, name) for name in cluster.names}) == 1, f"equal at k={quorum}")
        expected = {key: op.version for key, op in newest.items() if op.kind is OperationKind.PUT}
        rows = json.loads(dump(cluster, "follower5"))
        assert {key: row["version"] for key, row in rows.items() if key.startswith("burst")} == expected
    for client in clients:
        await client.close()
