"""Conditions in a batch, reads of several keys, and deletes by prefix, against real nodes."""

from contextlib import closing
from datetime import timedelta

import pytest

from retinue import AsyncClient, Client
from retinue.client.exchange import NotSent
from retinue.errors import (
    BadRequest,
    ConditionFailed,
    InvalidValue,
    KeyNotFound,
    QuorumTimeout,
    TooLarge,
    Unreachable,
    WrongType,
)
from tests.client.test_counters import lose_first_write_response
from tests.server.resp.serving import Raw
from tests.serving import Cluster
from tests.waiting import in_loop, wait_until


def fill(client, prefix, count):
    for start in range(0, count, 1000):
        client.batch({f"{prefix}{number:05}": number for number in range(start, min(start + 1000, count))})


# --- puts, deletes and TTLs ---


def test_a_batch_replaces_a_folder(client):
    fill(client, "flags/", 1000)
    new = {f"flags/{number:05}": "new" for number in range(0, 1000, 2)}
    client.batch(new, deletes=[item.key for item in client.scan("flags/")])
    assert {item.key: item.value for item in client.scan("flags/")} == new


def test_each_key_of_a_batch_may_have_its_own_ttl(client):
    client.put("balance", 0, ttl=600)
    client.batch({"balance": 1, "a": 1, "b": b"\xff", "c": 1}, ttl={"a": 600, "b": timedelta(seconds=900), "c": None})
    balance, a, b, c = (item.expires_ms for item in client.get_many(["balance", "a", "b", "c"]))
    assert (balance, b - a, c) == (None, 300_000, None)


@pytest.mark.parametrize(
    ("ttl", "cause"), [({"gone": 60}, "'gone', which the batch does not store"), ({"a": 0}, "'a' has a wrong TTL")]
)
def test_a_wrong_ttl_of_a_batch_names_its_key(client, ttl, cause):
    with pytest.raises(BadRequest, match=cause):
        client.batch({"a": 1}, deletes=["gone"], ttl=ttl)
    assert client.get("a") is None


# --- conditions ---


@pytest.mark.parametrize("db", [0, 2])
def test_a_batch_has_conditions_on_any_keys_and_names_the_one_that_fails(leader, db):
    with Client(leader.http.url, db=db) as client:
        versions = {"written": client.put("written", 1).version, "read": client.put("read", 1).etag, "absent": 0}
        for key in versions:
            with pytest.raises(ConditionFailed, match=repr(key)) as failed:
                client.batch({"written": 2}, if_versions=versions | {key: 99})
            item = client.get(key)
            assert (failed.value.fields["key"], failed.value.fields["current"]) == (key, item.version if item else 0)
        assert client.get("written").value == 1
        client.batch({"written": 2}, if_versions=versions, ttl=600)
        assert {item.key: item.value for item in client.scan()} == {"read": 1, "written": 2}


def test_the_retry_of_a_conditional_batch_gets_its_receipt(client):
    lose_first_write_response(client)
    assert client.batch({"a": 1}, if_versions={"a": 0}).answer["replayed"]


def test_the_failure_of_a_retried_batch_is_final(leader):
    body, headers = {"writes": [{"key": "a", "value": 1}], "if_versions": {"a": 0, "b": 0}}, {"Idempotency-Key": "id"}
    leader("PUT", "/kv/b", b"taken")
    failure = leader("POST", "/batch", body, headers | {"Retinue-Retry": "true"}).json()
    assert (failure["key"], failure["final"]) == ("b", True)
    leader("DELETE", "/kv/b")
    assert leader("POST", "/batch", body, headers).status == 412


def test_a_batch_does_not_turn_a_collection_into_json(leader, client):
    with closing(Raw(leader.resp.port)) as redis:
        redis("HSET", "h", "a", "1")
    item = client.get("h")
    with pytest.raises(WrongType, match="'h'"):
        client.batch({"other": 1, "h": item.value}, if_versions={"other": 0, "h": item.version})
    assert client.batch({"other": {}}, if_versions={"h": item.version}).committed


@pytest.mark.parametrize(
    "versions", [{"a": None}, ["a"], {"a": 1.5}, {"a": -1}, {"": 0}, dict.fromkeys(map(str, range(1001)), 0)]
)
def test_bad_conditions_are_refused(client, versions):
    with pytest.raises(BadRequest):
        client.batch({"a": 1}, if_versions=versions)
    assert client.get("a") is None


def test_version_0_means_absent_everywhere(leader, client):
    for call in lambda: client.delete("k", if_version=0), lambda: client.renew("k", 60, if_version=0):
        with pytest.raises(KeyNotFound):
            call()
    assert client.delete("k", if_version=0, missing_ok=True) is None
    client.put("k", 1, if_version=0)
    for call in client.put, client.renew, lambda key, _, **condition: client.delete(key, **condition):
        with pytest.raises(ConditionFailed):
            call("k", 60, if_version=0)
    assert [leader("PUT", "/kv/new", b"v", {"If-Match": '"0"'}).status for _ in range(2)] == [200, 412]


# --- reads ---


def test_get_many_gives_what_get_gives(leader, client):
    with closing(Raw(leader.resp.port)) as redis:
        redis("HSET", "hash", "a", "1")
    client.batch({"text": "a", "bytes": b"a", "null": None}, ttl=600)
    client.put("expired", 1, ttl=0.001)
    wait_until(lambda: client.get("expired") is None)
    keys = ["text", "absent", "hash", "bytes", "null", "expired", "text"]

    def shown(items):
        return [item and (repr(item), item.etag) for item in items]

    assert shown(client.get_many(iter(keys))) == shown(map(client.get, keys))
    assert client.get_many([]) == []


def test_get_many_has_limits(start_leader):
    with Client(start_leader(batch_limit=3, batch_limit_bytes=2048, value_limit_bytes=1024).http.url) as client:
        client.put("k", "v" * 1000)
        with pytest.raises(InvalidValue, match="at most 3 keys"):
            client.get_many(list("abcd"))
        with pytest.raises(TooLarge, match="fewer keys"):
            client.get_many(["k"] * 3)


def test_get_many_shows_no_uncommitted_write_and_follows_the_session(host):
    cluster = Cluster(host, failover_ms=0, write_quorum=1)
    urls = [cluster.url(1), cluster.url(0)]
    with Client(urls, read="session") as client:
        with cluster.holding_back(cluster.followers[0]):
            client.batch({"a": 1, "b": 1})
            assert client.get_many(["a", "b"], read="local") == [None, None]
            assert [item.value for item in client.get_many(["a", "b"])] == [1, 1]
        with cluster.holding_back(), Client(cluster.url(0)) as direct:
            direct.put("a", 2, w=0)
            assert [item.value for item in direct.get_many(["a", "b"], read="local")] == [1, 1]
    cluster.stop()


def test_a_lost_response_of_get_many_is_no_unknown_outcome(leader):
    with Client(leader.http.url, retry=False) as client:
        lose_first_write_response(client)
        with pytest.raises(Unreachable):
            client.get_many(["a"])


def test_a_scan_refuses_none_as_its_start(client):
    with pytest.raises(BadRequest, match='after=""'):
        client.scan(after=None)


# --- deletes ---


def test_a_missing_key_may_be_accepted(client):
    client.put("k", 1)
    assert client.delete("k", missing_ok=True).committed
    assert client.delete("k", missing_ok=True) is None
    with pytest.raises(ConditionFailed):
        client.delete("k", if_version=1, missing_ok=True)


@pytest.mark.parametrize("count", [0, 1, 1000, 2001])
def test_a_prefix_is_deleted_once(leader, client, count):
    with Client(leader.http.url, db=1) as other:
        fill(other, "p/", count)
        other.batch({"p": 1, "p0": 1})
        client.put("p/of-database-0", 1)
        assert other.request("GET", "/count?prefix=p/")["count"] == count
        lose_first_write_response(other)
        assert other.delete_prefix("p/", request_id="x" * 255) == count
        other.put("p/later", 1)
        assert other.delete_prefix("p/", request_id="x" * 255) == count
        assert [item.key for item in other.scan()] == ["p", "p/later", "p0"]
    assert len(client.scan()) == 1


def test_a_delete_that_fails_halfway_says_so_and_can_be_finished(leader):
    with Client(leader.http.url, retry=False) as client:
        fill(client, "p/", 1500)
        send, requests = client._connections.send, []

        def failing(request):
            requests.append(request)
            if len(requests) == 2:
                raise NotSent("Connection refused")
            return send(request)

        client._connections.send = failing
        with pytest.raises(QuorumTimeout, match="at least 1000"):
            client.delete_prefix("p/", request_id="id")
        assert (client.delete_prefix("p/", request_id="id"), len(client.scan())) == (1500, 0)


def test_no_request_deletes_all_keys_by_mistake(leader, client):
    client.put("k", 1)
    for prefix in "", None:
        with pytest.raises(BadRequest, match="empty"):
            client.delete_prefix(prefix)
    for path in "/kv", "/kv/", "/kv?prefix=", "/kv?db=0", "/kv?prefix=k&limit=0", "/kv?prefix=k&dry_run=1":
        assert leader("DELETE", path).status == 400, path
    assert leader("DELETE", "/kv?prefix=k", None, {"If-Match": '"7"'}).status == 400
    assert client.get("k").value == 1


@in_loop
async def test_the_asyncio_client_has_the_same_calls(leader):
    async with AsyncClient(leader.http.url) as client:
        await client.batch({"p/a": "1", "p/b": 2}, if_versions={"p/a": 0})
        assert [item.value for item in await client.get_many(["p/a", "p/b"], type=int)] == [1, 2]
        assert await client.delete_prefix("p/") == 2
        assert await client.delete("p/a", missing_ok=True) is None
