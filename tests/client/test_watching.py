"""Watches of both clients on real nodes: current keys, changes, and resuming after a disconnect."""

import asyncio
from collections.abc import Callable, Generator, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from typing import Any

import pytest
import uvloop

from retinue import AsyncClient, Client
from retinue.client.watching import KeyChange
from retinue.errors import Compacted, Conflict, Unreachable
from tests.serving import Cluster, Host, Served, StartLeader, lone_leader
from tests.waiting import wait_until

Watch = Callable[..., Generator[KeyChange]]


def watch(nodes: str, prefix: str = "", *, since: int | None = None, timeout_s: float = 10) -> Generator[KeyChange]:
    with Client(nodes, timeout_s=timeout_s) as client:
        yield from client.watch(prefix, since=since)


def watch_in_loop(
    nodes: str, prefix: str = "", *, since: int | None = None, timeout_s: float = 10
) -> Generator[KeyChange]:
    """Like `watch` with `AsyncClient`, whose loop runs only while the next change is awaited."""
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        client = AsyncClient(nodes, timeout_s=timeout_s)
        changes = client.watch(prefix, since=since)

        async def next_change() -> KeyChange:
            return await anext(changes)

        try:
            while True:
                yield runner.run(next_change())
        finally:
            runner.run(changes.aclose())
            runner.run(client.close())


@pytest.fixture(params=[watch, watch_in_loop], ids=["blocking", "asynchronous"])
def start_watch(request: pytest.FixtureRequest) -> Iterator[Watch]:
    """Starts a watch, with either client, that ends with the test."""
    with ExitStack() as stack:
        yield lambda *nodes, **options: stack.enter_context(closing(request.param(*nodes, **options)))


def summary(change: KeyChange) -> tuple[str, Any, int]:
    """Key, value and version; the value of a deleted key is "deleted"."""
    return change.key, "deleted" if change.deleted else change.value, change.version


def put(served: Served, key: str, value: object) -> int:
    version: int = served("PUT", f"/kv/{key}", {"value": value}).checked().json_object["version"]
    return version


@pytest.fixture
def own_cluster(host: Host) -> Iterator[Cluster]:
    started = Cluster(host, log_retention=20, write_quorum=1)
    yield started
    started.stop()


def test_current_keys_and_then_each_change(start_leader: StartLeader, start_watch: Watch) -> None:
    leader = start_leader()
    first, second = put(leader, "a/1", 1), put(leader, "a/2", {"x": None})
    put(leader, "b", 1)
    changes = start_watch(leader.http.url, "a/")
    assert [summary(next(changes)) for _ in range(2)] == [("a/1", 1, first), ("a/2", {"x": None}, second)]
    leader("PUT", "/kv/a/1", b"\xff\x00")
    leader("POST", "/batch", {"writes": [{"key": "a/3", "value": "x" * 100_000}, {"key": "a/2", "delete": True}]})
    assert [summary(next(changes)) for _ in range(3)] == [
        ("a/1", b"\xff\x00", second + 2),
        ("a/3", "x" * 100_000, second + 3),
        ("a/2", "deleted", second + 3),
    ]
    changes.close()
    wait_until(lambda: put(leader, "a/1", 1) and leader("GET", "/status").json()["watchers"] == 0)


def test_a_watch_resumes_on_another_node(own_cluster: Cluster, start_watch: Watch) -> None:
    leader, first, second = own_cluster.leader, *own_cluster.followers
    before = put(leader, "k", 0)
    changes = start_watch(f"{first.http.url},{second.http.url}", since=before)
    versions = [put(leader, "k", 1)]
    assert next(changes).version == versions[0]
    assert first("GET", "/status").json()["watchers"] == 1
    own_cluster.host.stop(first)
    versions = [put(leader, "k", number) for number in range(2, 5)]
    assert [summary(next(changes)) for _ in range(3)] == [("k", n, v) for n, v in zip((2, 3, 4), versions, strict=True)]
    assert second("GET", "/status").json()["watchers"] == 1


def test_a_watch_leaves_a_partitioned_node(own_cluster: Cluster, start_watch: Watch) -> None:
    leader, first, second = own_cluster.leader, *own_cluster.followers
    version = put(leader, "k", 1)
    changes = start_watch(f"{first.http.url},{second.http.url}", since=version - 1)
    assert next(changes).version == version
    first("PATCH", "/config", {"cut": ["leader", "follower2"]}).checked()
    version = put(leader, "k", 2)
    assert summary(next(changes)) == ("k", 2, version)


def test_a_watch_relists_after_compaction(own_cluster: Cluster, start_watch: Watch) -> None:
    leader, follower, _ = own_cluster.leader, *own_cluster.followers
    before = {key: put(leader, key, 0) for key in ("changed", "deleted", "same")}
    nodes = f"{follower.http.url},{leader.http.url}"
    wait_until(lambda: follower("GET", "/kv/same").status == 200)
    changes, only_changes = start_watch(nodes), start_watch(nodes, since=before["same"])
    assert {key: version for key, _, version in (summary(next(changes)) for _ in range(3))} == before
    reached = put(leader, "changed", 1)
    assert [summary(next(each)) for each in (changes, only_changes)] == [("changed", 1, reached)] * 2
    own_cluster.host.stop(follower)
    leader("DELETE", "/kv/deleted")
    for number in range(60):
        last = put(leader, "changed", number)
    added = put(leader, "new", 1)
    wait_until(lambda: leader("GET", "/status").json()["floor"] > last - 40)
    found = [summary(next(changes)) for _ in range(3)]
    assert found == [("deleted", "deleted", reached), ("changed", 59, last), ("new", 1, added)]
    next_version = put(leader, "same", 1)
    assert summary(next(changes)) == ("same", 1, next_version)
    with pytest.raises(Compacted, match="list the keys again"):
        next(only_changes)


def test_a_watch_that_cannot_begin_raises(host: Host, start_watch: Watch) -> None:
    leader = lone_leader(host)
    with pytest.raises(Conflict):
        next(start_watch(leader.http.url, since=10_000))
    host.stop(leader)
    for since in (None, 1):
        with pytest.raises(Unreachable):
            next(start_watch(leader.http.url, since=since, timeout_s=0.2))


@pytest.mark.main
@pytest.mark.parametrize("other_writes", [0, 30], ids=["within the history", "beyond the history"])
def test_a_watch_outlasts_an_outage_and_yields_what_it_has_missed(nodes, start_watch, caplog, other_writes) -> None:
    settings = {"followers": (), "write_quorum": 0, "log_retention": 20}
    nodes.start(0, **settings)
    for key in ("a/1", "a/2"):
        put(nodes[0], key, "old")
    changes, port = start_watch(nodes.url(0), "a/", timeout_s=0.2), nodes.ports[0]
    assert [next(changes).key for _ in range(2)] == ["a/1", "a/2"]
    nodes.stop()

    def write_elsewhere_and_return() -> None:
        wait_until(lambda: "A watch may be out of date" in caplog.text)
        del nodes.ports[0]
        nodes.start(0, **settings)
        with Client(nodes.url(0)) as client:
            client.delete("a/1")
            client.put("a/2", "new")
            for number in range(other_writes):
                client.put("other", number)
        nodes.stop()
        nodes.ports[0] = port
        nodes.start(0, **settings)

    with ThreadPoolExecutor() as pool:
        outage = pool.submit(write_elsewhere_and_return)
        assert [summary(next(changes))[:2] for _ in range(2)] == [("a/1", "deleted"), ("a/2", "new")]
        outage.result()


def test_an_outage_does_not_outlast_the_timeout_of_a_watch(host: Host) -> None:
    leader = lone_leader(host)
    put(leader, "k", 1)
    with Client(leader.http.url, retry=False) as client:
        changes = client.watch(timeout=0.5)
        assert next(changes).key == "k"
        host.stop(leader)
        assert list(changes) == []


@pytest.mark.main
def test_the_first_listing_has_the_read_level_of_the_client(own_cluster: Cluster) -> None:
    leader, follower = own_cluster.leader, own_cluster.followers[0]
    put(leader, "flag", "old")
    own_cluster.wait_until_trusted()
    with own_cluster.holding_back(follower):
        put(leader, "flag", "new")
        for options, value in ({}, "new"), ({"read": "strong"}, "new"), ({"read": "local"}, "old"):
            with Client([follower.http.url, leader.http.url], **options) as client:
                assert [change.value for change in client.watch(timeout=0)] == [value]


def test_closing_a_client_ends_its_watches(start_leader: StartLeader, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("retinue.node.watches.BOOKMARK_S", 0.1)
    leader = start_leader()
    put(leader, "k", 1)
    client = Client(leader.http.url)
    changes = client.watch()
    assert next(changes).key == "k"
    client.close()
    assert list(changes) == []
