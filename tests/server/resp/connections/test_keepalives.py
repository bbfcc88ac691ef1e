"""Clients with redis-py's default settings wait for a long step, and their requests run once."""

import asyncio
import socket
import time
from concurrent.futures import ThreadPoolExecutor, wait

import pytest
import redis
import redis.asyncio

from retinue import LocalCluster
from retinue.node.driver.announcer import WORK_S
from tests.serving import lone_leader

ENDLESS = "redis.call('PING') while true do end"


@pytest.fixture(params=[True, False], ids=["tls", "plain"])
def url(request, tmp_path):
    """A node whose steps may outlast the client's five seconds. The client's timeout passes only in real time."""
    with LocalCluster(1, directory=tmp_path, tls=request.param, resp=True, step_limit_ms=6000) as cluster:
        yield cluster.redis_url


def evaluate(url):
    with redis.from_url(url) as client:
        client.eval(ENDLESS, 0)


def evaluate_read_only(url):
    with redis.from_url(url) as client:
        client.eval_ro(ENDLESS, 0)


def evaluate_like_bullmq(url):
    async def run():
        async with redis.asyncio.from_url(url) as client:
            await client.pipeline().eval("return 1", 0).eval(ENDLESS, 0).execute()

    asyncio.run(run())


@pytest.mark.slow(unless=["tls-evaluate_like_bullmq"])
@pytest.mark.parametrize("step", [evaluate, evaluate_read_only, evaluate_like_bullmq])
def test_the_sender_and_other_clients_wait_for_a_long_step(url, step):
    def count(operation):
        calls = 0
        while not running.done():
            operation()
            calls += 1
        return calls

    def subscribe():
        with subscriber.pubsub() as channels:
            channels.subscribe("results")
            assert next(channels.listen())["type"] == "subscribe"

    with (
        redis.from_url(url) as subscriber,
        redis.from_url(url) as other,
        redis.from_url(url) as worker,
        redis.from_url(url) as idle,
        redis.from_url(url) as waiting,
        ThreadPoolExecutor(4) as pool,
    ):
        other.ping()
        subscriber.ping()
        waiting.ping()
        # RQ raises the timeout like this, and its worker exits if that is undone.
        worker.connection_pool.connection_kwargs["socket_timeout"] = 5.5
        worker.ping()
        unused = idle.connection_pool.get_connection()
        followers = pool.submit(waiting.wait, 1, 1000)
        wait([followers], timeout=0.1)
        running = pool.submit(step, url)
        increments = pool.submit(count, lambda: other.incr("counter"))
        pops = pool.submit(count, lambda: worker.brpop("jobs", 0.2))
        wait([running], timeout=2)
        subscribe()
        with pytest.raises(redis.ResponseError, match="step_limit_ms"):
            running.result()
        assert increments.result() == int(other.get("counter"))
        assert pops.result() > 0
        assert followers.result() == 0
        assert worker.connection_pool.get_connection().socket_timeout == 5.5
        assert not unused.can_read()


@pytest.mark.slow(unless=["proxy_url"])
@pytest.mark.parametrize("way", ["redis_url", "proxy_url"])
def test_requests_that_arrive_with_a_long_step_or_during_it_run_once(way):
    async def run(url, leader):
        own, reader, early, late = clients = [redis.asyncio.from_url(url, socket_timeout=3) for _ in range(4)]
        for client in clients:
            await client.eval("return redis.call('SET', 'a', 1)", 0)
        await own.script_load(ENDLESS)
        leader.pause()  # So several requests arrive in one turn of the node's loop.
        requests = [asyncio.create_task(each) for each in (own.eval(ENDLESS, 0), reader.strlen("a"), early.incr("b"))]
        await asyncio.sleep(0.1)
        leader.resume()
        await asyncio.sleep(0.2)
        replies = await asyncio.gather(*requests, late.incr("c"), return_exceptions=True)
        for client in clients:
            await client.aclose()
        return replies

    with LocalCluster(1, step_limit_ms=3500, asyncio_keepalives=True) as cluster:
        error, *replies = asyncio.run(run(getattr(cluster, way), cluster.leader))
    assert replies == [1, 1, 1]
    assert "step_limit_ms" in str(error)


def test_only_a_client_that_skips_pushes_gets_them(fast_forward):
    """Just after another long step, the first keepalive may take until the two seconds that the manual states."""

    def gets_push(protocol, name, version):
        with socket.create_connection(("127.0.0.1", served.resp.port)) as raw, raw.makefile("rb") as replies:
            raw.sendall(
                f"HELLO {protocol}\r\nCLIENT SETINFO LIB-NAME {name}\r\nCLIENT SETINFO LIB-VER {version}\r\n"
                f'EVAL "{ENDLESS}" 0\r\nQUIT\r\n'.encode()
            )
            return b"invalidate" in replies.read()

    served = lone_leader(fast_forward, step_limit_ms=300)  # This step is brief however slow the machine is.
    assert not gets_push(3, "redis-py", "8.1.0")
    served = lone_leader(fast_forward, step_limit_ms=2000)
    fast_forward.speed_up(20)
    assert gets_push(3, "redis-py(django-redis_v7)", "10.0.0")
    assert not gets_push(3, "redis-py", "5.2.1")
    assert not gets_push(2, "redis-py", "8.1.0")
    assert not gets_push(3, "go-redis", "9.7.0")


def test_a_client_gets_a_keepalive_at_the_first_break_in_long_work(fast_forward):
    served = lone_leader(fast_forward)

    async def work():
        raw.sendall(b"QUIT\r\n")
        until_s = time.thread_time() + WORK_S
        while time.thread_time() < until_s:
            pass
        asyncio.get_running_loop().jump(3)
        served.node.note_progress()

    with socket.create_connection(("127.0.0.1", served.resp.port)) as raw, raw.makefile("rb") as replies:
        raw.sendall(b"HELLO 3\r\nCLIENT SETINFO LIB-NAME redis-py\r\nCLIENT SETINFO LIB-VER 8.1.0\r\nPING\r\n")
        assert b"+PONG\r\n" in replies
        fast_forward.run(work())
        assert b"invalidate" in replies.read()
