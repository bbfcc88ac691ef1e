"""The proxy of a `LocalCluster`. test_lifetime.py has its end with the program."""

import os
import socket
import subprocess
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import urlsplit

import psutil
import pytest
import redis

from retinue import LocalCluster
from retinue.cluster.local.proxy import PROXY
from retinue.errors import ClusterError
from retinue.plumbing import processes
from tests.waiting import wait_until


def increment(url):
    """On a new connection. A client of `from_url` does not retry."""
    with redis.from_url(url, socket_timeout=30) as connection:
        return connection.incr("count")


def proxies(cluster):
    children = filter(processes.alive, psutil.Process().children())
    return [each for each in children if {"proxy", str(cluster.directory)} <= {*each.cmdline()}]


def run_subcommand(cluster, *arguments):
    environment = os.environ | {"DATA_DIR": str(cluster.directory), "RETINUE_TOKEN": cluster.token}
    subprocess.run([*processes.RETINUE, *arguments], env=environment, check=True)


def test_one_proxy_starts_on_first_use_hides_a_failover_and_outlasts_a_reset():
    with LocalCluster(3, tls=True, require_token=True) as cluster:
        assert proxies(cluster) == []
        with ThreadPoolExecutor(4) as threads:
            (url,) = set(threads.map(lambda _: cluster.proxy_url, range(4)))
        (proxy,) = proxies(cluster)
        assert url == f"redis://:{cluster.token}@127.0.0.1:{urlsplit(url).port}/0"
        assert cluster.token not in f"{proxy.cmdline()} {proxy.environ()} {cluster.proxy_log()}"
        with pytest.raises(redis.AuthenticationError):
            increment(url.replace(f":{cluster.token}@", ""))

        with redis.from_url(url, socket_timeout=30) as connection:
            assert connection.incr("count") == 1
            cluster.leader.kill()
            assert connection.incr("count") == 2
        assert cluster.redis_url == cluster.leader.redis_url

        cluster.reset()
        assert increment(url) == 1
        assert cluster.proxy_url == url
        (proxy,) = proxies(cluster)
    assert not psutil.pid_exists(proxy.pid)


def test_a_dead_proxy_is_started_again_on_its_port():
    with LocalCluster() as cluster:
        cluster.kill_proxy()
        url = cluster.proxy_url
        assert increment(url) == 1
        cluster.kill_proxy()
        with pytest.raises(redis.ConnectionError):
            increment(url)
        port = urlsplit(url).port
        with socket.create_server(("127.0.0.1", port)), pytest.raises(ClusterError, match=f"did not start: .*{port}"):
            cluster.proxy_url  # noqa: B018 - it starts the proxy
        assert cluster.proxy_url == url
        assert increment(url) == 2


def test_there_is_no_proxy_without_the_redis_protocol():
    with LocalCluster(resp=False) as cluster, pytest.raises(ClusterError, match="pass resp=True"):
        cluster.proxy_url  # noqa: B018 - it starts the proxy


@pytest.mark.slow
def test_the_proxy_waits_for_a_stopped_node_and_follows_the_members():
    with LocalCluster() as cluster, redis.from_url(cluster.proxy_url, socket_timeout=30) as connection:
        url, record = cluster.proxy_url, PROXY.running(cluster.directory)
        assert connection.incr("count") == 1
        cluster.nodes[0].stop()
        cluster.nodes[0].start()
        assert connection.incr("count") == 2
        run_subcommand(cluster, "member", "add")
        run_subcommand(cluster, "member", "remove", "leader")
        assert connection.incr("count") == 3
        assert PROXY.running(cluster.directory) == record
        cluster.kill_proxy()
        assert cluster.proxy_url == url
        assert increment(url) == 4


@pytest.mark.slow
def test_the_proxy_follows_a_new_peer_secret():
    with LocalCluster(3, tls=True, require_token=True) as cluster:
        assert increment(cluster.proxy_url) == 1
        run_subcommand(cluster, "rotate")
        run_subcommand(cluster, "rotate", "--finish")
        cluster.leader.kill()

        def reads():
            try:
                with redis.from_url(cluster.proxy_url, socket_timeout=5) as connection:
                    return connection.get("count") == b"1"
            except redis.ConnectionError, redis.TimeoutError:
                return False

        wait_until(reads, "the proxy finds the next leader")
