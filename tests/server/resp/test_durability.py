"""Durability of what the Redis server returns, also with a write quorum of 0; and the cost of waiting."""

import asyncio
import threading
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from contextvars import Context
from pathlib import Path
from typing import Any

import pytest
import uvloop
from prometheus_client import CollectorRegistry

from retinue.core.events import Save, SaveEntries
from retinue.core.standing import Standing
from retinue.node.links.inquiry import Inquiries
from retinue.node.listings import COUNTED_KEYS, Selection
from retinue.node.node import Node
from retinue.node.storage.store import Store
from retinue.plumbing.ports import free_ports
from retinue.plumbing.settings import Settings
from retinue.server.resp import RespServer
from retinue.server.resp.keys import View
from tests.node.links.linking import LinkedNode
from tests.server.resp.serving import encoded
from tests.serving import WAIT_S
from tests.waiting import until

pytestmark = pytest.mark.main


class SlowStore(Store):
    """A store on a slow disk, so that commits run in a thread."""

    durable = b""
    commits = 0
    gate: threading.Event | None = None
    """If there is one, commits of entries wait for it."""

    def commit(self, saves: Sequence[Save]) -> None:
        time.sleep(0.03)
        if self.gate and SaveEntries in map(type, saves):
            self.gate.wait(WAIT_S)
        super().commit(saves)
        self.commits += 1
        for save in saves:
            if isinstance(save, SaveEntries):
                self.durable = save.entries[-1].value or self.durable


class CountingLoop(asyncio.SelectorEventLoop):
    """Counts the timers that are set, by the functions that they call."""

    def __init__(self) -> None:
        super().__init__()
        self.timers: Counter[str] = Counter()

    def call_later(  # type: ignore[override]
        self, delay: float, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> asyncio.TimerHandle:
        self.timers[getattr(callback, "__qualname__", "")] += 1
        return super().call_later(delay, callback, *args, context=context)


def on_slow_disk(
    data_dir: Path,
    work: Callable[[SlowStore, int], Awaitable[None]],
    new_loop: Callable[[], asyncio.AbstractEventLoop] = uvloop.new_event_loop,
) -> None:
    """Run `work` with the store and the Redis port of a leader without followers."""
    settings = Settings(port=free_ports(1)[0], data_dir=data_dir, write_quorum=0, resp_port=0)

    async def run() -> None:
        store = SlowStore(data_dir)
        node = store.node = Node(settings, store)
        server = RespServer(node, settings, CollectorRegistry())
        await node.start(lambda error: None)
        await server.start()
        try:
            await node.promote()
            await work(store, server.port)
        finally:
            await server.stop()
            await node.stop()
            store.close()

    with asyncio.Runner(loop_factory=new_loop) as runner:
        runner.run(run())


def test_a_pipeline_of_counters_is_one_group_commit(tmp_path: Path) -> None:
    async def work(store: SlowStore, port: int) -> None:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        for turn in range(1, 3):
            before = store.commits
            writer.write(b"".join([encoded("INCR", f"count:{number}") for number in range(200)]))
            assert [await reader.readline() for _ in range(200)] == [b":%d\r\n" % turn] * 200
            # The pipeline may come in two parts, and the node has something to save now and then.
            assert store.commits - before < 10
        writer.close()

    on_slow_disk(tmp_path, work)


@pytest.mark.parametrize(
    ("behind", "replies"),
    [
        (b"", b""),
        (encoded("GET", "k"), b"$1\r\n7\r\n"),
        (encoded("INCR", "k"), b":8\r\n"),
        (encoded("SET", "k", 9) + encoded("GET", "k"), b"+OK\r\n$1\r\n9\r\n"),
        (encoded("GET"), b"-ERR wrong number of arguments for 'get' command\r\n"),
    ],
)
def test_nothing_overtakes_a_lone_write(tmp_path: Path, behind: bytes, replies: bytes) -> None:
    """More commands, and the end of the client's input, come while the write waits for the disk."""

    async def work(store: SlowStore, port: int) -> None:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(encoded("SET", "k", 7))
        await asyncio.sleep(0.005)
        writer.write(behind)
        writer.write_eof()
        assert await reader.read() == b"+OK\r\n" + replies
        writer.close()

    on_slow_disk(tmp_path, work)


def test_reads_wait_for_the_disk_without_a_quorum(tmp_path: Path) -> None:
    async def work(store: SlowStore, port: int) -> None:
        reading, writing = [await asyncio.open_connection("127.0.0.1", port) for _ in range(2)]
        shown = b""
        for number in range(1, 8):
            value = b"%d" % number
            writing[1].write(encoded("SET", "k", value))
            while shown != value:
                reading[1].write(encoded("GET", "k"))
                head = await reading[0].readline()
                if head != b"$-1\r\n":
                    shown = (await reading[0].readline()).strip()
                    # The reply has arrived, so its value must be durable.
                    assert int(shown) <= int(store.durable)
            assert await writing[0].readline() == b"+OK\r\n"
        # A client that finds the key taken learns of a write, which must be durable by then too.
        writing[1].write(encoded("SET", "taken", "100"))
        while int(store.durable) < 100:
            reading[1].write(encoded("SETNX", "taken", "0"))
            if await reading[0].readline() == b":0\r\n":
                assert int(store.durable) == 100
        assert await writing[0].readline() == b"+OK\r\n"
        writing[1].write(encoded("SETNX", "k", "x") + encoded("INCR", "k") + encoded("GET", "k"))
        assert [await writing[0].readline() for _ in range(4)] == [b":0\r\n", b":8\r\n", b"$1\r\n", b"8\r\n"]
        for _, stream in (reading, writing):
            stream.close()

    on_slow_disk(tmp_path, work)


def test_an_inquiry_learns_of_no_write_before_it_is_durable(tmp_path):
    async def work(store, port):
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(encoded("SET", "k", 1))
        assert await reader.readline() == b"+OK\r\n"
        caller, log = LinkedNode("follower1", secret=b""), store.node.replica.log
        inquiries = Inquiries(caller.peers, lambda: Standing("follower1", "id", ""), lambda *_: None)
        address, durable = f"127.0.0.1:{store.node.driver.peers.port}", log.trusted
        store.gate = threading.Event()
        writer.write(encoded("SET", "k", 2))
        await until(lambda: log.trusted > durable)
        early, _ = await inquiries.ask("leader", address)
        store.gate.set()
        assert await reader.readline() == b"+OK\r\n"
        writer.close()
        later = None
        while later is None:  # The node may be saving its trusted prefix.
            later, _ = await inquiries.ask("leader", address)
        assert (early, later.trusted) == (None, durable + 1)

    on_slow_disk(tmp_path, work)


def test_a_client_that_waits_for_followers_costs_nothing(tmp_path: Path) -> None:
    loop = CountingLoop()

    async def work(store: SlowStore, port: int) -> None:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(encoded("WAIT", "1", "0"))
        await asyncio.sleep(1)
        # Polling for followers would set about 30 times as many timers.
        assert max(loop.timers.values()) <= 2 * loop.timers["Ticker.tick"], loop.timers
        writer.write_eof()
        assert await reader.read() == b":0\r\n"
        writer.close()

    on_slow_disk(tmp_path, work, lambda: loop)


def test_steady_writes_do_not_starve_a_read_that_waits_for_the_disk(tmp_path: Path) -> None:
    async def work(store: SlowStore, port: int) -> None:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        flooders = [(await asyncio.open_connection("127.0.0.1", port))[1] for _ in range(20)]
        for flooder in flooders:
            flooder.write(encoded("SET", "k", 1) * 5000)
        while store.commits < 8:  # noqa: ASYNC110 - the store has no event
            await asyncio.sleep(0.01)
        before = store.commits
        for _ in range(3):
            writer.write(encoded("DBSIZE"))
            assert await reader.readline() == b":1\r\n"
        for each in (writer, *flooders):
            each.transport.abort()
        assert store.commits - before <= 6

    on_slow_disk(tmp_path, work)


def test_pipelined_counters_do_not_starve_an_http_read_that_waits_for_the_disk(tmp_path: Path) -> None:
    async def work(store: SlowStore, port: int) -> None:
        flooders = [(await asyncio.open_connection("127.0.0.1", port))[1] for _ in range(20)]
        for number, flooder in enumerate(flooders):
            flooder.write(encoded("INCR", number) * 20_000)
        while store.commits < 4:  # noqa: ASYNC110 - the store has no event
            await asyncio.sleep(0.01)
        before = store.commits
        for _ in range(3):
            while not store.node.is_syncing():  # noqa: ASYNC110
                await asyncio.sleep(0.001)
            await store.node.read("0", None)
        for flooder in flooders:
            flooder.transport.abort()
        assert store.commits - before <= 6

    on_slow_disk(tmp_path, work)


def test_a_long_read_sleeps_until_its_snapshot_is_durable(tmp_path: Path) -> None:
    async def work(store: SlowStore, port: int) -> None:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        store.gate = threading.Event()
        writer.write(encoded("SET", "k", "new"))
        await until(lambda: store.node.replica.read_local("k"))
        pauses, seen = [], []

        def task():
            view = View(store.node, store.node.names.databases[0])
            for pause in view.read_many([b"k"], lambda rows: seen.append((rows[0].value, store.durable))):
                pauses.append(pause)
                store.gate.set()
                yield pause

        await store.node.tasks.run(task())
        assert (seen, len(pauses)) == ([(b"new", b"new")], 2)
        await reader.readline()
        writer.close()

    on_slow_disk(tmp_path, work)


@pytest.mark.parametrize("kind", ["stream", "count"])
def test_a_listing_from_a_snapshot_waits_until_its_version_is_on_the_disk(tmp_path: Path, kind: str) -> None:
    """A write may commit between the check of the read level and the snapshot."""

    async def work(store: SlowStore, port: int) -> None:
        listings, log = store.node.listings, store.node.replica.log
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(encoded("MSET", *range(2 * COUNTED_KEYS + 2)))
        await reader.readline()
        await listings.sort_keys()
        store.gate, durable = threading.Event(), log.trusted
        writer.write(encoded("SET", "k", "v"))
        await until(lambda: log.trusted > durable)
        listing = asyncio.create_task(
            listings.stream(Selection("", "", 0)) if kind == "stream" else listings.count("", 0)
        )
        early, _ = await asyncio.wait([listing], timeout=0.2)
        store.gate.set()
        assert (await listing)[1] > durable
        await reader.readline()
        writer.close()
        assert not early

    on_slow_disk(tmp_path, work)
