"""Full load over the Redis protocol while nodes pause or die: no acknowledged write is lost, no refused one appears."""

import asyncio
import itertools
import sys
import time
from collections import Counter

import psutil
import pytest

from retinue.client.redis_connection import RedisConnection
from retinue.cluster.local.cluster import Cluster
from retinue.cluster.local.supervisor import STOP_TIMEOUT_S
from retinue.errors import ClusterError, QuorumTimeout
from retinue.lab.histories.history import Level, OperationOutcome
from retinue.lab.histories.recording import RETRY_PAUSE_S, Observation, RecordingClient
from retinue.lab.results import YES
from retinue.lab.targets.opening import Where
from retinue.lab.verify import verify
from retinue.plumbing.settings import RESP_PORT_OFFSET
from tests.clusters import RecordedCluster, StartCluster
from tests.system.cluster.verification import follower, wait_for_agreement
from tests.system.cluster.workload import Load
from tests.waiting import wait_until

CONNECTIONS = 32


class RedisEndpoint:
    """One connection to the leader's Redis server, shared by recording clients.

    It returns no versions, and supports neither conditions nor request ids.
    """

    idempotent = False

    def __init__(self, port: int) -> None:
        self._port = port
        self._connect()

    def _connect(self) -> None:
        self.connection = asyncio.create_task(RedisConnection.dial("127.0.0.1", self._port))

    def now_ms(self) -> float:
        return time.monotonic() * 1000

    def leading(self) -> str:
        return "leader"

    async def write(
        self, key: str, value: str | None, *, expected: int | None, timeout_ms: float, request_id: str
    ) -> Observation:
        assert value is not None
        connection = self.connection
        try:
            await (await connection).execute("SET", key, value)
        except ClusterError as error:
            code = str(error).split(" ", 1)[0]
            if code.isupper():
                return Observation(
                    OperationOutcome.UNKNOWN if code == QuorumTimeout.resp_code else OperationOutcome.FAILED
                )
            # Not an error reply: the connection broke.
            if self.connection is connection:
                self._connect()
            return Observation(OperationOutcome.UNKNOWN)
        return Observation(OperationOutcome.OK)

    async def read(self, node: str, key: str, *, level: Level, session: str) -> Observation:
        raise AssertionError("the final state is compared instead")


class RespLoad(Load):
    """Clients that write to the leader as fast as it accepts, with `pipeline` writes in flight per connection."""

    def __init__(self, cluster: Cluster, name: str, pipeline: int = 4) -> None:
        super().__init__(cluster, [], name)
        self._pipeline = pipeline

    async def drive(self) -> None:
        endpoints = [RedisEndpoint(self.cluster.ports[0] - RESP_PORT_OFFSET) for _ in range(CONNECTIONS)]
        names = [f"{self.name}{number}" for number in range(CONNECTIONS * self._pipeline)]
        clients = [
            RecordingClient(*each, self.history) for each in zip(names, itertools.cycle(endpoints), strict=False)
        ]
        # Some write a few keys in turn, the others each key once.
        keys = itertools.cycle([16, *[sys.maxsize] * 4])
        await asyncio.gather(*map(self._write, clients, keys, strict=False))
        for endpoint in endpoints:
            (await endpoint.connection).close()

    async def _write(self, client: RecordingClient, keys: int) -> None:
        for number in itertools.count():
            if self.ended:
                return
            written = await client.put(f"{client.name}.{number % keys}")
            if not written.ok:
                await asyncio.sleep(RETRY_PAUSE_S)


def check(cluster: Cluster, load: RespLoad) -> None:
    """Check that all nodes are identical and have every acknowledged write."""
    wait_for_agreement(cluster, 30)
    findings = asyncio.run(verify(Where(url=cluster.url("leader")), load.history, 30, 30))
    assert findings.violations()[:5] == []
    assert set(findings.verdicts().values()) == {YES}
    assert set(findings.settled.dumps) == set(cluster.names)
    dump = {key: cell for key, cell in findings.settled.dumps["leader"].items() if key.startswith(load.name)}
    assert dump.keys() <= {op.key for op in load.history}


@pytest.mark.slow
def test_a_follower_is_frozen_under_full_load_and_catches_up(cluster: RecordedCluster) -> None:
    """The leader drops the link, and buffers nothing for it."""
    with RespLoad(cluster, "frozen") as load:
        load.wait_for_writes(1000)
        leader = psutil.Process(cluster.pid("leader"))
        threads, memory = leader.num_threads(), leader.memory_info().rss
        cluster.pause("follower2")
        wait_until(lambda: not follower(cluster, "follower2")["link"]["connected"], "the leader drops the link")
        load.wait_for_writes(1000)
        cluster.resume("follower2")
        wait_until(lambda: follower(cluster, "follower2")["state"] == "live", "follower2 is live again", 60)
        load.wait_for_writes(1000)
        assert leader.num_threads() <= threads + 1
        assert leader.memory_info().rss <= memory + (128 << 20)
    assert all(op.ok for op in load.history)
    check(cluster, load)


def kill_all_under_load(cluster: Cluster, times: int, pipeline: int) -> None:
    """Kill all nodes at once with SIGKILL, and restart them."""
    with RespLoad(cluster, "killed", pipeline) as load:
        for _ in range(times):
            load.wait_for_writes(1000)
            processes = [cluster.process(name) for name in cluster.names]
            for process in processes:
                process.kill()
            psutil.wait_procs(processes, STOP_TIMEOUT_S)
            cluster.start()
        load.wait_for_writes(1000)
    outcomes = Counter(op.outcome for op in load.history)
    print(outcomes)
    assert outcomes[OperationOutcome.UNKNOWN] > 0
    check(cluster, load)


@pytest.mark.main
def test_all_nodes_are_killed_under_full_load(cluster: RecordedCluster) -> None:
    kill_all_under_load(cluster, 1, 16)


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize("pipeline", [1, 4, 64])
def test_all_nodes_are_killed_ten_times_under_full_load(start_cluster: StartCluster, pipeline: int) -> None:
    kill_all_under_load(start_cluster(write_quorum=3), 10, pipeline)
