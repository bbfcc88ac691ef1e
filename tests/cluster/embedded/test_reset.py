"""The clients of an application that is built once, across the resets between tests."""

import asyncio

import pytest
import redis
import redis.asyncio

from retinue import LocalCluster, database_url
from tests.waiting import wait_until


@pytest.mark.slow(unless=["1-False", "1-True"])
@pytest.mark.parametrize("is_protected", [False, True])
@pytest.mark.parametrize("nodes", [1, 3])
def test_idle_connections_go_on_with_their_state(nodes, is_protected):
    """The event loop does not run between two calls, so the pool cannot notice a closed connection."""
    with LocalCluster(nodes, tls=is_protected, require_token=is_protected) as cluster, asyncio.Runner() as runner:
        own = cluster.client()
        clients = [
            redis.asyncio.from_url(database_url(url, db), client_name=f"app{db}", protocol=protocol)
            for db, (url, protocol) in enumerate(
                [(cluster.redis_url, 2), (cluster.redis_url, 3), (cluster.proxy_url, 3)]
            )
        ]
        for _ in range(3):
            for db, client in enumerate(clients):
                assert runner.run(client.incr("visits")) == 1
                info = runner.run(client.client_info())
                assert (info["name"], info["db"], int(info["resp"])) == (f"app{db}", db, 3 if db else 2)
            assert own.get("visits").value == "1"
            own.put("own", 1, if_absent=True)
            cluster.reset(keep_clients=True)
        for client in clients:
            runner.run(client.aclose())


@pytest.mark.parametrize("route", ["redis_url", pytest.param("proxy_url", marks=pytest.mark.slow)])
def test_connections_that_depend_on_the_old_cluster_are_closed(retinue_node, route):
    pool = redis.ConnectionPool.from_url(getattr(retinue_node, route), protocol=2, socket_timeout=20)
    connections = []
    watch = [["WATCH", "a"]] if route == "redis_url" else []  # The proxy takes a watch along, as at a failover.
    for command in ["SUBSCRIBE", "news"], ["MULTI"], *watch, ["BLPOP", "jobs", 0]:
        connections.append(connection := pool.get_connection())
        connection.send_command(*command)
        if command[0] != "BLPOP":
            connection.read_response()
    with redis.from_url(retinue_node.redis_url) as observer:
        wait_until(lambda: observer.info()["blocked_clients"] == 1, "the pop waits")
    retinue_node.reset()
    for connection in connections:
        with pytest.raises(redis.ConnectionError):
            ping(connection)
    pool.disconnect()


def ping(connection):
    connection.send_command("PING")
    connection.read_response()


@pytest.mark.slow
def test_a_sentinel_client_leaves_a_node_that_no_longer_leads(retinue_cluster):
    with redis.Sentinel(retinue_cluster.sentinels).master_for("mymaster") as client:
        retinue_cluster.leader.stop()
        retinue_cluster.wait_for_leader()
        assert client.incr("visits") == 1
        retinue_cluster.reset()
        assert client.incr("visits") == 1
