"""Large steps on three synced nodes with TLS: no election, no error for other clients, and all or nothing."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import partial

import psutil
import pytest
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from retinue import LocalCluster
from retinue.client.blocking import call
from retinue.plumbing import processes
from tests.waiting import wait_until

pytestmark = pytest.mark.timeout(300)

COUNT, MIB = 100_000, 1 << 20
ENDLESS = "redis.call('SET', 'big', 1) while true do end"


def names():
    return [f"k{number}" for number in range(COUNT)]


def transaction(client, keys, value):
    pipeline = client.pipeline()
    for key in keys:
        pipeline.set(key, value)
    pipeline.execute()


def mset(client):
    client.mset(dict.fromkeys(names(), 1))


def zadd(client, key="big"):
    client.zadd(key, {name: score for score, name in enumerate(names())})


def push_and_pop(client):
    client.lpush("jobs", bytes(20 * MIB))
    assert len(client.brpop("jobs")[1]) == 20 * MIB


def endless(run, script=ENDLESS):
    with pytest.raises(redis.ResponseError, match="step_limit_ms"):
        run(script, 0)


def keys(client):
    return client.exists(*names()[::100])


def size(command):
    return lambda client: client.execute_command(command, "big")


source = partial(zadd, key="source")

# What prepares a step, the step, what measures its effect, and that measure afterwards.
STEPS = {
    "MSET": (None, mset, keys, 1000),
    "DEL": (mset, lambda client: client.delete(*names()), keys, 0),
    "MULTI": (None, lambda client: transaction(client, names(), 1), keys, 1000),
    "script": (None, lambda client: client.eval(f"for i=0,{COUNT} do redis.call('SET','k'..i,1) end", 0), keys, 1000),
    "HSET": (None, lambda client: client.hset("big", mapping=dict.fromkeys(names(), 1)), size("HLEN"), COUNT),
    "SADD": (None, lambda client: client.sadd("big", *names()), size("SCARD"), COUNT),
    "ZADD": (None, zadd, size("ZCARD"), COUNT),
    "RPUSH": (None, lambda client: client.rpush("big", *names()), size("LLEN"), COUNT),
    "range": (zadd, lambda client: client.zremrangebyrank("big", 1, -1), size("ZCARD"), 1),
    "RENAME": (source, lambda client: client.rename("source", "big"), size("ZCARD"), COUNT),
    "COPY": (source, lambda client: client.copy("source", "big"), size("ZCARD"), COUNT),
    "ZUNIONSTORE": (source, lambda client: client.zunionstore("big", ["source"]), size("ZCARD"), COUNT),
    "SET": (None, lambda client: client.set("big", bytes(20 * MIB)), size("STRLEN"), 20 * MIB),
    "BRPOP": (None, push_and_pop, size("EXISTS"), 0),
    "MULTI-40MiB": (None, lambda client: transaction(client, names()[:400:100], b"\xff" * 10 * MIB), keys, 4),
    "endless": (None, lambda client: endless(client.eval), size("EXISTS"), 0),
}


def three(tmp_path, **settings):
    return LocalCluster(3, directory=tmp_path, tls=True, resp=True, forward_writes=True, **settings)


def connect(node):
    """A client that outwaits any step. Its TLS handshake may wait for one too, under the timeout for connecting."""
    return redis.from_url(node.redis_url, socket_timeout=200, socket_connect_timeout=200, retry=Retry(NoBackoff(), 0))


def request(cluster, node, method, path, body=None):
    return call(node.url, method, path, body, token=cluster.token, ca=cluster.ca_file, timeout_s=200).checked()


def status(cluster, node):
    return request(cluster, node, "GET", "/status").json_object


@contextmanager
def undisturbed(cluster):
    """Other clients work during the block. None gets an error, and there is no election or link timeout."""
    leader, follower, done = cluster.leader, cluster.followers[0], threading.Event()
    epoch, logged = status(cluster, leader)["epoch"], {node: len(node.log()) for node in cluster.nodes}

    def repeat(operation):
        while not done.wait(0.05):
            operation()

    with connect(leader) as other, cluster.client() as client, ThreadPoolExecutor(5) as pool:
        operations = [
            lambda: other.incr("counter"),
            lambda: other.delete("absent"),
            lambda: client.put("own", 1),
            lambda: client.get("own", read="strong"),
            lambda: request(cluster, follower, "PUT", "/kv/forwarded", {"value": 1}),
        ]
        running = [pool.submit(repeat, operation) for operation in operations]
        try:
            yield
            cluster.wait_for_replication(100)
        finally:
            done.set()
        for each in running:
            each.result()
    assert status(cluster, leader)["epoch"] == epoch
    assert not any("peer timeout" in node.log()[length:] for node, length in logged.items())


def wait_for_work(node, step):
    """Wait until a node has spent some time on a step, or that is over."""
    process = psutil.Process(node.pid)
    before_s = sum(process.cpu_times()[:2])
    wait_until(lambda: step.done() or sum(process.cpu_times()[:2]) > before_s + 0.15, "the step runs", 100)


@pytest.mark.slow(unless=["SET"])
@pytest.mark.parametrize("kind", STEPS)
def test_a_step_and_its_catch_up_disturb_nobody(kind, tmp_path):
    prepare, step, measure, expected = STEPS[kind]
    with three(tmp_path) as cluster, connect(cluster.leader) as client:
        client.sadd("first collection", 1)
        late = cluster.followers[1]
        with undisturbed(cluster):
            if prepare:
                prepare(client)
            late.kill()
            step(client)
            late.start()
        with connect(late) as replica:
            assert measure(client) == measure(replica) == expected


@pytest.mark.slow
@pytest.mark.parametrize("victim", ["leader at work", "leader sending", "follower"])
@pytest.mark.parametrize("kind", STEPS)
def test_a_step_is_all_or_nothing_if_a_node_is_killed(kind, victim, tmp_path):
    prepare, step, measure, expected = STEPS[kind]
    with (
        three(tmp_path, step_limit_ms=8000) as cluster,
        connect(cluster.leader) as client,
        ThreadPoolExecutor() as pool,
    ):
        if prepare:
            prepare(client)
        cluster.wait_for_replication(100)
        leader, follower, allowed = cluster.leader, cluster.followers[0], {measure(client), expected}
        running, killed = pool.submit(step, client), follower if victim == "follower" else leader
        wait_for_work(leader if victim == "leader at work" else follower, running)
        killed.kill()
        with suppress(*([redis.ConnectionError] if killed is leader else [])):
            running.result()
            allowed = {expected}
        with cluster.client() as other:
            other.put("after", 1)
        killed.start()
        cluster.wait_for_replication(100)
        found = set()
        for node in cluster.nodes:
            with connect(node) as each:
                found.add(measure(each))
        assert len(found) == 1
        assert found <= allowed


def test_a_step_outlasts_the_timeouts_of_peers_and_a_killed_leader_is_still_replaced(tmp_path):
    timeouts = {"step_limit_ms": 2500, "peer_timeout_ms": 1500}
    with three(tmp_path, **timeouts) as cluster, connect(leader := cluster.leader) as client:
        with undisturbed(cluster):
            endless(client.eval)
        with ThreadPoolExecutor() as pool, cluster.client(timeout_s=8) as other:
            wait_for_work(leader, pool.submit(client.eval, ENDLESS, 0))
            leader.kill()
            other.put("after", 1)
            assert other.get("big") is None


def watchers(node):
    return [each for each in psutil.Process(node.pid).children() if processes.alive(each)]


@pytest.mark.slow(unless=["value-frozen"])
@pytest.mark.parametrize("fault", ["frozen", "cut off"])
@pytest.mark.parametrize("work", ["value", "script"])
def test_a_leader_that_falls_silent_at_work_is_replaced_before_any_step_could_end(work, fault, tmp_path):
    with ThreadPoolExecutor() as pool, three(tmp_path, step_limit_ms=200_000) as cluster:
        leader, followers = cluster.leader, cluster.followers
        with redis.from_url(cluster.proxy_url, socket_timeout=30) as client, connect(leader) as direct:
            client.set("page", bytes(3 * MIB))
            (watcher,) = watchers(leader)
            watcher.terminate()  # As systemd does when it stops the node.
            if work == "script":
                wait_for_work(leader, pool.submit(direct.eval, ENDLESS, 0))
            if fault == "frozen":
                leader.pause()
            else:
                for node in followers:
                    request(cluster, node, "PATCH", "/config", {"cut": [leader.name]})
            assert client.incr("visits") == 1
            assert processes.alive(watcher)
            leader.kill()
        wait_until(lambda: not processes.alive(watcher), "the watcher ends with its node")


def test_a_single_node_has_no_watcher():
    with LocalCluster(1) as cluster:
        assert not watchers(cluster.leader)


@pytest.mark.slow
def test_a_watcher_that_dies_is_started_again(tmp_path):
    with three(tmp_path) as cluster:
        wait_until(lambda: watchers(cluster.leader))
        (first,) = watchers(cluster.leader)
        first.kill()
        wait_until(lambda: set(watchers(cluster.leader)) - {first})
        assert cluster.leader.log().count("The watcher process does not run") == 1


@pytest.mark.slow
def test_writes_wait_for_the_script_of_a_follower_that_they_need(tmp_path):
    settings = {"write_quorum": 2, "step_limit_ms": 6000, "peer_timeout_ms": 3000}
    with three(tmp_path, **settings) as cluster, connect(cluster.followers[1]) as client, undisturbed(cluster):
        endless(client.eval_ro, "while true do end")


@pytest.mark.slow
def test_a_large_message_disturbs_nobody(tmp_path):
    with three(tmp_path) as cluster, connect(cluster.leader) as client, client.pubsub() as subscriber:
        subscriber.subscribe("channel")
        assert subscriber.get_message(timeout=100)
        with undisturbed(cluster):
            client.publish("channel", bytes(20 * MIB))
            assert len(subscriber.get_message(timeout=100)["data"]) == 20 * MIB


@pytest.mark.slow
@pytest.mark.parametrize("delay_ms", [0, 200])
def test_many_large_values_pass_a_frozen_follower_and_reach_it_later(delay_ms, tmp_path):
    with three(tmp_path, max_delay_ms=delay_ms, peer_timeout_ms=200_000) as cluster, ThreadPoolExecutor(6) as pool:
        frozen, value = cluster.followers[1], bytes(20 * MIB)
        with connect(cluster.leader) as client, cluster.client() as own, undisturbed(cluster):
            frozen.pause()
            list(pool.map(partial(client.set, value=value), "abababab"))
            list(pool.map(partial(own.put, value=value), "ac"))
            frozen.resume()
        with connect(frozen) as replica:
            assert replica.get("c") == value


@pytest.mark.slow
@pytest.mark.parametrize("holder", [0, 1])
@pytest.mark.parametrize("write_quorum", [1, 2], ids=["committed", "undecided"])
def test_a_take_over_brings_along_the_largest_entry(write_quorum, holder, tmp_path):
    with three(tmp_path, write_quorum=write_quorum) as cluster, connect(leader := cluster.leader) as client:
        has, lacks = cluster.followers[holder], cluster.followers[1 - holder]
        lacks.hold_back()
        before = status(cluster, has)["last_version"]
        with ThreadPoolExecutor() as pool:
            pool.submit(transaction, client, "abcd", b"\xff" * (12 * MIB - 1000))  # 64 MiB as base64
            wait_until(lambda: status(cluster, has)["last_version"] > before, "a follower has the entry", 100)
            leader.kill()
        lacks.kill()
        lacks.start()
        if write_quorum == 2:
            leader.start()
        with cluster.client(timeout_s=100) as other:
            other.put("after", 1)
        cluster.wait_for_replication(100)
        with connect(lacks) as replica:
            assert replica.exists(*"abcd") in ((4,) if write_quorum == 1 else (0, 4))
