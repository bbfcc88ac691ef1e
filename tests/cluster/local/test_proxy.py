"""The proxy that `retinue start` runs. tests/test_run_sh.py has its usual life, with a restart."""

import json
import socket

import pytest
import redis

from retinue import cli
from retinue.cluster.local.cluster import Cluster
from retinue.cluster.local.proxy import PROXY, ProxyRecord, start_proxy
from retinue.plumbing.ports import free_ports
from tests.waiting import wait_until


@pytest.fixture
def retinue(tmp_path, capfd):
    """Runs a subcommand on the cluster in `tmp_path`, and returns its output."""

    def run(subcommand, *arguments):
        assert cli.main([subcommand, "--data-dir", str(tmp_path), *arguments]) == 0
        return capfd.readouterr()

    yield run
    run("stop")


def one_node():
    return "--follower-count=0", f"--port={free_ports(1)[0]}"


@pytest.mark.main
def test_with_tls_and_tokens_and_a_taken_port(retinue, tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as other:
        PROXY.write(tmp_path, taken := ProxyRecord(other.getsockname()[1]))
        printed = retinue("start", *one_node(), "--tls", "--require-token").out
    proxy, cluster = PROXY.running(tmp_path), Cluster.load(tmp_path)
    assert proxy.port != taken.port
    assert "writes: accepted" in printed
    assert f"Proxy for Redis clients (the password is a token): redis://127.0.0.1:{proxy.port}/0\n" in printed
    assert json.loads(retinue("nodes", "--json").out)["proxy"] == {"url": proxy.url(), "pid": proxy.pid}
    with redis.from_url(proxy.url(cluster.admin_token)) as connection:
        assert connection.incr("count") == 1
    with redis.from_url(proxy.url()) as connection, pytest.raises(redis.AuthenticationError):
        connection.get("count")
    assert retinue("logs", "proxy").out == (tmp_path / PROXY.log_name).read_text() != ""

    assert start_proxy(cluster) == proxy
    cluster.stop()
    wait_until(lambda: PROXY.running(tmp_path) is None, "the proxy ends with its cluster")


def test_a_proxy_that_cannot_start_is_a_warning_and_without_the_redis_protocol_there_is_none(retinue, tmp_path):
    (tmp_path / "proxy.json").mkdir()
    started = retinue("start", *one_node(), "--json")
    assert json.loads(started.out)["proxy"] is None
    assert f"retinue: The proxy did not start: {tmp_path}/proxy.json cannot be written" in started.err
    assert f"redis-cli -p {Cluster.load(tmp_path).redis_port('leader')} get color" in retinue("start").out
    (tmp_path / "proxy.json").rmdir()
    restarted = retinue("restart", "--no-resp", "--json")
    assert (json.loads(restarted.out)["proxy"], restarted.err, PROXY.read(tmp_path)) == (None, "", None)


@pytest.mark.slow
def test_each_cluster_has_its_own_proxy(tmp_path):
    with Cluster(tmp_path / "a", free_ports(1)) as first, Cluster(tmp_path / "b", free_ports(1)) as second:
        try:
            for proxy in [start_proxy(first), start_proxy(second)]:
                with redis.from_url(proxy.url()) as connection:
                    assert connection.incr("count") == 1
        finally:
            PROXY.stop(first.data_dir)
            PROXY.stop(second.data_dir)


@pytest.mark.slow
def test_a_restart_may_give_the_port_of_the_proxy_to_a_node(retinue, tmp_path):
    PROXY.write(tmp_path, before := ProxyRecord(free_ports(1)[0]))
    assert before.url() in retinue("start", *one_node()).out
    proxy = json.loads(retinue("restart", f"--port={before.port}", "--json").out)["proxy"]
    assert proxy["url"] != before.url()
    with redis.from_url(proxy["url"]) as connection:
        assert connection.incr("count") == 1
