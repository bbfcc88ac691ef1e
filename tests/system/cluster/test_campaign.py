"""Random fault schedules: nodes are killed, paused, partitioned and promoted while clients read and write."""

import asyncio
import os
import random
from concurrent.futures import ThreadPoolExecutor

import pytest

from retinue.lab.schedules import REPAIRS, Schedule, SchedulePlayer, draw_schedule
from retinue.lab.targets.retinue import opened
from tests.clusters import RecordedCluster, StartCluster
from tests.system.cluster.verification import verify

SCHEDULE_MS = 4000


async def play(schedule: Schedule, cluster: RecordedCluster) -> None:
    """Run the schedule's actions."""
    with ThreadPoolExecutor(1) as worker:
        async with opened(cluster, worker) as target:
            player = SchedulePlayer(target, schedule)
            async for record in player.play():
                print(f"{schedule.name}, {record.at_ms:.0f} ms: {record} {record.detail}")
    assert any(record.action in REPAIRS and not record.detail for record in player.records)


def campaign(cluster: RecordedCluster, seed: int, schedules: int, write_quorum: int = 3) -> None:
    names = cluster.names
    with cluster.workload(clients=6) as load:
        for number in range(schedules):
            schedule = draw_schedule(seed + number, names, write_quorum, SCHEDULE_MS)
            asyncio.run(play(schedule, cluster))
            cluster.heal_all()
            load.wait_for_writes(50)
    cluster.converge()
    print(f"{len(load.history)} operations, {load.acknowledged()} acknowledged writes")


@pytest.mark.slow
def test_a_short_campaign(cluster: RecordedCluster) -> None:
    campaign(cluster, 2, 3)


@pytest.mark.long
@pytest.mark.timeout(1200)
@pytest.mark.parametrize(
    ("write_quorum", "max_delay_ms"), [(3, 0), (3, 30), (2, 5), (4, 5)], ids=["k3", "k3-delay", "k2", "k4"]
)
def test_a_long_campaign(start_cluster: StartCluster, write_quorum: int, max_delay_ms: float) -> None:
    seed = int(os.environ.get("RETINUE_SEED", "0")) or random.SystemRandom().randrange(1 << 32)
    cluster = start_cluster(peer_timeout_ms=1000, write_quorum=write_quorum, max_delay_ms=max_delay_ms)
    campaign(cluster, seed, 40, write_quorum)
    verify(cluster, cluster.history)
