"""Conformance to RFC 9110, the Idempotency-Key draft and Prometheus conventions."""

import pytest
from prometheus_client.parser import text_string_to_metric_families

from retinue.core.entries import Change, Encoding, Kind
from tests.serving import Cluster, Host, Served


def test_a_partial_put_is_refused(alone: Served) -> None:
    alone("PUT", "/kv/whole", b"0123456789")
    refused = alone("PUT", "/kv/whole", b"56789", {"Content-Range": "bytes 5-9/10"})
    assert (refused.status, refused.json()["outcome"]) == (400, "not_written")
    assert alone("GET", "/kv/whole").json()["value"] == "0123456789"


def test_a_read_honours_if_match(alone: Served) -> None:
    old, new = (alone("PUT", "/kv/matched", value).headers["ETag"] for value in (b"old", b"new"))
    statuses = [alone("GET", "/kv/matched", headers={"If-Match": tag}).status for tag in (new, "*", f"{old}, {new}")]
    assert statuses == [200, 200, 200]
    refused = alone("GET", "/kv/matched", headers={"If-Match": old, "If-None-Match": new})
    assert (refused.status, refused.headers["ETag"]) == (412, new)
    assert alone("GET", "/kv/never-written", headers={"If-Match": old}).status == 404


def test_negotiated_responses_vary_by_accept(alone: Served) -> None:
    tag = alone("PUT", "/kv/varies", b"v").headers["ETag"]
    for path, headers in (
        ("/kv/varies", {}),
        ("/kv/varies", {"Accept": "application/octet-stream"}),
        ("/kv/varies", {"If-None-Match": tag}),
        ("/kv?limit=1", {}),
        ("/kv?limit=1", {"Accept": "application/x-ndjson"}),
    ):
        assert alone("GET", path, headers=headers).headers["Vary"] == "accept"


@pytest.mark.parametrize(("first", "retry"), [('"id1"', "id1"), ("id2", '"id2"'), ('a"b\\c', r'"a\"b\\c"')])
def test_an_idempotency_key_may_be_quoted(alone: Served, first: str, retry: str) -> None:
    written, again = (alone("PUT", "/kv/once", b"v", {"Idempotency-Key": key}).json() for key in (first, retry))
    assert (again["version"], again.get("replayed")) == (written["version"], True)


def test_both_spellings_that_a_release_stored_keep_their_writes(host: Host, alone: Served) -> None:
    change = Change(Kind.PUT, "twice", b"v", Encoding.RAW)
    stored = {key: host.run(alone.node.write((change,), request_id=key)).result.version for key in ('"old"', "old")}
    assert len(set(stored.values())) == 2
    assert {
        key: alone("PUT", "/kv/twice", b"v", {"Idempotency-Key": key}).json()["version"] for key in stored
    } == stored


def test_metrics_have_base_units_and_a_counter_of_leaders(cluster: Cluster) -> None:
    cluster.leader("PUT", "/kv/measured", b"v")
    leader, follower = (
        {family.name: family for family in text_string_to_metric_families(node("GET", "/metrics").body.decode())}
        for node in (cluster.leader, cluster.followers[0])
    )
    for families, name in ((follower, "lag"), (leader, "follower_lag"), (leader, "follower_ack")):
        assert families[f"retinue_{name}_seconds"].samples
    assert leader["retinue_leader_changes_seen"].type == "counter"
