"""A replica does not show a write yet, and the cure."""

import redis

import retinue


def test_a_replica_shows_the_old_name(retinue_cluster):
    replica = retinue_cluster.followers[0]
    with redis.from_url(retinue_cluster.redis_url) as writer, redis.from_url(replica.redis_url) as reader:
        writer.set("name", "old")
        replica.hold_back()
        writer.set("name", "new")
        assert reader.get("name") == b"old"  # every time

        replica.release()
        assert reader.get("name") == b"new"


def test_a_client_reads_the_newest_value(retinue_cluster):
    replica = retinue_cluster.followers[0]
    replica.hold_back()
    with retinue.Client([replica.url, *retinue_cluster.urls]) as client:  # The replica is its first address.
        client.put("name", "new")
        assert client.get("name", read="local") is None
        assert client.get("name").value == "new"  # from the leader
