"""Compatibility routes: the APIs that the five lab systems documented."""

import uuid
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.serving import Cluster, Served, wait_until


def fresh() -> str:
    return f"lab-{uuid.uuid4().hex}"


def test_write_read_dump(alone: Served) -> None:
    key = fresh() + " /\u00e9"
    receipt = alone("POST", "/write", {"key": key, "value": {"a": 1}}).json()
    assert receipt["replicated_to"] == 0
    version = receipt["version"]
    read = alone("GET", "/read?key=" + key.replace(" ", "+").replace("/", "%2F").replace("\u00e9", "%C3%A9")).json()
    assert (read["key"], read["value"], read["node"], read["version"]) == (key, {"a": 1}, "leader", version)
    for path in ("/dump", "/data"):
        assert alone("GET", path).json()[key] == {"value": {"a": 1}, "version": version}
    everything = alone("GET", "/all").json()
    assert everything["role"] == "leader"
    assert everything["data"][key] == {"value": {"a": 1}, "version": version}


@pytest.mark.parametrize("path", ["/set", "/write"])
@pytest.mark.parametrize("body", [{}, {"key": "a"}, {"value": 1}, {"key": "", "value": 1}, {"key": 5, "value": 1}, []])
def test_missing_fields_are_bad_requests(alone: Served, path: str, body: object) -> None:
    before = alone.last_version
    response = alone("POST", path, body)
    assert response.status == 400
    assert response.json()["outcome"] == "not_written"
    assert alone.last_version == before


@pytest.mark.parametrize("path", ["/set", "/write"])
def test_key_and_value_in_the_query(alone: Served, path: str) -> None:
    key = fresh()
    for sent, value in (("a+b%26%C3%A9", "a b&\u00e9"), ("", ""), ("null", "null"), ("1", "1")):
        assert alone("POST", f"{path}?key={key}&value={sent}&ttl=60&w=0").json()["expires_ms"]
        assert alone("GET", f"/get/{key}").json()["value"] == value
    before = alone.last_version
    for headers in ({"Origin": "http://example.org"}, {"Origin": "null"}, {"Sec-Fetch-Site": "cross-site"}):
        assert alone("POST", f"{path}?key={key}&value=x", None, headers).status == 403
    assert alone("GET", f"{path}?key={key}&value=x").status == 405
    for query in ("", "key=a", "value=1", "key=&value=1", "key=a&value=1&value=2", "key=a&value=1&ttl=0"):
        assert alone("POST", f"{path}?{query}").status == 400, query
    assert alone.last_version == before
    assert alone("POST", f"{path}?key=other&value=x", {"key": key, "value": 2}).json()["key"] == key


def test_unknown_fields_and_content_types_are_tolerated(alone: Served) -> None:
    key = fresh()
    for content_type in ("text/plain", "application/x-www-form-urlencoded", None):
        headers = {} if content_type is None else {"Content-Type": content_type}
        body = b'{"key": "%s", "value": null, "ttl": 5}' % key.encode()
        assert alone("POST", "/set", body, headers).status == 200
    assert alone("GET", f"/get/{key}").json()["value"] is None


def test_keys_with_lone_surrogates_are_refused(alone: Served) -> None:
    assert alone("POST", "/set", b'{"key": "\\ud800", "value": 1}').status == 422


def test_reading_without_a_key(alone: Served) -> None:
    assert alone("GET", "/read").status == 400
    assert alone("GET", "/read?key=").status == 400
    assert alone("GET", "/read?key=none-such").status == 404


def test_every_node_serves_reads_on_every_route(cluster: Cluster) -> None:
    key = fresh()
    receipt = cluster.leader("POST", "/set", {"key": key, "value": 1}).json()
    for node in (cluster.leader, *cluster.followers):
        assert node("GET", f"/kv/{key}?min_version={receipt['session']}").json()["value"] == 1
        assert node("GET", f"/get/{key}?min_version={receipt['session']}").json()["version"] == receipt["version"]
        assert node("GET", f"/read?key={key}").json()["value"] == 1
        for path in ("/dump", "/data"):
            assert node("GET", path).json()[key] == {"value": 1, "version": receipt["version"]}
        assert node("GET", "/all").json()["data"][key]["value"] == 1


def test_replicate_follows_the_rules_of_the_links(own_cluster: Cluster) -> None:
    leader, follower = own_cluster.leader, own_cluster.followers[0]
    version = leader("PUT", "/kv/a?w=all", {"value": "new"}).json()["version"]
    wait_until(lambda: follower.node.replica.log.trusted >= version)
    assert follower("POST", "/replicate", {"key": "a", "value": "old", "version": version}).status == 200
    assert follower("GET", "/kv/a").json()["value"] == "new"
    far = follower("POST", "/replicate", {"key": "a", "value": "x", "version": version + 1_000_000})
    assert (far.status, far.json()["outcome"]) == (409, "not_written")
    assert leader("POST", "/replicate", {"key": "a", "value": "x", "version": version}).status == 403
    ahead = follower("POST", "/replicate", {"key": "b", "value": [1], "version": version + 1})
    assert ahead.status == 200
    shown = follower("GET", "/kv/b").json()
    assert (shown["value"], shown["version"], shown["committed"]) == ([1], version + 1, False)


def test_replicate_without_a_version_takes_the_next_one(own_cluster: Cluster) -> None:
    follower = own_cluster.followers[0]
    last = own_cluster.leader("PUT", "/kv/a?w=all", {"value": "old"}).json()["version"]
    with ThreadPoolExecutor(8) as pool:
        responses = pool.map(lambda key: follower("POST", "/replicate", {"key": key, "value": key}), "abcdefgh")
    assert sorted(response.json()["version"] for response in responses) == list(range(last + 1, last + 9))
    assert "".join(follower("GET", f"/get/{key}").json()["value"] for key in "abcdefgh") == "abcdefgh"


def test_replicate_hides_no_later_write(own_cluster: Cluster) -> None:
    leader, follower = own_cluster.leader, own_cluster.followers[0]
    leader("PUT", "/kv/deleted?w=all", {"value": "old"})
    for version, key in enumerate(("put", "put", "batch", "deleted", "untouched"), 200):
        assert follower("POST", "/replicate", {"key": key, "value": "injected", "version": version}).status == 200
    assert follower("POST", "/replicate", {"key": "revived", "delete": True}).status == 200
    leader("PUT", "/kv/put?w=all", {"value": "new"})
    leader("POST", "/batch?w=all", {"writes": [{"key": key, "value": "new"} for key in ("batch", "revived")]})
    leader("DELETE", "/kv/deleted?w=all")
    values = {key: row["value"] for key, row in follower("GET", "/dump").json().items()}
    assert values == {"put": "new", "batch": "new", "revived": "new", "untouched": "injected"}


def test_an_injected_entry_does_not_acknowledge_the_leaders_write(own_cluster: Cluster) -> None:
    """The leader's entry takes a second to arrive; meanwhile a caller injects another value under its version."""
    leader, delay_ms = own_cluster.leader, 1000
    leader("PATCH", "/config", {"min_delay_ms": delay_ms, "max_delay_ms": delay_ms})
    version, epoch = leader.last_version + 1, leader.node.replica.epoch
    with ThreadPoolExecutor(1) as pool:
        written = pool.submit(leader, "PUT", "/kv/a", {"value": "true"})
        wait_until(lambda: leader.last_version == version)
        for follower in own_cluster.followers:
            false = {"key": "a", "value": "false", "version": version, "epoch": epoch}
            assert follower("POST", "/replicate", false).status == 200
        receipt = written.result().json()
    assert (receipt["version"], receipt["outcome"]) == (version, "committed")
    assert min(acknowledged["ms"] for acknowledged in receipt["acked_by"]) >= delay_ms
    assert [node("GET", "/kv/a").json()["value"] for node in own_cluster.followers] == ["true", "true"]


@pytest.mark.parametrize(
    ("body", "status"),
    [
        ({"key": "a", "version": 1}, 400),
        ({"value": 1, "version": 1}, 400),
        ({"key": "a", "value": 1, "version": 0}, 400),
        ({"key": "a", "value": 1, "version": True}, 400),
        ({"key": "a", "value": 1, "version": 1.5}, 400),
        ({"key": "a", "value": 1, "version": "1"}, 400),
        ({"key": "a", "value": 1, "version": 2**63}, 400),
        ({"key": "a", "value": 1, "version": 1, "delete": 1}, 400),
    ],
)
def test_bad_replicated_entries(cluster: Cluster, body: dict[str, object], status: int) -> None:
    assert cluster.followers[0]("POST", "/replicate", body).status == status
