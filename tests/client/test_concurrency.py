"""One client under threads, forks, many tasks and several event loops."""

import asyncio
import subprocess
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest
import uvloop

from retinue import AsyncClient, Client
from retinue.errors import QuorumTimeout, Unreachable
from tests.lab.serving import rude_server
from tests.serving import Served, StartLeader
from tests.waiting import in_loop, until, wait_until

# The test process has threads, so the forking happens in a separate program.
FORKING = """
import asyncio, multiprocessing, sys
from retinue import AsyncClient, Client

blocking, asynchronous, loop = Client(sys.argv[1]), AsyncClient(sys.argv[1]), asyncio.new_event_loop()
blocking.batch({f"fork/{number}": number for number in range(3)} | {"fork-watched": 0})
changes = blocking.watch("fork-watched")
assert next(changes).value == 0
loop.run_until_complete(asynchronous.get("fork/0"))
blocking.put("fork-watched", 1)

async def read(number):
    async with asynchronous:
        return {(await asynchronous.get(f"fork/{number}")).value for _ in range(30)}

def child(number):
    assert {blocking.get(f"fork/{number}").value for _ in range(30)} == asyncio.run(read(number)) == {number}
    assert next(changes).value == 1
    blocking.close()

children = [multiprocessing.get_context("fork").Process(target=child, args=(n,), daemon=True) for n in range(3)]
for process in children:
    process.start()
for process in children:
    process.join(20)
assert [process.exitcode for process in children] == [0, 0, 0]
assert next(changes).value == loop.run_until_complete(asynchronous.get("fork/1")).value == 1
"""


def test_forked_processes_get_their_own_responses(alone: Served) -> None:
    done = subprocess.run([sys.executable, "-c", FORKING, alone.http.url], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr


def test_threads_share_a_client_and_leave_no_idle_connections(start_leader: StartLeader) -> None:
    leader = start_leader()
    leader.client.close()

    def write_and_read(number: int) -> object:
        client.put(f"thread/{number}", number)
        return client.get(f"thread/{number}").value

    with Client(leader.http.url) as client, ThreadPoolExecutor(16) as threads:
        assert list(threads.map(write_and_read, range(200))) == list(range(200))
        wait_until(lambda: client.status() and len(leader.http.connections) == 1)


def test_close_ends_a_watch_blocked_in_another_thread(
    start_leader: StartLeader, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("retinue.node.watches.BOOKMARK_S", 3600)
    monkeypatch.setattr("retinue.client.blocking_pool.SILENCE_S", 30)
    leader = start_leader()
    with ThreadPoolExecutor(1) as threads:
        with Client(leader.http.url) as client:
            changes = threads.submit(list, client.watch())
            wait_until(lambda: leader.node.watches.count == 1)
        assert changes.result(20) == []


@pytest.mark.parametrize("new_loop", [asyncio.new_event_loop, uvloop.new_event_loop])
def test_event_loops_share_a_client(start_leader: StartLeader, new_loop: Callable[[], object]) -> None:
    leader = start_leader()
    leader.client.close()
    client = AsyncClient(leader.http.url, retry=False, max_in_flight=2)

    async def write_and_read(number: int) -> object:
        await asyncio.gather(*(client.put(f"loop/{number}", number) for _ in range(5)))
        return (await client.get(f"loop/{number}")).value

    def in_new_loop(number: int) -> object:
        with asyncio.Runner(loop_factory=new_loop) as runner:
            return runner.run(write_and_read(number))

    assert [in_new_loop(number) for number in range(3)] == [0, 1, 2]
    with ThreadPoolExecutor(3) as threads:
        assert list(threads.map(in_new_loop, range(9))) == list(range(9))
    wait_until(lambda: not leader.http.connections)
    asyncio.run(client.close())


@in_loop
async def test_gathered_writes_share_a_bounded_number_of_connections(start_leader: StartLeader) -> None:
    leader = start_leader(max_connections=150)
    async with AsyncClient(leader.http.url, retry=False) as client:
        receipts = await asyncio.gather(*(client.put(f"gathered/{number}", number) for number in range(600)))
    assert len({receipt.answer["key"] for receipt in receipts}) == 600


@in_loop
async def test_a_queue_fails_as_a_whole_when_the_cluster_does_not_respond() -> None:
    async with (
        rude_server(b"") as server,
        AsyncClient(server.url, timeout_s=0.1, retry=False, max_in_flight=2) as client,
    ):
        failures = await asyncio.gather(*(client.put("k", number) for number in range(200)), return_exceptions=True)
    kinds = [type(failure) for failure in failures]
    assert set(kinds) <= {QuorumTimeout, Unreachable}
    assert len(server.requests) <= kinds.count(QuorumTimeout) <= 4


@in_loop
async def test_cancelled_operations_release_their_slots(alone: Served) -> None:
    async with AsyncClient(alone.http.url, max_in_flight=2) as client:
        await client.batch({f"cancel/{number}": number for number in range(6)})
        for turns in range(12):
            reads = [asyncio.create_task(client.get(f"cancel/{number}")) for number in range(5)]
            for _ in range(turns):
                await asyncio.sleep(0)
            for read in reads:
                read.cancel()
            await asyncio.wait(reads)
            assert (await client.get("cancel/5")).value == 5


@in_loop
async def test_reads_proceed_while_writes_wait() -> None:
    found = b'HTTP/1.1 200 OK\r\nContent-Length: 11\r\n\r\n{"value":1}'
    async with rude_server(b"", found) as server, AsyncClient(server.url, timeout_s=600, max_in_flight=1) as client:
        write = asyncio.create_task(client.put("k", 1))
        await until(lambda: server.requests)
        assert (await client.get("k")).value == 1
        write.cancel()
        await asyncio.wait([write])


@in_loop
async def test_close_ends_an_asynchronous_watch(start_leader: StartLeader, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("retinue.node.watches.BOOKMARK_S", 3600)
    monkeypatch.setattr("retinue.client.pool.SILENCE_S", 3600)
    leader = start_leader()
    async with AsyncClient(leader.http.url) as client:
        receipt = await client.put("k", 1)
        changes = client.watch(since=receipt.version - 1)
        assert (await anext(changes)).key == "k"
        change = asyncio.ensure_future(anext(changes, None))
        await client.status()  # Meanwhile the watch starts waiting.
    assert await asyncio.wait_for(change, 20) is None


@pytest.mark.parametrize("kind", [Client, AsyncClient])
@in_loop
async def test_after_a_timeout_no_other_idle_connection_to_that_server_is_tried(kind) -> None:
    """The connections of a machine that has vanished or moved stay open, and each would cost a timeout."""
    connections = []

    async def serve(reader, writer):
        connections.append(writer)
        await reader.readuntil(b"\r\n\r\n")
        await until(lambda: len(connections) >= 3)
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n{}")  # It responds once, and is then silent.

    def post(timeout_s):
        request = partial(client.request, "POST", "/anything", timeout_s=timeout_s)
        return request() if kind is AsyncClient else asyncio.to_thread(request)

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        client = kind(f"127.0.0.1:{server.sockets[0].getsockname()[1]}")
        await asyncio.gather(*(post(10) for _ in range(3)))
        with pytest.raises(QuorumTimeout):
            await post(0.1)
        assert await post(10) == {}
        await (client.close() if kind is AsyncClient else asyncio.to_thread(client.close))
        for writer in connections:
            writer.close()
