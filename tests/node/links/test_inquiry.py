"""Inquiries over real connections: only a node with the secret gives or gets a standing."""

import pytest

from retinue.core.standing import Standing
from retinue.node.links.handshake import Protocols
from retinue.node.links.inquiry import Inquiries
from tests.node.links.linking import LinkedNode, listening
from tests.waiting import in_loop, until


def inquiring(name, cluster="", **options):
    node, standing = (
        LinkedNode(name, **options),
        Standing(name, f"id-{name}", cluster or f"cluster of {name}", addresses={}),
    )
    node.callers, node.addresses = [], standing.addresses
    node.peers.inquiries = Inquiries(node.peers, lambda: standing, lambda *call: node.callers.append(call))
    return node


@in_loop
async def test_two_clusters_exchange_standings_without_a_link() -> None:
    async with listening(inquiring("a"), inquiring("b")) as (a, b):
        found, is_own = await a.peers.inquiries.ask("x", b.member.peer_address)
        assert (found.cluster_id, is_own) == ("cluster of b", False)
        assert [(caller.cluster_id, called) for caller, called in b.callers] == [("cluster of a", "x")]
        assert not b.peers.is_dialed_by("a")


@in_loop
async def test_a_node_tells_itself_from_its_clone() -> None:
    async with listening(inquiring("a"), inquiring("a")) as (original, clone):
        assert await original.peers.inquiries.ask("a", original.member.peer_address) == (None, True)
        found, is_own = await clone.peers.inquiries.ask("a", original.member.peer_address)
        assert (found.node_id, is_own) == ("id-a", False)


@pytest.mark.parametrize("options", [{"secret": b"another"}, {"protocols": Protocols(6, 7)}])
@in_loop
async def test_another_secret_or_an_earlier_release_is_no_evidence(options) -> None:
    async with listening(inquiring("a"), inquiring("b", **options)) as (a, b):
        assert await a.peers.inquiries.ask("b", b.member.peer_address) == (None, False)
        assert await b.peers.inquiries.ask("a", a.member.peer_address) == (None, False)
        assert a.callers == b.callers == []


@in_loop
async def test_a_member_finds_the_original_for_a_clone_and_none_for_the_original() -> None:
    async with listening(*(inquiring(name, "c") for name in "aab")) as (original, clone, b):
        b.addresses["a"] = original.member.peer_address
        original.peers.set_members((original.member, b.member))
        original.peers.open_links()
        await until(lambda: b.peers.is_dialed_by("a"))
        for _ in range(40):  # The member's own probe times out on a busy machine.
            if (found := (await clone.peers.inquiries.ask("b", b.member.peer_address))[0]).original:
                break
        assert found.original == original.member.peer_address
        assert (await original.peers.inquiries.ask("b", b.member.peer_address))[0].original == ""
