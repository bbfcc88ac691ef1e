"""A `scan` or a `watch` with `type` gives each value that type, or raises an error that names the key."""

import asyncio
from contextlib import closing
from dataclasses import dataclass

import pytest

from retinue import AsyncClient
from retinue.errors import WrongType
from tests.client.test_listing import scan_with_pauses
from tests.server.resp.serving import Raw
from tests.waiting import wait_until

pytestmark = pytest.mark.main


@dataclass
class Order:
    cents: int


@pytest.fixture
def client(client):
    client.batch({"a/1": Order(1), "a/2": '{"cents": 2}', "other": "no order"})
    return client


@pytest.fixture(params=["Client", "AsyncClient"])
def read(request, leader, client):
    """Runs `scan` or `watch` of each client, and appends the items to a list."""

    async def in_loop(method, found, **options):
        async with AsyncClient(leader.http.url) as other:
            if method == "scan":
                found += await other.scan("a/", **options)
            else:
                async for change in other.watch("a/", **options):
                    found += [change]

    def reading(method, found, **options):
        if request.param == "Client":
            found += getattr(client, method)("a/", **options)
        else:
            asyncio.run(in_loop(method, found, **options))
        return [(item.key, item.value) for item in found]

    return reading


def test_the_values_have_the_type_and_a_deletion_has_none(client, read):
    orders = [("a/1", Order(1)), ("a/2", Order(2))]
    assert read("scan", [], type=Order, reverse=True) == orders[::-1]
    assert read("watch", [], type=Order, timeout=0.1) == orders
    since = client.put("other", 1).version
    client.batch({"a/3": Order(3)}, ["a/1"])
    assert read("watch", changes := [], type=Order, since=since, timeout=0.5) == [("a/3", Order(3)), ("a/1", None)]
    assert [change.deleted for change in changes] == [False, True]


@pytest.mark.parametrize("value_type", [Order, Order | None], ids=["Order", "optional"])
@pytest.mark.parametrize(
    ("command", "reason"), [(("SET", "a/3", '{"cents": "many"}'), "cents"), (("HSET", "a/3", "cents", 3), "is a hash")]
)
def test_a_value_that_does_not_fit_is_named_after_the_changes_before_it(
    leader, client, read, value_type, command, reason
):
    with closing(Raw(leader.resp.port)) as redis:
        redis(*command)
    client.put("a/4", Order(4))
    for method, options, earlier in ("scan", {}, 0), ("watch", {}, 2), ("watch", {"since": 0}, 2):
        with pytest.raises(WrongType, match=f"'a/3'.*{reason}") as raised:
            read(method, found := [], type=value_type, **options)
        assert (raised.value.fields["key"], len(found)) == ("a/3", earlier)
    wait_until(lambda: leader.node.watches.count == 0)


def test_only_the_values_of_the_listed_version_must_fit(client, monkeypatch):
    monkeypatch.setattr("retinue.client.listing.PAGE_SIZE", 2)
    client.put("a/0", "no order")
    listing = scan_with_pauses(client, lambda: client.put("a/0", Order(0)), value_type=Order)
    assert [item.value for item in listing] == [Order(0), Order(1), Order(2)]
