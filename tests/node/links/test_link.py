"""The send queue of one link, tested against a recording transport."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

import pytest

from retinue.core.events import LinkFull
from retinue.node.links.frames import FRAME_LIMIT_BYTES, Ping, decode_frame
from retinue.node.links.link import Link
from retinue.node.links.network import NetworkPatch
from tests.node.links.linking import LinkedNode, listening
from tests.waiting import in_loop


class Recorder(asyncio.Transport):
    """A transport that records writes and sends nothing."""

    def __init__(self) -> None:
        super().__init__()
        self.writes: list[bytes] = []

    def write(self, data: bytes | bytearray | memoryview) -> None:
        self.writes.append(bytes(data))

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        pass

    def get_write_buffer_size(self) -> int:
        return 0

    def abort(self) -> None:
        pass

    def is_closing(self) -> bool:
        return False


@asynccontextmanager
async def open_link() -> AsyncIterator[tuple[LinkedNode, Link, Recorder]]:
    """A node, its open link to follower1 with a queue limit of 100 bytes, and the link's transport."""
    async with listening(LinkedNode("leader", queue_limit_bytes=100)) as (node,):
        link, transport = Link(node.peers, "follower1"), Recorder()
        link.connection_made(transport)
        link.open("follower1")
        yield node, link, transport


@in_loop
async def test_a_frame_sent_now_leaves_at_once_but_does_not_overtake() -> None:
    async with open_link() as (_, link, transport):
        link.send_now(b"first")
        assert transport.writes == [b"first"]
        link.enqueue(b"second")
        assert transport.writes == [b"first"]
        link.send_now(b"third")
        assert b"".join(transport.writes) == b"firstsecondthird"
        assert link.sent_bytes == 16


@in_loop
async def test_a_ping_skips_the_queue() -> None:
    async with open_link() as (_, link, transport):
        link.enqueue(b"first")
        link.ping()
        link.flush()
        written = b"".join(transport.writes)
        assert written.endswith(b"first")
        assert isinstance(decode_frame(written[4 : -len(b"first")]), Ping)


@in_loop
async def test_under_backpressure_frames_are_queued_and_counted() -> None:
    async with open_link() as (node, link, transport):
        link.pause_writing()
        link.send_now(b"x" * 60)
        assert (transport.writes, link.queued_bytes, node.events) == ([], 60, [])
        link.send_now(b"y" * 60)
        assert (link.queued_bytes, node.events) == (0, [LinkFull("follower1")])
        link.send_now(b"z")
        link.resume_writing()
        assert transport.writes == [b"z"]


@in_loop
async def test_a_cut_or_closed_link_writes_nothing_later_either() -> None:
    async with open_link() as (node, link, transport):
        node.network.configure(NetworkPatch(cut=["follower1"]), ["follower1"])
        link.send_now(b"first")
        node.network.configure(NetworkPatch(cut=[]), ["follower1"])
        link.send_now(b"second")
        link.abort()
        link.send_now(b"third")
        assert transport.writes == [b"second"]


@pytest.mark.parametrize("send", [Link.send_now, Link.enqueue])
@in_loop
async def test_an_oversized_frame_is_not_sent(send: Callable[[Link, bytes], None]) -> None:
    async with open_link() as (node, link, transport):
        send(link, bytes(FRAME_LIMIT_BYTES + 1))
        assert (transport.writes, node.events) == ([], [LinkFull("follower1")])
