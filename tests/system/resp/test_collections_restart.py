"""Collections on node processes: a snapshot under writes, a crash of all nodes, and a stop of all nodes."""

import os
import shutil
import signal

import pytest
import redis

from retinue import LocalCluster
from retinue.cluster.local.sidecars import SUPERVISOR
from tests.waiting import wait_until


@pytest.fixture
def processes(tmp_path):
    with LocalCluster(3, directory=tmp_path, log_retention=20, pop_receipt_ms=600_000, leader_returns=False) as running:
        yield running


def connected(node):
    return redis.Redis(*node.redis_address)


def state(node):
    with connected(node) as client:
        return (
            client.lrange("list", 0, -1),
            client.hgetall("hash"),
            client.smembers("set"),
            client.zrange("zset", 0, -1, withscores=True),
            client.xrange("stream"),
            client.pexpiretime("hash"),
        )


def write(client, number, count):
    names = [b"%d.%d\xff" % (number, each) for each in range(count)]
    with client.pipeline() as commands:
        commands.rpush("list", *names).lpop("list").hset("hash", mapping=dict.fromkeys(names, number))
        commands.sadd("set", *names).spop("set").zadd("zset", dict.fromkeys(names, -number)).zpopmax("zset")
        commands.xadd("stream", {"n": number}, maxlen=5).expire("hash", 1000 + number).execute()


@pytest.mark.slow
def test_all_types_survive_a_snapshot_under_writes_and_a_crash_of_all_nodes(processes):
    leader, follower = processes.leader, processes.followers[0]
    with connected(leader) as client:
        write(client, 0, 2400)
        follower.kill()
        shutil.rmtree(processes.directory / follower.name)
        for number in range(1, 60):
            write(client, number, 3)
            client.mset(dict.fromkeys("abc", "x" * 1_000_000))  # Enough for checkpoints.
            if number == 50:
                wait_until(lambda: leader.client().status()["floor"] > 0)
                follower.start()
    processes.wait_for_replication()
    expected = state(processes.leader)
    assert len(expected[0]) == 2399 + 59 * 2
    for node in processes.nodes:
        node.kill()
    for node in processes.nodes:
        node.start()
    processes.wait_for_replication()
    assert [state(node) for node in processes.nodes] == [expected] * 3


@pytest.mark.parametrize(("how", "left"), [(signal.SIGTERM, [b"b"]), (signal.SIGKILL, [b"a", b"b"])])
def test_a_stop_of_all_nodes_repeats_no_pop_and_a_crash_loses_none(processes, how, left):
    with connected(processes.leader) as client:
        client.rpush("list", "a", "b")
        assert client.blpop("list") == (b"list", b"a")
        processes.wait_for_replication()
        os.kill(SUPERVISOR.running(processes.directory).pid, signal.SIGSTOP)  # All nodes must be down at once.
        for node in processes.nodes:
            os.kill(node.pid, how)
    wait_until(lambda: not any(node.is_running for node in processes.nodes))
    for node in processes.nodes:
        node.start()
    leader = processes.wait_for_leader()
    with connected(leader) as client:
        client.blpop("other", 0.2)
    wait_until(lambda: state(leader)[0] == left)
