"""Negotiation of the peer protocol version."""

import msgspec
import pytest

from retinue.core.events import LinkUp
from retinue.node.links.handshake import Protocols, make_hello, new_challenge, refuse_hello
from tests.node.links.linking import LinkedNode, listening
from tests.node.links.test_handshake import FOLLOWER, LEADER, MEMBERS, SECRET
from tests.waiting import in_loop, until

LATER = Protocols(6, 8)


@pytest.mark.parametrize(
    ("dialer", "acceptor", "version"),
    [((6, 6), (6, 6), 6), ((6, 8), (6, 6), 6), ((6, 6), (6, 8), 6), ((6, 8), (7, 9), 8), ((7, 9), (6, 7), 7)],
)
@in_loop
async def test_both_ends_agree_on_the_newest_common_version(dialer, acceptor, version: int) -> None:
    nodes = LinkedNode("a", protocols=Protocols(*dialer)), LinkedNode("b", protocols=Protocols(*acceptor))
    async with listening(*nodes) as (a, b):
        a.peers.set_members((a.member, b.member))
        a.peers.open_links()
        await until(lambda: a.events_of(LinkUp))
        assert a.peers.status()["b"].protocol == b.peers.status()["a"].protocol == version


@in_loop
async def test_nodes_without_a_common_version_name_both_ranges() -> None:
    async with listening(LinkedNode("a", protocols=LATER), LinkedNode("b", protocols=Protocols(9, 10))) as (a, b):
        a.peers.set_members((a.member, b.member))
        a.peers.open_links()
        await until(lambda: a.peers.status()["b"].refused)
        assert "versions 9 to 10 of the peer protocol, this one versions 6 to 8" in a.peers.status()["b"].refused
        assert a.peers.status()["b"].protocol is None


def test_the_proof_covers_both_ranges() -> None:
    challenge = new_challenge(LATER)
    offer = make_hello(challenge, LEADER, "follower1", MEMBERS, SECRET, LATER)
    lowered = msgspec.structs.replace(offer, protocol=7, dialer=Protocols(6, 7))
    assert "secrets differ" in refuse_hello(lowered, challenge, FOLLOWER, SECRET)
    misled = make_hello(msgspec.structs.replace(challenge, newest=7), LEADER, "follower1", MEMBERS, SECRET, LATER)
    assert "changed in transit" in refuse_hello(misled, challenge, FOLLOWER, SECRET)
