"""The gate of features, on nodes that are given a further version of the peer protocol."""

import pytest

from retinue.node.links.handshake import PROTOCOLS, Protocols
from tests.waiting import wait_until

NEXT = PROTOCOLS.newest + 1


def speak(nodes, number, newest):
    """Let a running node offer the versions up to this one, as it would after an upgrade or a downgrade."""

    async def link_again():
        peers.protocols = Protocols(PROTOCOLS.oldest, newest)
        peers.reset_links()

    peers = nodes.node(number).driver.peers
    nodes.host.run(link_again())


def is_open(nodes, number):
    return nodes.node(number).driver.features.is_open(NEXT)


def spoken(nodes):
    return nodes.node(0).driver.peers.spoken


@pytest.fixture
def upgraded(nodes):
    """Three nodes that were upgraded one by one."""
    nodes.settings |= {"failover_ms": 0}
    nodes.start(2, 1, 0)
    nodes.wait_for(2)
    assert nodes.node(0).driver.features.is_open(PROTOCOLS.newest)
    for number in 0, 1:
        speak(nodes, number, NEXT)
    wait_until(lambda: spoken(nodes)["follower1"] == NEXT)
    assert not any(is_open(nodes, number) for number in range(3))
    speak(nodes, 2, NEXT)
    wait_until(lambda: all(is_open(nodes, number) for number in range(3)))
    return nodes


def test_a_feature_stays_open_after_a_restart_while_the_other_members_are_down(upgraded):
    upgraded.stop(2, 0, 1)
    upgraded.start(1)
    assert is_open(upgraded, 1)


def test_a_new_cluster_does_not_wait_for_a_member_that_it_has_never_reached(nodes):
    nodes.start(1, 0)
    nodes.wait_for(1)
    assert nodes.node(0).driver.features.is_open(PROTOCOLS.newest)
    wait_until(lambda: nodes.node(1).driver.features.is_open(PROTOCOLS.newest))


def test_a_downgraded_member_closes_a_feature_on_all_nodes(upgraded):
    speak(upgraded, 2, PROTOCOLS.newest)
    wait_until(lambda: not any(is_open(upgraded, number) for number in range(3)))
