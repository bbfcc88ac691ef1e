"""Links with mutual TLS, and what the operator is told when two nodes disagree."""

import os
import ssl

import pytest

from retinue import Client
from retinue.plumbing.ports import free_ports
from tests.plumbing.tls.encrypted import CA, OTHER_SECRET, SECRET, secure, wait_for_leader
from tests.serving import read_all, wait_until


def peers(served):
    return served.node.driver.peers


def test_a_late_follower_catches_up(host, start):
    ports = free_ports(3)
    start(role="follower", port=ports[1], follower_id="1")
    late = start(role="follower", port=ports[2], follower_id="2")
    followers = [f"127.0.0.1:{port}" for port in ports[1:]]
    leader = wait_for_leader(start(port=ports[0], followers=followers, write_quorum=1, log_retention=0))
    host.stop(late)
    value = os.urandom(500_000)
    with Client(leader.http.url, ca=CA) as client:
        version = [client.put(f"key{number}", value).version for number in range(10)][-1]
    late = start(role="follower", port=ports[2], follower_id="2")
    with Client(late.http.url, ca=CA) as client:
        assert client.get("key0", min_version=version).value == value


@pytest.mark.parametrize(
    ("dialer", "acceptor", "shown", "logged"),
    [
        ({}, {"tls": False}, "This node uses TLS and the remote one does not", "The remote node uses TLS"),
        ({"tls": False}, {}, "The remote node uses TLS and this one does not", "This node uses TLS"),
        ({}, {"secret": OTHER_SECRET}, "The peer secrets differ", "The peer secrets differ"),
    ],
)
def test_both_nodes_say_why_there_is_no_link(start, caplog, dialer, acceptor, shown, logged):
    follower = start(role="follower", follower_id="1", **acceptor)
    leader = start(followers=f"127.0.0.1:{follower.http.port}", **dialer)
    wait_until(lambda: shown in peers(leader).refusals().get("follower1", ""))
    wait_until(lambda: f"Refused a peer connection from 127.0.0.1: {logged}" in caplog.text)


def test_the_peer_port_requires_a_certificate(encrypted):
    with pytest.raises(ssl.SSLError, match="CERTIFICATE_REQUIRED"), secure(encrypted.node.settings.peer_port) as link:
        read_all(link)


def test_nodes_that_sign_with_different_trusted_secrets_link(host, start):
    async def replace(served, secret, other):
        served.node.credentials.replace(secret, [other])

    follower = start(role="follower", follower_id="1", secret=OTHER_SECRET)
    host.run(replace(follower, OTHER_SECRET, SECRET))
    leader = start(followers=f"127.0.0.1:{follower.http.port}", write_quorum=1)
    host.run(replace(leader, SECRET, OTHER_SECRET))
    wait_for_leader(leader)
