"""`redis_access`: from the URL of a cluster to the arguments of redis-py."""

from dataclasses import replace

import pytest
import redis

from retinue import redis_access
from retinue.errors import SettingsError, Unauthorized, Unreachable
from retinue.plumbing.ports import free_ports
from tests.plumbing.tls.encrypted import application_url


@pytest.mark.retinue(tls=True, require_token=True)
def test_the_token_the_ca_and_a_node_that_is_down(retinue_cluster, monkeypatch):
    url = application_url(retinue_cluster)
    with pytest.raises(Unauthorized):
        redis_access(url.with_token(), token="wrong")
    with pytest.raises(Unreachable, match="check the address and the hash"):
        redis_access(replace(url, hashes=("0" * 64,)).with_token())

    retinue_cluster.nodes[0].kill()
    leader = retinue_cluster.wait_for_leader()
    monkeypatch.setenv("RETINUE_URL", url.with_token())
    for nodes, access in redis_access(), redis_access(url.nodes, token=url.token, ca=retinue_cluster.ca_file):
        assert nodes == retinue_cluster.sentinels
        with redis.Redis(*leader.redis_address, **access) as client:
            assert client.set("color", "blue")


def test_a_redis_port_that_is_off_and_then_one_that_is_chosen(start_leader):
    with pytest.raises(SettingsError, match="resp=true"):
        redis_access(start_leader(resp=False).http.url)
    (port,) = free_ports(1)
    assert redis_access(start_leader(resp=True, resp_port=port).http.url) == ([("127.0.0.1", port)], {})


def test_no_port_is_guessed_for_a_node_that_says_it_has_none(start_leader):
    """Another server may have that port, and would get the token and the commands."""
    (port,) = free_ports(1)
    urls = [start_leader(resp=False).http.url, start_leader(resp=True, resp_port=port).http.url]
    assert redis_access(urls) == ([("127.0.0.1", port)], {})
