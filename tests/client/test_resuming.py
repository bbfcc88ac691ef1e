"""A program stops after any change of a watch, and resumes from that change's version."""

import asyncio
from collections.abc import Iterator
from contextlib import closing
from itertools import islice

import pytest

from retinue import AsyncClient, Client
from retinue.client.blocking import watch_from_now
from retinue.client.watching import KeyChange
from retinue.errors import Compacted
from tests.manual import code_blocks, marked_part
from tests.server.resp.serving import Raw, encoded
from tests.serving import Served, StartLeader
from tests.waiting import wait_until

END = "a/end"


@pytest.fixture
def leader(start_leader: StartLeader) -> Served:
    return start_leader(log_retention=20)


@pytest.fixture
def client(leader: Served) -> Iterator[Client]:
    with Client(leader.http.url) as made:
        yield made


def blocking(url: str, **options) -> list[KeyChange]:
    changes = []
    with Client(url) as client:
        for change in client.watch("a/", timeout=20, **options):
            if change.key == END:
                return changes
            changes.append(change)
    raise AssertionError("the watch missed the last key")


def asynchronous(url: str, **options) -> list[KeyChange]:
    async def collect() -> list[KeyChange]:
        changes = []
        async with AsyncClient(url) as client:
            async for change in client.watch("a/", timeout=20, **options):
                if change.key == END:
                    return changes
                changes.append(change)
        raise AssertionError("the watch missed the last key")

    return asyncio.run(collect())


@pytest.fixture(params=[blocking, asynchronous])
def until_end(request: pytest.FixtureRequest, leader: Served):
    """Returns what a new client's watch yields before the key `END`."""
    return lambda **options: request.param(leader.http.url, **options)


def keys(changes) -> str:
    """The last letters of the keys; a deletion is in upper case."""
    return "".join(change.key[-1].upper() if change.deleted else change.key[-1] for change in changes)


def outlast_history(client: Client) -> None:
    for number in range(25):
        client.put("other", number)


@pytest.mark.main
def test_a_watch_resumes_from_any_change_without_a_gap(client: Client, until_end) -> None:
    start = client.put("a/a", 1).version
    client.batch({"a/b": 1, "a/c": 1}, ["a/a"])
    client.batch({"a/d": 1, "other": 1})
    client.delete("a/b")
    client.put(END, 1)
    changes = until_end(since=start)
    assert keys(changes) == "bcAdB"
    assert [keys(until_end(since=change.version)) for change in changes] == ["bcAdB"] * 3 + ["B", ""]


@pytest.mark.main
def test_a_watch_resumes_from_any_initial_key_without_a_gap(client: Client, until_end) -> None:
    client.put("a/d", 1)
    client.batch({"a/b": 1, "a/c": 1})
    client.put("a/a", 1)
    client.put(END, 1)
    listed = until_end()
    assert keys(listed) == "dbca"
    assert [keys(until_end(since=change.version)) for change in listed] == ["bca"] * 3 + [""]


def test_the_reconnects_of_a_resumed_watch_repeat_nothing(nodes) -> None:
    nodes.start(0, followers=(), write_quorum=0)
    with Client(nodes.url(0)) as client:
        since = client.batch({"a/a": 1, "a/b": 1}).version
        with closing(client.watch("a/", since=since)) as changes:
            assert keys(islice(changes, 2)) == "ab"
            nodes.stop()
            nodes.start(0, followers=(), write_quorum=0)
            client.put("a/c", 1)
            assert keys(islice(changes, 1)) == "c"


def test_no_difference_of_a_second_listing_is_a_position_with_a_gap(nodes) -> None:
    settings = {"followers": (), "write_quorum": 0, "log_retention": 20}
    nodes.start(0, **settings)
    listings: list[int] = []
    with Client(nodes.url(0)) as client, closing(client.watch("a/", on_listed=listings.append)) as changes:
        client.batch({"a/a": 1, "a/b": 1})
        assert keys(islice(changes, 2)) == "ab"
        nodes.stop()
        nodes.start(0, **settings)
        client.batch({}, ["a/a", "a/b"])
        outlast_history(client)
        client.put("a/d", 1)
        last = client.put("a/c", 1).version
        differences = list(islice(changes, 4))
        assert keys(differences) == "ABdc"
        client.put(END, 1)
        assert (next(changes).key, listings[1:]) == (END, [last])
    for change in differences[:2]:
        with pytest.raises(Compacted):
            blocking(nodes.url(0), since=change.version)
    assert keys(blocking(nodes.url(0), since=differences[2].version)) == "c"


@pytest.mark.main
@pytest.mark.parametrize("initial", ["", "ab"])
def test_the_end_of_the_initial_keys_is_a_position_even_if_they_are_old(client: Client, until_end, initial) -> None:
    for letter in initial:
        client.put(f"a/{letter}", 1)
    outlast_history(client)
    positions: list[int] = []

    def on_listed(version: int) -> None:
        positions.append(version)
        client.put("a/c", 1)
        client.put(END, 1)

    assert keys(until_end(on_listed=on_listed)) == f"{initial}c"
    (position,) = positions
    assert keys(until_end(since=position, on_listed=pytest.fail)) == "c"


def test_on_listed_is_awaited_after_the_last_initial_key(client: Client, leader: Served) -> None:
    version, seen = client.batch({"a": 1, "b": 1}).version, []

    async def on_listed(position: int) -> None:
        await asyncio.sleep(0)
        seen.append(position)

    async def count_calls_before_each_key() -> list[int]:
        async with AsyncClient(leader.http.url) as watcher:
            return [len(seen) async for _ in watcher.watch(timeout=0, on_listed=on_listed)]

    assert (asyncio.run(count_calls_before_each_key()), seen) == ([0, 0], [version])


def test_only_the_versions_in_the_history_are_positions(client: Client, leader: Served, until_end) -> None:
    versions = [client.batch({f"a/{number}a": 1, f"a/{number}b": 1}).version for number in range(25)]
    oldest = client.put(END, 1).version - 20
    wait_until(lambda: leader("GET", "/status").json()["floor"] >= oldest - 1, "the log is truncated")
    assert len(until_end(since=oldest)) == 2 * (versions[-1] - oldest + 1)
    with pytest.raises(Compacted):
        until_end(since=oldest - 1)


@pytest.mark.main
def test_a_watch_that_resumes_at_a_snapshot_skips_no_deletion(nodes) -> None:
    nodes.settings["history_s"] = 1
    nodes.start(1, 0)
    with Client(nodes.url(0)) as client:
        client.put("a/a", 1)
        version = client.batch({"a/b": 1}, ["a/a"]).version
        wait_until(lambda: nodes.status(0)["floor"] == version - 1)
        nodes.start(2)
        wait_until(lambda: nodes.status(2)["floor"] == version)
    with Client([nodes.url(2), nodes.url(0)]) as client:
        assert keys(islice(client.watch("a/", since=version), 2)) == "bA"
    for watch in (blocking, asynchronous):
        with pytest.raises(Compacted):
            watch(nodes.url(2), since=version)
    with Client(nodes.url(2)) as lister, Client(nodes.url(2)) as newcomer:
        watches = lister.watch("a/", since=lister.scan().version), watch_from_now(newcomer, "a/")
        lister.put("a/c", 1)
        assert [keys(islice(watch, count)) for watch, count in zip(watches, (3, 1), strict=True)] == ["bAc", "c"]


def test_a_watch_begins_at_a_flush_that_is_too_large_to_report(client: Client, leader: Served) -> None:
    for batch in range(11):
        before = client.batch({f"a/{batch}/{number}": 1 for number in range(1000)}).version
    with closing(Raw(leader.resp.port)) as redis:
        redis.send(encoded("FLUSHALL"))
        assert redis.line() == b"+OK"
    version = client.scan("a/").version
    client.put(END, 1)
    assert blocking(leader.http.url, since=version) == []
    with pytest.raises(Compacted):
        blocking(leader.http.url, since=before)


def test_the_loop_of_the_manual_survives_crashes_and_the_end_of_the_history(client: Client) -> None:
    names = {"client": client}
    exec(*code_blocks(marked_part("docs/reference/python.md", "resume"), "python"), names)
    client.batch({"orders/a": 1, "orders/b": 1, "orders/c": 1})
    handled: list[KeyChange] = []

    def crash_at_the_second(change: KeyChange) -> None:
        if handled:
            raise InterruptedError
        handled.append(change)

    with pytest.raises(InterruptedError):
        names["follow"](crash_at_the_second)
    names["follow"](handled.append)
    assert keys(handled) == "aabc"
    client.put("orders/d", 1)
    outlast_history(client)
    names["follow"](handled.append)
    names["follow"](handled.append)
    assert keys(handled) == "aabc" + "12abcd"
