"""Peer connections without a simulated network: connecting, refusing, reconnecting, routing."""

import pytest

from retinue.core.events import InboundLinkDown, LinkDown, LinkFull, LinkUp
from retinue.core.messages import Ack, Heartbeat, Rejected, Seal
from retinue.node.links.handshake import Member
from retinue.node.links.network import NetworkPatch
from tests.node.links.linking import LinkedNode, append, impostor, linked, listening
from tests.waiting import in_loop, until


@in_loop
async def test_members_connect_and_send_in_both_directions() -> None:
    async with linked("leader", "follower1", "follower2") as (leader, first, second):
        assert leader.events[0] in (
            LinkUp("follower1", "id-follower1", "", 7),
            LinkUp("follower2", "id-follower2", "", 7),
        )
        members = (leader.member, first.member, second.member)
        assert first.member_calls == [("leader", "follower1", members)]
        leader.peers.send("follower1", Seal(1, "c", "id-follower1", False, 3))
        assert leader.peers.replicate(["follower1", "follower2"], append(1, 2)) is None
        leader.peers.send("follower2", Heartbeat(1, 1, 2, 5))
        await until(lambda: len(first.messages) == 2 and len(second.messages) == 2)
        assert first.messages == [Seal(1, "c", "id-follower1", False, 3), append(1, 2)]
        assert second.messages == [append(1, 2), Heartbeat(1, 1, 2, 5)]
        second.peers.send("leader", Ack(1, [1, 2], 2, 0))
        first.peers.send("leader", Rejected(1, 9))
        await until(lambda: len(leader.messages) == 2)
        assert {type(message) for message in leader.messages} == {Ack, Rejected}
        first.peers.send("nobody", Rejected(1, 9))
        first.peers.send("leader", Seal(1, "c", "id-follower1", False, 3))
        await until(lambda: leader.peers.status()["follower1"].round_trip_ms is not None)
        status = leader.peers.status()["follower1"]
        assert status.connected
        assert 0 < (status.round_trip_ms or 0) < 5000
        assert min(status.sent_bytes, status.received_bytes) > 0
        assert (status.refused, status.unreachable) == ("", "")
        assert list(leader.peers.status()) == ["follower1", "follower2"]
        assert first.peers.status()["leader"].connected


@in_loop
async def test_what_is_sent_in_one_tick_keeps_its_order() -> None:
    async with linked("leader", "follower1") as (leader, follower):
        beats = [Heartbeat(1, 1, number, 0) for number in range(2000)]
        for beat in beats[:1000]:
            leader.peers.send("follower1", beat, more=True)
        leader.peers.flush()
        for beat in beats[1000:]:
            leader.peers.send("follower1", beat, more=beat.commit % 3 > 0)
        await until(lambda: len(follower.messages) == 2000)
        assert follower.messages == beats


@in_loop
async def test_a_lost_link_is_reconnected() -> None:
    async with linked("leader", "follower1") as (leader, follower):
        port = follower.peers.port
        await follower.peers.stop()
        await until(lambda: leader.events_of(LinkDown) == [LinkDown("follower1")])
        await until(lambda: "No connection" in leader.peers.status()["follower1"].unreachable)
        assert not leader.peers.status()["follower1"].connected
        async with listening(LinkedNode("follower1", port=port)) as (again,):
            await until(lambda: len(leader.events_of(LinkUp)) == 2)
            leader.peers.replicate(["follower1"], append(1))
            await until(lambda: again.messages == [append(1)])
            assert leader.peers.status()["follower1"].unreachable == ""


@in_loop
async def test_closing_links_is_quiet_and_opening_them_again_works() -> None:
    async with linked("leader", "follower1") as (leader, follower):
        leader.peers.open_links()
        leader.peers.close_links()
        leader.peers.send("follower1", Heartbeat(1, 1, 1, 0))
        await until(lambda: not follower.peers.status()["leader"].connected)
        leader.peers.open_links()
        await until(lambda: len(leader.events_of(LinkUp)) == 2)
        assert leader.events_of(LinkDown) == []
        assert follower.messages == []


@in_loop
async def test_an_inbound_link_counts_as_lost_only_if_its_dialer_closes_it() -> None:
    async with linked("leader", "follower1") as (leader, follower):
        follower.peers.reset_links()
        await until(lambda: len(leader.events_of(LinkUp)) == 2)
        assert follower.events_of(InboundLinkDown) == []
        leader.peers.close_links()
        await until(lambda: follower.events_of(InboundLinkDown) == [InboundLinkDown("leader")])


@in_loop
async def test_links_cross_when_two_nodes_lead() -> None:
    async with linked("leader", "follower1") as (leader, follower):
        follower.peers.set_members((leader.member, follower.member))
        follower.peers.open_links()
        await until(lambda: len(follower.events_of(LinkUp)) == 1)
        follower.peers.send("leader", Seal(2, "c", "", True, 3))
        leader.peers.send("follower1", Rejected(2, 3))
        await until(lambda: leader.messages and follower.messages)
        assert leader.messages == [Seal(2, "c", "", True, 3)]
        leader.peers.close_links()
        leader.peers.send("follower1", Rejected(2, 4))
        await until(lambda: len(follower.messages) == 2)
        assert follower.events_of(LinkDown) == []


@in_loop
async def test_every_node_learns_the_redis_ports_of_the_others() -> None:
    async with linked("leader", "follower1", "follower2") as (leader, first, second):
        leader.peers.serve_redis(6400)
        first.peers.serve_redis(6401)
        known = {"leader": 6400, "follower1": 6401}
        await until(lambda: all(node.peers.redis_ports() == known for node in (leader, first, second)))
        await first.peers.stop()
        await until(lambda: second.peers.redis_ports() == {"leader": 6400})


@in_loop
async def test_delays_are_published_to_all_reachable_nodes() -> None:
    async with linked("leader", "follower1", "follower2") as (leader, first, second):
        leader.network.configure(NetworkPatch(max_delay_ms=5, cut=["follower2"]), ["follower1", "follower2"])
        await leader.peers.publish_delays()
        assert first.delays["leader"] == leader.network.delays
        assert second.delays["leader"] != leader.network.delays
        leader.network.configure(NetworkPatch(cut=[]), ["follower1", "follower2"])
        await until(lambda: second.delays["leader"] == leader.network.delays)


@in_loop
async def test_removed_members_lose_their_links() -> None:
    async with linked("leader", "follower1", "follower2") as (leader, first, second):
        leader.peers.set_members((leader.member, second.member))
        await until(lambda: leader.events_of(LinkDown) == [LinkDown("follower1")])
        leader.peers.set_members((leader.member, first.member, second.member))
        await until(lambda: len(leader.events_of(LinkUp)) == 3)
        with pytest.raises(ValueError, match="not host:port"):
            leader.peers.set_members((Member("x", "nowhere", ""),))


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ({"secret": b"another"}, "The peer secrets differ"),
        ({"cluster_id": "cluster-2"}, "belongs to cluster cluster-2, the caller to cluster cluster-1"),
        ({"name": "follower2"}, "is follower2, the caller expects follower1"),
    ],
)
@in_loop
async def test_refusals_are_logged_once_at_both_ends(
    options: dict[str, str], reason: str, caplog: pytest.LogCaptureFixture
) -> None:
    leader = LinkedNode("leader", cluster_id="cluster-1")
    follower = LinkedNode(**{"name": "follower1", **options})  # type: ignore[arg-type]
    async with listening(leader, follower):
        wrong = Member("follower1", follower.member.peer_address, "")
        follower.peers.set_members((leader.member, wrong))
        leader.peers.set_members((leader.member, wrong))
        leader.peers.open_links()
        await until(lambda: reason in leader.peers.status()["follower1"].refused)
        assert reason in follower.peers.status()["leader"].refused
        attempts = leader.identity_calls
        await until(lambda: leader.identity_calls > attempts + 1)
        assert leader.events == follower.events == []
    lines = [record.getMessage() for record in caplog.records]
    assert len([line for line in lines if line.startswith("No link with follower1") and reason in line]) == 1
    assert (
        len([line for line in lines if line.startswith("Refused a peer connection from 127.0.0.1") and reason in line])
        == 1
    )
    assert len(lines) == 2


@in_loop
async def test_the_node_itself_may_refuse_a_caller() -> None:
    async with listening(LinkedNode("mallory"), LinkedNode("follower1")) as (caller, called):
        caller.peers.set_members((caller.member, called.member))
        caller.peers.open_links()
        await until(lambda: "no calls from mallory" in caller.peers.status()["follower1"].refused)


@in_loop
async def test_addresses_by_host_name_and_ipv6() -> None:
    nodes = LinkedNode("leader"), LinkedNode("follower1"), LinkedNode("follower2", host="::1")
    async with listening(*nodes) as (leader, first, second):
        members = (
            leader.member,
            Member("follower1", f"localhost:{first.peers.port}", ""),
            Member("follower2", f"[::1]:{second.peers.port}", ""),
            Member("follower3", "no-such-host.invalid:9000", ""),
        )
        leader.peers.set_members(members)
        leader.peers.open_links()
        await until(lambda: len(leader.events_of(LinkUp)) == 2)
        await until(lambda: "No connection" in leader.peers.status()["follower3"].unreachable)


@in_loop
async def test_a_port_that_is_taken_is_an_os_error_and_stopping_is_harmless() -> None:
    async with linked("leader") as (leader,):
        second = LinkedNode("follower1", port=leader.peers.port)
        with pytest.raises(OSError, match="in use"):
            await second.peers.start()
        await second.peers.stop()


@in_loop
async def test_a_follower_that_does_not_read_fills_its_queue_once() -> None:
    async with (
        linked("leader", queue_limit_bytes=2_000_000) as (leader,),
        impostor("follower1") as (member, reading),
    ):
        leader.peers.set_members((leader.member, member))
        await until(lambda: leader.events_of(LinkUp))

        def filled() -> list[LinkFull]:
            leader.peers.replicate(["follower1"], append(1, size=100_000))
            return leader.events_of(LinkFull)

        await until(filled)
        assert leader.events_of(LinkFull) == [LinkFull("follower1")]
        left_bytes = leader.peers.status()["follower1"].queued_bytes
        assert 0 < left_bytes < 2_000_000
        leader.peers.send("follower1", Heartbeat(1, 1, 1, 0))
        assert leader.events_of(LinkFull) == [LinkFull("follower1")]
        reading.set()
        await until(lambda: leader.peers.status()["follower1"].queued_bytes == 0)
        assert leader.events_of(LinkDown) == []
