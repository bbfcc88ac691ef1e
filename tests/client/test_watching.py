"""Both clients follow the keys of real nodes: what is there, each change, and what has changed while they were away."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Generator, Iterator
from contextlib import ExitStack, closing
from typing import Any

import pytest
import uvloop

from retinue import AsyncClient, Client
from retinue.client.watching import KeyChange
from retinue.errors import Compacted, Conflict, Unreachable
from tests.serving import Cluster, Host, Served, StartLeader, lone_leader
from tests.waiting import wait_until

Watch = Callable[..., Generator[KeyChange, None, None]]


def watch(
    nodes: str, prefix: str = "", *, since: int | None = None, timeout_s: float = 10
) -> Generator[KeyChange, None, None]:
    with Client(nodes, timeout_s=timeout_s) as client:
        yield from client.watch(prefix, since=since)


def watch_in_loop(
    nodes: str, prefix: str = "", *, since: int | None = None, timeout_s: float = 10
) -> Generator[KeyChange, None, None]:
    """The same with the other client, whose loop runs as long as the next change is waited for."""
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        client = AsyncClient(nodes, timeout_s=timeout_s)
        changes = client.watch(prefix, since=since)

        async def following() -> KeyChange:
            return await anext(changes)

        try:
            while True:
                yield runner.run(following())
        finally:
            runner.run(changes.aclose())
            runner.run(client.close())


@pytest.fixture(params=[watch, watch_in_loop], ids=["blocking", "asynchronous"])
def begin(request: pytest.FixtureRequest) -> Iterator[Watch]:
    """Begins a watch, with either client, that ends with the test."""
    with ExitStack() as begun:
        yield lambda *nodes, **how: begun.enter_context(closing(request.param(*nodes, **how)))


def shown(change: KeyChange) -> tuple[str, Any, int]:
    """Key, value and version; `deleted` in place of the value of a deleted key."""
    return change.key, "deleted" if change.deleted else change.value, change.version


def put(served: Served, key: str, value: object) -> int:
    version: int = served("PUT", f"/kv/{key}", {"value": value}).checked().told["version"]
    return version


@pytest.fixture
def own_cluster(host: Host) -> Iterator[Cluster]:
    started = Cluster(host, log_retention=20, write_quorum=1)
    yield started
    started.stop()


def test_every_key_as_it_is_and_then_each_change(start_leader: StartLeader, begin: Watch) -> None:
    leader = start_leader()
    first, second = put(leader, "a/1", 1), put(leader, "a/2", {"x": None})
    put(leader, "b", 1)
    changes = begin(leader.http.url, "a/")
    assert [shown(next(changes)) for _ in range(2)] == [("a/1", 1, first), ("a/2", {"x": None}, second)]
    leader("PUT", "/kv/a/1", b"\xff\x00")
    leader("POST", "/batch", {"writes": [{"key": "a/3", "value": "x" * 100_000}, {"key": "a/2", "delete": True}]})
    assert [shown(next(changes)) for _ in range(3)] == [
        ("a/1", b"\xff\x00", second + 2),
        ("a/3", "x" * 100_000, second + 3),
        ("a/2", "deleted", second + 3),
    ]
    changes.close()
    wait_until(lambda: put(leader, "a/1", 1) and leader("GET", "/status").json()["watchers"] == 0)


def test_a_watch_goes_on_at_another_node(own_cluster: Cluster, begin: Watch) -> None:
    leader, first, second = own_cluster.leader, *own_cluster.followers
    before = put(leader, "k", 0)
    changes = begin(f"{first.http.url},{second.http.url}", since=before)
    versions = [put(leader, "k", 1)]
    assert next(changes).version == versions[0]
    assert first("GET", "/status").json()["watchers"] == 1
    own_cluster.host.stop(first)
    versions = [put(leader, "k", number) for number in range(2, 5)]
    assert [shown(next(changes)) for _ in range(3)] == [("k", n, v) for n, v in zip((2, 3, 4), versions, strict=True)]
    assert second("GET", "/status").json()["watchers"] == 1


def test_a_watch_leaves_a_node_that_is_cut_off_from_the_others(own_cluster: Cluster, begin: Watch) -> None:
    leader, first, second = own_cluster.leader, *own_cluster.followers
    version = put(leader, "k", 1)
    changes = begin(f"{first.http.url},{second.http.url}", since=version - 1)
    assert next(changes).version == version
    first("PATCH", "/config", {"cut": ["leader", "follower2"]}).checked()
    version = put(leader, "k", 2)
    assert shown(next(changes)) == ("k", 2, version)


def test_what_changed_while_the_log_was_lost(own_cluster: Cluster, begin: Watch) -> None:
    leader, follower, _ = own_cluster.leader, *own_cluster.followers
    before = {key: put(leader, key, 0) for key in ("changed", "deleted", "same")}
    nodes = f"{follower.http.url},{leader.http.url}"
    wait_until(lambda: follower("GET", "/kv/same").status == 200)
    changes, only_changes = begin(nodes), begin(nodes, since=before["same"])
    assert {key: version for key, _, version in (shown(next(changes)) for _ in range(3))} == before
    last = put(leader, "changed", 1)
    assert [shown(next(each)) for each in (changes, only_changes)] == [("changed", 1, last)] * 2
    own_cluster.host.stop(follower)
    leader("DELETE", "/kv/deleted")
    for number in range(60):
        last = put(leader, "changed", number)
    added = put(leader, "new", 1)
    wait_until(lambda: leader("GET", "/status").json()["floor"] > last - 40)
    found = [shown(next(changes)) for _ in range(3)]
    assert found == [("deleted", "deleted", added), ("changed", 59, last), ("new", 1, added)]
    following = put(leader, "same", 1)
    assert shown(next(changes)) == ("same", 1, following)
    with pytest.raises(Compacted, match="list the keys again"):
        next(only_changes)


def test_what_cannot_be_watched_is_told(host: Host, begin: Watch) -> None:
    leader = lone_leader(host)
    with pytest.raises(Conflict):
        next(begin(leader.http.url, since=10_000))
    put(leader, "k", 1)
    changes = begin(leader.http.url, timeout_s=0.5)
    assert next(changes).key == "k"
    host.stop(leader)
    with pytest.raises(Unreachable):
        next(changes)


def test_closing_a_client_ends_its_watches(start_leader: StartLeader) -> None:
    leader = start_leader(idle_timeout_s=0.3)
    put(leader, "k", 1)
    client = Client(leader.http.url)
    changes = client.watch()
    assert next(changes).key == "k"
    client.close()
    assert list(changes) == []
