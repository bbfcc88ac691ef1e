"""Locks and watches that move between threads and event loops, or that the program drops."""

import asyncio
import gc
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, asynccontextmanager, contextmanager

import pytest

from retinue import AsyncClient, Lock
from retinue.errors import LockError
from tests.waiting import in_loop, until, wait_until

LONG_S = 600


def is_free(leader):
    return leader("GET", "/kv/job").status == 404


def version(leader):
    return leader("GET", "/kv/job").json()["version"]


@pytest.mark.parametrize("take", [Lock.acquire, Lock.__enter__, lambda lock: ExitStack().enter_context(lock)])
def test_a_lock_without_a_variable_is_held_until_its_client_closes(leader, client, pass_time, take):
    lost = []
    take(client.lock("job", LONG_S, on_lost=lost.append))
    gc.collect()
    acquired = version(leader)
    pass_time(LONG_S / 2)
    wait_until(lambda: version(leader) > acquired, "a renewal")
    assert not lost
    client.close()
    wait_until(lambda: lost, "the call of on_lost")


@in_loop
async def test_an_asynchronous_lock_without_a_variable_is_held_until_its_client_closes(leader, pass_time):
    lost = []
    async with AsyncClient(leader.http.url) as client:
        await client.lock("job", LONG_S, on_lost=lost.append).acquire()
        gc.collect()
        acquired = version(leader)
        pass_time(LONG_S / 2)
        await until(lambda: version(leader) > acquired, "a renewal")
        assert not lost
    await until(lambda: lost, "the call of on_lost")


@contextmanager
def holding(lock):
    with lock:
        yield


@pytest.mark.parametrize("way", ["acquire", "enter", "generator"])
def test_jobs_that_get_the_same_thread_of_a_pool_take_turns(leader, client, way):
    def job():
        if way == "acquire":
            return lock.acquire, lock.release
        manager = lock if way == "enter" else holding(lock)
        return manager.__enter__, lambda: manager.__exit__(None, None, None)

    lock = client.lock("job", LONG_S)
    (begin_first, end_first), (begin_second, end_second) = job(), job()
    with ThreadPoolExecutor(1) as pool:
        pool.submit(begin_first).result()
        token, second = lock.fencing_token, pool.submit(begin_second)
        with pytest.raises(TimeoutError):
            second.result(0.05)
        end_first()
        second.result()
        pool.submit(lock.check).result()
        assert lock.fencing_token > token
        end_second()
        lock.acquire()
        pool.submit(lock.release).result()
    assert is_free(leader)


def test_a_caller_that_would_wait_for_itself_is_refused(client):
    def nest(inner):
        with lock, pytest.raises(LockError, match="not reentrant"):
            inner.acquire()

    lock = client.lock("job", LONG_S)
    with ThreadPoolExecutor(1) as pool:
        list(pool.map(nest, [lock, client.lock("job")]))
        lock.acquire()
        with pytest.raises(LockError, match="give a timeout if another thread"):
            lock.acquire()
        pool.submit(lock.release)
        assert lock.acquire(timeout=60)
    lock.release()


def test_a_block_within_a_context_manager_encloses_its_caller(leader, client):
    @holding(lock := client.lock("job", LONG_S))
    def decorated():
        nest()

    def nest():
        with holding(lock), holding(lock):
            pass

    with ThreadPoolExecutor(1) as pool:
        for job in nest, decorated:
            with pytest.raises(LockError, match="not reentrant"):
                pool.submit(job).result(60)
    assert is_free(leader)


def test_a_block_may_release_its_lock_for_a_while(leader, client):
    with client.lock("job", LONG_S) as lock:
        token = lock.fencing_token
        lock.release()
        lock.acquire()
        assert lock.fencing_token > token
    assert is_free(leader)


def test_a_finalizer_may_release_a_lock(leader, client):
    def work():
        with client.lock("job", LONG_S):
            yield

    next(suspended := work())
    assert not is_free(leader)
    del suspended
    assert is_free(leader)


@in_loop
async def test_an_asynchronous_block_keeps_its_own_lease_to_its_end(leader):
    async def take_over():
        await lock.release()
        await lock.acquire()

    async def hold():
        async with lock:
            await asyncio.create_task(take_over())

    async with AsyncClient(leader.http.url) as client:
        lock = client.lock("job", LONG_S)
        with pytest.raises(LockError, match="not held"):
            await hold()
        assert not is_free(leader)
        await lock.release()


def test_a_lock_outlives_the_event_loop_that_acquired_it(leader, client):
    lock = AsyncClient(leader.http.url).lock("job", ttl=3)
    assert asyncio.run(lock.acquire())
    version = client.get("job").version
    wait_until(lambda: client.get("job").version > version)
    asyncio.run(lock.release())
    assert is_free(leader)


def test_event_loops_share_a_lock(leader):
    lock, tokens = AsyncClient(leader.http.url).lock("job", LONG_S), []

    async def work():
        for _ in range(3):
            async with asyncio.timeout(60), lock:
                tokens.append(lock.fencing_token)
                await asyncio.sleep(0.001)
                assert tokens[-1] == lock.fencing_token

    with ThreadPoolExecutor(3) as threads:
        list(threads.map(lambda _: asyncio.run(work()), range(3)))
    assert len(set(tokens)) == 9


@pytest.mark.parametrize("closes", [True, False])
def test_a_cancelled_release_is_finished(leader, closes):
    async def hold(client, inside):
        async with client.lock("job", LONG_S):
            inside.set()
            await asyncio.Event().wait()

    async def main():
        client, inside = AsyncClient(leader.http.url), asyncio.Event()
        holder = asyncio.create_task(hold(client, inside))
        await inside.wait()
        while holder.cancel():  # noqa: ASYNC110 - at each `await`, as a cancel scope of anyio does
            await asyncio.sleep(0)
        if closes:
            await client.close()
            assert is_free(leader)

    asyncio.run(main())
    assert is_free(leader)


def test_a_watch_continues_in_another_event_loop(leader, client):
    async def following():
        return (await anext(changes)).value

    changes = AsyncClient(leader.http.url).watch("moving/")
    client.batch({"moving/a": 0, "moving/b": 1})
    for number in range(4):
        assert asyncio.run(following()) == number
        client.put("moving/c", number + 2)
    asyncio.run(changes.aclose())
    with pytest.raises(StopAsyncIteration):
        asyncio.run(following())
    wait_until(lambda: leader.node.watches.count == 0)


def test_a_watch_continues_in_another_thread(client):
    changes = client.watch("moving")
    for number in range(3):
        client.put("moving", number)
        with ThreadPoolExecutor(1) as thread:
            assert thread.submit(next, changes).result().value == number
    changes.close()


@in_loop
async def test_an_asynchronous_lock_is_not_reentrant_behind_a_context_manager(leader):
    async with AsyncClient(leader.http.url) as client:

        @asynccontextmanager
        async def exclusively():
            async with client.lock("job"):
                yield

        async with exclusively(), asyncio.timeout(30):
            with pytest.raises(LockError, match="reentrant"):
                async with exclusively():
                    pass
    assert is_free(leader)
