"""`Lock` and `AsyncLock` against a real node. tests/system/cluster/test_locks.py adds failovers and pauses."""

import asyncio
import os
import pickle
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress

import pytest

from retinue import AsyncClient, Client
from retinue.errors import BadRequest, LockError, LockLost, LockTimeout, Unreachable
from tests.serving import event_stream, lone_leader
from tests.waiting import in_loop, until, wait_until

LONG_S = 600


def test_a_lock_excludes_others_until_its_release(client):
    first, second = client.lock("job", LONG_S), client.lock("job", LONG_S, timeout=0.02)
    with first:
        assert str(os.getpid()) in client.get("job").value
        assert not second.acquire(blocking=False)
        assert not second.acquire(timeout=0.02)
        with pytest.raises(LockTimeout, match="'job'"), second:
            pass
    assert client.get("job") is None
    with second:
        assert second.fencing_token > first.fencing_token
    assert not first.lost
    wait_until(lambda: all("retinue lock" not in thread.name for thread in threading.enumerate()))


def test_misuse_is_an_error(client):
    lock = client.lock("job")
    for call in (lock.release, lock.check, lambda: lock.fencing_token):
        with pytest.raises(LockError, match="acquire it first"):
            call()
    with lock:
        assert not lock.acquire(blocking=False)
        with pytest.raises(LockError, match="not reentrant"):
            lock.acquire()
    for call in (
        lambda: lock.acquire(False, 1),
        lambda: client.lock(7),
        lambda: client.lock("job", timeout=-1),
        lambda: client.lock("job", on_lost=1),
        lambda: client.lock("job", on_lost=asyncio.sleep),
    ):
        with pytest.raises(BadRequest):
            call()


def test_a_lock_outlives_its_ttl_with_one_token(client, pass_time):
    with client.lock("job", LONG_S) as lock:
        token = lock.fencing_token
        for _ in range(4):
            expires_ms = client.get("job").expires_ms
            time.sleep(0.002)  # The node's clock must advance too.
            pass_time(LONG_S / 3)
            wait_until(lambda earlier_ms=expires_ms: client.get("job").expires_ms > earlier_ms, "a renewal")
        lock.check()
        assert client.get("job").version > lock.fencing_token == token


@pytest.mark.parametrize("shares", ["lock", "client", "nothing"])
def test_threads_take_turns(leader, client, shares):
    shared, tokens, inside = client.lock("job", LONG_S), [], threading.Lock()

    def work(_):
        with Client(leader.http.url) as own:
            for _ in range(4):
                lock = shared if shares == "lock" else (client if shares == "client" else own).lock("job", LONG_S)
                with lock:
                    assert inside.acquire(blocking=False)
                    tokens.append(lock.fencing_token)
                    time.sleep(0.001)
                    inside.release()

    with ThreadPoolExecutor(5) as threads:
        list(threads.map(work, range(5)))
    assert tokens == sorted(set(tokens))
    assert len(tokens) == 20


@pytest.mark.parametrize("is_async", [False, True])
def test_a_waiter_keeps_its_watch_while_others_win_the_lock(leader, is_async):
    def hold():
        with Client(leader.http.url) as own, own.lock("job", LONG_S):
            time.sleep(0.01)

    async def hold_async():
        async with AsyncClient(leader.http.url) as own, own.lock("job", LONG_S):
            await asyncio.sleep(0.01)

    leader("PUT", "/kv/job", b"another")
    with ThreadPoolExecutor(6) as threads:
        waiters = [threads.submit(asyncio.run, hold_async()) if is_async else threads.submit(hold) for _ in range(6)]
        wait_until(lambda: leader.node.watches.count == 6)
        leader("DELETE", "/kv/job")
        for waiter in waiters:
            waiter.result()
    wait_until(lambda: leader.node.watches.count == 0)
    wait_until(lambda: 'route="/watch",status="200"} 6.0' in leader("GET", "/metrics").body.decode())


def test_a_holder_learns_that_its_key_was_taken(client):
    told = []
    lock = client.lock("job", ttl=0.6, on_lost=told.append)
    assert lock.acquire()
    client.put("job", "another")
    wait_until(lambda: told == [lock])
    assert lock.lost
    with pytest.raises(LockLost, match="'job'"):
        lock.release()
    assert client.get("job").value == "another"


def test_the_release_notices_a_loss_and_hides_no_error(client):
    with pytest.raises(LockLost, match="deleted"), client.lock("job", LONG_S):
        client.delete("job")
    with pytest.raises(KeyError), client.lock("job", LONG_S):
        raise KeyError(client.delete("job"))


def test_a_lock_is_lost_without_a_node(host):
    leader, told = lone_leader(host), threading.Event()
    with Client(leader.http.url, timeout_s=3600) as client:
        lock = client.lock("job", ttl=0.4, on_lost=lambda _: told.set())
        assert lock.acquire()
        host.stop(leader)
        wait_until(told.is_set)
        with pytest.raises(LockLost, match="not renewed"):
            lock.check()
    with Client(leader.http.url, retry=False) as client, pytest.raises(Unreachable):
        client.lock("job").acquire()


def test_closing_a_client_ends_its_locks_and_waiters(leader, client):
    held = client.lock("job", LONG_S)
    assert held.acquire()
    with ThreadPoolExecutor(1) as threads:
        waiter = threads.submit(client.lock("job", LONG_S).acquire)
        wait_until(lambda: leader.node.watches.count == 1)
        client.close()
        with pytest.raises(LockError, match="closed"):
            waiter.result()
    assert leader("GET", "/kv/job").status == 200, "the holder may still be working"
    with pytest.raises(LockLost, match="closed"):
        held.release()
    assert leader("GET", "/kv/job").status == 404


def test_a_waiter_polls_if_it_cannot_watch(start_leader):
    leader = start_leader(max_connections=16)
    with Client(leader.http.url) as client, ExitStack() as watchers:
        for _ in range(8):
            watchers.enter_context(event_stream(leader, "/watch", {})).block()
        client.put("job", "a holder that has died", ttl=0.2)
        with client.lock("job"):
            assert leader.node.watches.count == 8


def test_a_forked_child_leaves_the_lock_to_its_parent(leader):
    program = f"""
import os, retinue
client = retinue.Client("{leader.http.url}")
with client.lock("job", ttl=600) as lock:
    if os.fork() == 0:
        try:
            lock.release()
        except retinue.errors.LockLost:
            os._exit(0 if lock.lost and not lock.acquire(timeout=0.01) else 1)
        os._exit(2)
    assert os.wait()[1] == 0
"""
    subprocess.run([sys.executable, "-W", "ignore", "-c", program], check=True)


# --- asyncio ---


@in_loop
async def test_many_tasks_wait_with_one_watcher(leader):
    async with AsyncClient(leader.http.url, max_in_flight=1) as client:
        tokens = []

        async def work():
            async with client.lock("job", LONG_S) as lock:
                tokens.append(lock.fencing_token)
                await asyncio.sleep(0)
                assert tokens[-1] == lock.fencing_token

        async with client.lock("job", LONG_S):
            workers = [asyncio.create_task(work()) for _ in range(20)]
            await until(lambda: leader.node.watches.count)
            assert not await client.lock("job").acquire(timeout=0.05)
            assert not await client.lock("job").acquire(blocking=False)
            assert (leader.node.watches.count, tokens) == (1, [])
        await asyncio.gather(*workers)
        assert tokens == sorted(set(tokens))


@in_loop
async def test_a_loss_can_cancel_the_holder(leader):
    async with AsyncClient(leader.http.url) as client:

        async def cancel(_):
            holder.cancel()

        async def hold():
            async with client.lock("job", ttl=0.3, on_lost=cancel):
                await client.put("job", "another")
                await asyncio.Event().wait()

        holder = asyncio.create_task(hold())
        await asyncio.wait([holder])
        assert holder.cancelled()


@in_loop
async def test_a_blocked_event_loop_knows_of_its_loss_at_once(leader):
    async with AsyncClient(leader.http.url) as client:
        lock = client.lock("job", ttl=0.3)
        assert await lock.acquire()
        wait_until(lambda: leader("GET", "/kv/job").status == 404)
        assert lock.lost
        with pytest.raises(LockLost, match="not renewed"):
            await lock.release()


@in_loop
async def test_a_cancellation_at_any_point_leaves_the_lock_free(leader):
    async with AsyncClient(leader.http.url) as client:
        lock = client.lock("job", LONG_S)

        async def hold():
            async with lock:
                await asyncio.sleep(0)

        for turns in range(40):
            holder = asyncio.create_task(hold())
            for _ in range(turns):
                await asyncio.sleep(0.0002 * (turns % 2))
            holder.cancel()
            with suppress(asyncio.CancelledError):
                await holder
            await until(lambda: leader("GET", "/kv/job").status == 404)
        await hold()


def test_a_with_block_keeps_its_own_lease_when_the_lock_is_taken_again(client):
    lock = client.lock("job", LONG_S)
    with ThreadPoolExecutor(1) as other, ExitStack() as stack:
        token = stack.enter_context(lock).fencing_token
        other.submit(lambda: (lock.release(), lock.acquire())).result()
        assert lock.fencing_token == token
        for call in (lock.check, stack.close):
            with pytest.raises(LockError, match="not held"):
                call()
        assert client.get("job").version == lock.fencing_token > token
        other.submit(lock.release).result()


@in_loop
async def test_a_thread_that_starts_after_a_block_sees_the_next_lease(client):
    with client.lock("job", LONG_S) as lock:
        first = lock.fencing_token
    assert await asyncio.to_thread(lock.acquire)
    assert await asyncio.to_thread(lambda: lock.fencing_token) > first
    await asyncio.to_thread(lock.release)
    assert client.get("job") is None


@in_loop
async def test_a_task_that_starts_after_a_block_can_release_the_next_lease(leader):
    async with AsyncClient(leader.http.url) as client:
        async with client.lock("job", LONG_S) as lock:
            pass
        assert await asyncio.create_task(lock.acquire())
        await asyncio.shield(lock.release())
        assert await client.get("job") is None


def test_a_lock_cannot_be_pickled(client):
    with pytest.raises(TypeError, match="pass the client and the name"):
        pickle.dumps(client.lock("job"))
