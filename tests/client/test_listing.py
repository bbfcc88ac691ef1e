"""A `scan` shows one version, whatever is written between its pages."""

import asyncio
import random
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from retinue import AsyncClient, Client
from retinue.errors import Compacted
from retinue.node import listings
from retinue.plumbing.clock import wall_ms
from tests.paging import LOG_RETENTION, client_with, outlast_history
from tests.server.resp.serving import Raw
from tests.serving import Cluster
from tests.waiting import wait_until

pytestmark = pytest.mark.main

KEYS = [f"a/{letter}" for letter in "bdfhj"]


@pytest.fixture
def leader(start_leader, monkeypatch):
    monkeypatch.setattr("retinue.client.listing.PAGE_SIZE", 2)
    return start_leader(log_retention=LOG_RETENTION)


client = client_with(KEYS)


def scan_with_pauses(client, *actions, prefix="a/", **options):
    """Scan, and perform the next action before each request that continues a listing."""
    waiting = list(actions)

    def send(request):
        if "since=" in request.path and waiting:
            waiting.pop(0)()
        return client._connections.send(request)

    listing = client._run(client._router.scan(prefix, **options), send)
    assert not waiting
    return listing


def values(listing):
    return [(item.key, item.value) for item in listing]


def test_later_pages_correct_the_earlier_ones(client, leader):
    listing = scan_with_pauses(
        client,
        lambda: client.batch({"a/a": 1, "a/b": 1, "a/j": 1, "a": 1, "b": 1}, ["a/d", "a/f"]),
        prefix="a/",
    )
    assert values(listing) == [("a/a", 1), ("a/b", 1), ("a/h", 0), ("a/j", 1)]
    assert (listing.version, listing.next) == (leader.last_version, None)


@pytest.mark.parametrize("db", [0, 3])
@pytest.mark.parametrize("prefix", ["", "a", "a/", "\x7f", "\U0010ffff", "absent"])
def test_a_reverse_listing_has_the_keys_of_its_database_from_the_highest_down(leader, db, prefix):
    with closing(Raw(leader.resp.port)) as redis, Client(leader.http.url, db=db) as client:
        for number in 0, 2, 3, 4:
            redis("SELECT", number), redis("SET", b"a/\xff", 1), redis("SET", f"a/{number}", 1)
        keys = ["a", "a/é", "a0", "\x7f", leader.node.names.mark + "0:x", "\x7f~", "\U0010ffff", "\U0010ffffz"]
        client.batch(dict.fromkeys(keys, 1))
        expected = sorted([key for key in [*keys, f"a/{db}"] if key.startswith(prefix)], reverse=True)
        assert [item.key for item in client.scan(prefix, reverse=True)] == expected
        for after in keys:
            listing = client.scan(prefix, after=after, limit=3, reverse=True)
            below = [key for key in expected if key < after]
            assert ([item.key for item in listing], listing.next) == (below[:3], below[2] if below[3:] else None)


def test_a_parameter_for_the_reverse_order_is_not_ignored(leader):
    assert "GET /reversed" in leader("GET", "/kv?reverse=1").json()["detail"]


@pytest.mark.parametrize("route", ["kv", "reversed"])
@pytest.mark.parametrize("seed", range(20))
def test_a_listing_equals_one_page_of_its_version(client, leader, seed, route):
    rng, others = random.Random(seed), Client(leader.http.url, db=1)
    names = [f"a/{letter}" for letter in "abcdefghijklé😀"]
    after, limit = rng.choice(["", "a/c", "a/i"]), rng.choice([None, 1, 3, 5])
    reverse = route == "reversed"

    def send(request):
        changed = rng.sample(names, 5)
        client.batch(dict.fromkeys(changed[:3], rng.random()), changed[3:])
        others.put(rng.choice(names), "of another database")
        return client._connections.send(request)

    with others:
        listing = client._run(client._router.scan("a/", after=after, limit=limit, reverse=reverse), send)
    page = leader("GET", f"/{route}?prefix=a/&after={after}&limit={limit or 100}").json()
    assert values(listing) == [(item["key"], item["value"]) for item in page["items"]]
    assert listing.version == page["version"]
    assert listing.next == page["next"] or not client.scan("a/", after=listing.next, reverse=reverse).items


def test_values_that_expire_together_leave_a_listing_together(client, leader):
    leader.node.expiry.stop()
    expires_ms = client.batch(dict.fromkeys(KEYS, 1), ttl=0.3).expires_ms or client.get(KEYS[0]).expires_ms
    assert values(scan_with_pauses(client, lambda: wait_until(lambda: wall_ms() > expires_ms))) == []


def test_a_listing_that_outlives_the_history_begins_again(client):
    listing = scan_with_pauses(client, lambda: outlast_history(client, KEYS[0]), lambda: client.delete("a/d"))
    assert values(listing) == [("a/b", 24), ("a/f", 0), ("a/h", 0), ("a/j", 0)]


def test_a_listing_that_keeps_outliving_the_history_fails(client):
    with pytest.raises(Compacted, match="could not be listed at one version"):
        scan_with_pauses(client, *[lambda: outlast_history(client, KEYS[0])] * 3)


@pytest.mark.parametrize("bound", ["CHANGED_KEYS", "CHANGED_BYTES"])
def test_a_page_has_a_bound_on_its_changes(client, leader, monkeypatch, bound):
    monkeypatch.setattr(listings, bound, 1)
    since = leader.last_version
    client.batch({"a/b": "new", "a/d": "new"})
    for route in ("kv", "records"):
        assert leader("GET", f"/{route}?after=a/d&since={since}").status == 410


@pytest.mark.parametrize("further", [0, 11_000], ids=["that lists its keys", "too large for that"])
def test_a_flush_between_two_pages_empties_the_listing(client, leader, further):
    for start in range(0, further, 1000):
        client.batch(dict.fromkeys(map(str, range(start, start + 1000)), 0))
    with closing(Raw(leader.resp.port)) as redis:
        assert values(scan_with_pauses(client, lambda: redis("FLUSHALL"))) == []


@pytest.mark.parametrize(
    ("read", "reverse"), [("committed", False), ("session", False), ("local", False), ("committed", True)]
)
def test_a_listing_continues_on_the_next_leader(host, monkeypatch, read, reverse):
    monkeypatch.setattr("retinue.client.listing.PAGE_SIZE", 2)
    cluster = Cluster(host, write_quorum=1)
    urls = [cluster.url(number) for number in range(3)]

    def write_and_lose_the_leader():
        writer.batch({"a/b": 1, "a/j": -1})
        cluster.stop(0)

    with Client(urls) as writer, Client(urls, read=read) as reader:
        writer.batch(dict.fromkeys(KEYS, 0))
        listing = scan_with_pauses(reader, write_and_lose_the_leader, reverse=reverse)
    cluster.stop()
    found = [item.value for item in listing.items[:: -1 if reverse else 1]]
    assert found in ([1, 0, 0, 0, -1], *([[0] * 5] if read != "committed" else []))


def test_a_node_that_lags_behind_the_previous_page_serves_no_older_one(fast_forward):
    cluster = Cluster(fast_forward, failover_ms=0, write_quorum=1)
    with Client(cluster.url(0)) as writer:
        writer.batch(dict.fromkeys(KEYS, 0))
        cluster.wait_until_trusted()
        with cluster.holding_back(lagging := cluster.followers[0]):
            next_page = f"/kv?read=local&after=a/b&since={writer.batch(dict.fromkeys(KEYS, 1)).version}"
            fast_forward.speed_up(10)
            status = lagging("GET", next_page).status
    cluster.stop()
    assert status == 503


def test_both_clients_find_the_right_total_during_transfers(nodes):
    """The follower's log is on a disk, which it writes after it has applied an entry."""
    nodes.start(1, 2, 0)
    accounts, done = [f"account/{number:04}" for number in range(2500)], threading.Event()

    def transfer():
        while not done.is_set():
            payer, payee = writer.get_many(random.sample(accounts, 2))
            writer.batch({payer.key: payer.value - 1, payee.key: payee.value + 1})

    async def scan_in_loop():
        async with AsyncClient(nodes.url(0)) as client:
            return await client.scan("account/", reverse=True)

    with Client(nodes.url(0)) as writer, Client(nodes.url(1), read="local") as reader, ThreadPoolExecutor() as pool:
        for start in range(0, len(accounts), 500):
            loaded = writer.batch(dict.fromkeys(accounts[start : start + 500], 100)).version
        wait_until(lambda: nodes.status(1)["trusted"] >= loaded)
        transfers = pool.submit(transfer)
        try:
            found = [scan() for _ in range(8) for scan in (reader.scan, lambda: asyncio.run(scan_in_loop()))]
        finally:
            done.set()
        transfers.result()
    assert {sum(item.value for item in listing) for listing in found} == {250_000}
    assert len({listing.version for listing in found}) > 1
    assert [[item.key for item in listing] for listing in found[:2]] == [accounts, accounts[::-1]]
