"""What the leader and a follower check in a rotation of the peer secret, and whom its end locks out."""

import pytest

from retinue.core.events import LinkUp
from retinue.node.links.frames import RotationReply, RotationRequest, RotationStep
from tests.node.links.linking import LinkedNode
from tests.plumbing.tls.test_rotation import OLD, rotate, start_three
from tests.serving import WAIT_S
from tests.waiting import until


@pytest.fixture
def nodes(nodes):
    nodes.secret = OLD
    nodes.settings |= {"require_token": True, "failover_ms": 0}
    start_three(nodes)
    return nodes


@pytest.fixture
def follower2(nodes, host):
    """A second peer with the name follower2 and the old secret, which has a link to follower1."""

    async def link():
        members = nodes.node(0).driver.members
        await peer.peers.start()
        peer.peers.set_members(members, {"follower1": members[1].peer_address})
        peer.peers.open_links()
        await until(lambda: peer.events_of(LinkUp))

    peer = LinkedNode("follower2", secret=OLD, cluster_id=nodes.node(0).replica.cluster_id)
    host.run(link())
    yield peer
    host.run(peer.peers.stop())


def test_a_follower_takes_a_step_only_for_its_leader(follower2, host):
    reply = host.run(follower2.peers.dialed_link("follower1").ask(RotationRequest(RotationStep.REPORT), WAIT_S))
    assert (reply.problem, reply.public_key) == ("It does not follow follower2.", b"")


@pytest.mark.parametrize("step", [RotationStep.SIGN, RotationStep.DROP], ids=["sign", "drop"])
def test_a_follower_needs_the_leaders_proof_of_the_new_secret(nodes, host, step):
    rotate(nodes, "begin")
    before, link = nodes.node(1).credentials.trusted, nodes.node(0).driver.peers.dialed_link("follower1")
    reply = host.run(link.ask(RotationRequest(step, proof=link.proof(b"another secret", of_dialer=True)), WAIT_S))
    assert (reply.problem, nodes.node(1).credentials.trusted) == ("It does not have the new secret.", before)


def test_a_leader_needs_each_followers_proof_of_the_new_secret(nodes):
    def confirm_without_the_secret(link, request):
        if request.step is RotationStep.SIGN:
            link.reply(RotationReply(proof=link.proof(OLD, of_dialer=False)))
        else:
            take_step(link, request)

    rotate(nodes, "begin")
    peers = nodes.node(2).driver.peers
    take_step, peers.on_rotation = peers.on_rotation, confirm_without_the_secret
    assert "did not prove that it has the new secret" in rotate(nodes, "finish")
    assert OLD in nodes.node(0).credentials.trusted


def test_the_end_of_a_rotation_closes_the_links_of_the_old_secret(nodes, follower2):
    rotate(nodes, "begin")
    assert nodes.node(1).driver.peers.is_dialed_by("follower2")
    assert "refuse the old one" in rotate(nodes, "finish")
    assert not nodes.node(1).driver.peers.is_dialed_by("follower2")
