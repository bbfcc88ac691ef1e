"""Peers that are silent, stalled, hostile or misconfigured."""

import asyncio
import contextlib
import itertools
import socket
import time
from collections.abc import AsyncIterator

import pytest

from retinue.core.events import Event, LinkDown, LinkUp, Received
from retinue.core.messages import Ack, Heartbeat
from retinue.node.links.frames import encode_frame
from retinue.node.links.handshake import HANDSHAKE_LIMIT_BYTES, Challenge, Member, Refusal
from retinue.node.links.peers import UNAUTHENTICATED_LIMIT
from retinue.plumbing import clock
from tests.fast_forward import FastForwardHost
from tests.node.links.linking import LinkedNode, impostor, linked, listening
from tests.waiting import in_loop, until


@contextlib.asynccontextmanager
async def listener(sends: bytes = b"") -> AsyncIterator[tuple[Member, asyncio.Event]]:
    """A fake follower1 that sends `sends` on every connection. The event is set at the first one."""
    connected = asyncio.Event()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        connected.set()
        writer.write(sends)
        await reader.read()
        writer.close()

    server = await asyncio.start_server(serve, "127.0.0.1", 0)
    yield Member("follower1", f"127.0.0.1:{server.sockets[0].getsockname()[1]}", ""), connected
    server.close()
    await server.wait_closed()


async def pass_turns(count: int) -> None:
    """Let the event loop run this many iterations."""
    for _ in range(count):
        await asyncio.sleep(0)


@in_loop
async def test_a_node_that_stalled_keeps_its_links() -> None:
    async with linked("leader", "follower1", peer_timeout_ms=1000) as (leader, follower):
        time.sleep(1.6)  # noqa: ASYNC251 - this is the stall
        leader.peers.send("follower1", Heartbeat(1, 1, 1, 0))
        await until(lambda: follower.messages)
        assert leader.events_of(LinkDown) == []


@in_loop
async def test_a_silent_listener_gets_no_link_and_does_not_delay_stopping() -> None:
    async with listener() as (member, connected), linked("leader") as (leader,):
        leader.peers.set_members((leader.member, member))
        await connected.wait()
        assert not leader.peers.status()["follower1"].connected
        assert leader.events == []
        await asyncio.wait_for(leader.peers.stop(), 5)


@in_loop
async def test_a_silent_peer_is_dropped_also_after_an_exception_in_a_heartbeat(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """Without heartbeats no silent link would be detected, and the others would consider this node dead."""
    down = 0

    def fail(event: Event) -> None:
        nonlocal down
        if isinstance(event, LinkDown):
            down += 1
            raise RuntimeError("a fault of the owner")

    async with (
        linked("leader", peer_timeout_ms=200, on_event=fail) as (leader,),
        impostor("follower1") as (member, _),
    ):
        leader.peers.set_members((leader.member, member))
        await until(lambda: down >= 2)
    assert "a fault of the owner" in caplog.text


@pytest.mark.parametrize(
    "data",
    [
        b"GET / HTTP/1.1\r\nHost: x\r\n\r\n",
        (HANDSHAKE_LIMIT_BYTES + 1).to_bytes(4, "big"),
        b"\x00\x00\x00\x01\xc1",
        b"\x00\x00\x00\x00",
        encode_frame(Heartbeat(1, 1, 1, 0)),
        encode_frame(Refusal("no")),
        encode_frame(Challenge(1, b"x" * 32)),
    ],
)
@in_loop
async def test_unauthenticated_peers_that_send_invalid_frames_are_disconnected(data: bytes) -> None:
    async with linked("follower1") as (node,):
        reader, writer = await asyncio.open_connection("127.0.0.1", node.peers.port)
        writer.write(data)
        with contextlib.suppress(ConnectionError):
            await asyncio.wait_for(reader.read(), 10)
        writer.close()
        assert node.events == []
        assert node.member_calls == []


@in_loop
async def test_a_listener_with_an_unsupported_protocol_is_refused_with_a_reason() -> None:
    async with listener(encode_frame(Challenge(99, b"x" * 32))) as (member, _), linked("leader") as (leader,):
        leader.peers.set_members((leader.member, member))
        await until(lambda: "speaks version 99" in leader.peers.status()["follower1"].refused)


@in_loop
async def test_a_malformed_frame_closes_an_open_link_which_reconnects(caplog: pytest.LogCaptureFixture) -> None:
    acknowledgement = Ack(1, [1], 1, 0)
    malformed = b"\x00\x00\x00\x09\x92\xa6\x1b[31m\n\x01"
    sent = encode_frame(acknowledgement) + malformed
    async with linked("leader") as (leader,), impostor("follower1", sent) as (member, _):
        leader.peers.set_members((leader.member, member))
        await until(lambda: len(leader.events_of(LinkUp)) == 2)
        assert leader.events[1:3] == [Received("follower1", acknowledgement), LinkDown("follower1")]
    assert [record for record in caplog.records if "is not a message" in record.getMessage()]
    assert "\x1b" not in caplog.text


@in_loop
async def test_idle_unauthenticated_connections_cannot_lock_out_peers() -> None:
    async with linked("leader") as (leader,), listening(LinkedNode("follower1")) as (follower,):
        idle = []
        for _ in range(UNAUTHENTICATED_LIMIT + 10):
            idle.append(await asyncio.open_connection("127.0.0.1", follower.peers.port))
            await idle[-1][0].read(1)
        # The oldest ones were evicted.
        for reader, _ in idle[:10]:
            with contextlib.suppress(ConnectionError):
                await asyncio.wait_for(reader.read(), 3)
        leader.peers.set_members((leader.member, follower.member))
        await until(lambda: leader.events_of(LinkUp))
        for _, writer in idle:
            writer.close()


def test_a_handshake_times_out(fast_forward: FastForwardHost) -> None:
    async def seconds_until_closed() -> float:
        async with linked("follower1") as (node,):
            begin_s = clock.node_s()
            reader, writer = await asyncio.open_connection("127.0.0.1", node.peers.port)
            with contextlib.suppress(ConnectionError):
                await asyncio.wait_for(reader.read(), 20)
            writer.close()
            return clock.node_s() - begin_s

    fast_forward.speed_up(20)
    assert fast_forward.run(seconds_until_closed()) > 4


@in_loop
async def test_links_closed_while_dialing_do_not_block_stopping() -> None:
    async with linked("leader", "follower1") as (leader, _):
        for turns in range(60):
            leader.peers.close_links()
            leader.peers.open_links()
            await pass_turns(turns % 12)
        leader.peers.close_links()
        async with asyncio.timeout(10):
            await leader.peers.stop()


@pytest.mark.parametrize("tls", [False, True])
@in_loop
async def test_a_node_stops_at_any_moment_of_a_dial_to_a_peer_that_stops_too(tls: bool) -> None:
    for turns_of_peer, further_turns in itertools.product(range(8), range(4)):
        with socket.create_server(("127.0.0.1", 0)) as port:
            leader = LinkedNode("leader", tls=tls)
            await leader.peers.start()
            leader.peers.set_members((leader.member, Member("follower1", f"127.0.0.1:{port.getsockname()[1]}", "")))
            leader.peers.open_links()
            await pass_turns(turns_of_peer)
        await pass_turns(further_turns)
        await asyncio.wait_for(leader.peers.stop(), 10)
        assert not leader.peers._links


@in_loop
async def test_a_connection_that_arrives_while_a_node_stops_is_closed() -> None:
    for turns in range(30):
        node = LinkedNode("follower1")
        await node.peers.start()
        with socket.create_connection(("127.0.0.1", node.peers.port)):
            await pass_turns(turns % 6)
            await node.peers.stop()
            await pass_turns(6)
            assert not node.peers._links


@in_loop
async def test_a_silent_link_is_dialed_again_if_this_machine_has_lost_its_address():
    async with linked("leader", "follower1", peer_timeout_ms=600_000) as (leader, _):
        dead = leader.peers.dialed_link("follower1")
        assert not dead.has_lost_address
        dead._transport.pause_reading()
        dead._own_end = ("192.0.2.1", 1)
        dead.last_received_s -= 3
        await until(lambda: len(leader.events_of(LinkUp)) == 2)
        assert dead.is_closed


@in_loop
async def test_a_silent_link_is_dialed_again_as_soon_as_its_peer_connects():
    async with linked("leader", "follower1", peer_timeout_ms=600_000) as (leader, follower):
        dead = leader.peers.dialed_link("follower1")
        dead._transport.pause_reading()
        dead.last_received_s -= 2
        follower.peers.set_members((leader.member, follower.member))
        follower.peers.open_links()
        await until(lambda: len(leader.events_of(LinkUp)) == 2)
        assert dead.is_closed
