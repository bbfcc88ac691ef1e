"""Announcements of long steps, by a node and by its watcher, and large frames."""

import asyncio
import hmac
import time
from contextlib import contextmanager

import pytest

from retinue.core.entries import Configuration, Slice
from retinue.core.events import FrameArriving, LinkDown, LinkFull
from retinue.core.long_steps import FIRST_NUMBER
from retinue.core.messages import Heartbeat, LongStep, Snapshot
from retinue.core.sizes import LARGE_BYTES
from retinue.node.links.frames import encode_frame, snapshot_frames, split_append
from retinue.node.links.handshake import Bypass, Refusal
from retinue.node.links.network import LinkConditions
from retinue.node.links.watcher import Watcher
from tests.node.links.by_hand import dialing
from tests.node.links.linking import append, impostor, linked
from tests.waiting import in_loop, until

STEP, BEAT = LongStep(2, 1, 30_000), Heartbeat(1, 1, 0, 0)


@in_loop
async def test_an_announcement_is_sent_once_and_is_never_delayed_lost_or_ended_by_an_older_step():
    conditions = LinkConditions(min_delay_ms=60_000, max_delay_ms=60_000, loss=1.0)
    async with linked("leader", "follower1", conditions=conditions) as (leader, follower):
        for step in STEP, LongStep(4, 1, 30_000), LongStep(3, 1, 0), (end := LongStep(5, 1, 0)):
            leader.peers.announce(step)
        await until(lambda: end in follower.messages)
        assert follower.messages == [STEP, end]


@in_loop
async def test_a_leader_announces_nothing_on_a_link_that_the_peer_has_dialed():
    async with linked("leader", "follower1") as (dialer, acceptor):
        as_follower = LongStep(3, 0, 30_000)
        for step in STEP, as_follower:
            acceptor.peers.announce(step)
        await until(lambda: as_follower in dialer.messages)
        assert dialer.messages == [as_follower]


@in_loop
async def test_a_connection_in_its_handshake_gets_no_announcement():
    async with linked("leader", "follower1") as (_, follower), dialing(follower) as (end, _):
        follower.peers.announce(LongStep(3, 0, 30_000))
        end.send(Refusal("not a hello"))
        assert await end.receive() is None


async def work_until(condition):
    """Use CPU time, which the watcher of this process sees."""
    await until(lambda: sum(range(100_000)) and condition())


@contextmanager
def overdue(node, step):
    """A watcher that has not heard from this node in time."""
    watcher = Watcher(node.peers, limit_s=60)
    watcher.expect(time.monotonic(), step)
    try:
        yield
    finally:
        watcher.stop()


@in_loop
async def test_the_watcher_of_a_follower_reaches_the_leader():
    async with linked("leader", "follower1") as (leader, follower):
        follower.peers.set_members((leader.member, follower.member))
        with overdue(follower, LongStep(FIRST_NUMBER, 0, 1000)):
            await work_until(lambda: leader.messages)
        assert FIRST_NUMBER < leader.messages[0].number <= FIRST_NUMBER + time.monotonic() * 1e6


@in_loop
async def test_a_bypass_counts_once_and_cannot_be_sent_back():
    async with linked("leader", "follower1") as (leader, follower):
        ((_, _, secret, signed, _),) = leader.peers.watcher_targets(STEP)
        for node, name in (follower, "leader"), (follower, "leader"), (leader, "follower1"):
            reader, writer = await asyncio.open_connection("127.0.0.1", node.peers.port)
            writer.write(encode_frame(Bypass(name, STEP, hmac.digest(secret, signed, "sha256"))))
            await reader.read()
            writer.close()
        assert (follower.messages, leader.messages) == ([STEP], [])


@pytest.mark.parametrize("tls", [False, True])
@in_loop
async def test_an_announcement_passes_a_full_link(tls):
    async with linked("leader", "follower1", tls=tls, queue_limit_bytes=1000) as (leader, follower):
        (inbound,) = follower.peers._links
        inbound._transport.pause_reading()
        first, second = append(1, size=4 * LARGE_BYTES), append(2, size=LARGE_BYTES)
        for message in first, second, BEAT:
            leader.peers.send("follower1", message)
        assert leader.peers.dialed_link("follower1").is_backed_up
        with overdue(leader, LongStep(FIRST_NUMBER, 1, 1000)):
            await work_until(lambda: follower.messages)
        assert (follower.messages[0].epoch, follower.messages[0].duration_ms) == (1, 1000)
        inbound._transport.resume_reading()
        await until(lambda: BEAT in follower.messages)
        assert [each for each in follower.messages if not isinstance(each, LongStep)] == [first, second, BEAT]
        assert follower.events_of(FrameArriving)
        assert not leader.events_of(LinkFull)


@in_loop
async def test_any_frame_that_arrives_in_parts_is_reported_and_a_large_one_is_a_step():
    async with linked("leader", "follower1") as (_, follower):
        (inbound,) = follower.peers._links
        steps = []
        follower.peers.on_large_frame = lambda: steps.append(size)
        for size in 1000, LARGE_BYTES:
            frame = bytes(encode_frame(append(1, size=size)))
            inbound.data_received(frame[:100])
            inbound.data_received(frame[100:])
            assert follower.events_of(FrameArriving)
        assert steps == [LARGE_BYTES]


@in_loop
async def test_the_parts_of_a_snapshot_are_reported_too():
    async with linked("leader", "follower1") as (_, follower):
        (inbound,) = follower.peers._links
        head, *others = map(bytes, snapshot_frames(1, Snapshot(1, 1, 1, 0, Configuration(1), 1), Slice()))
        inbound.data_received(head)
        for frame in others:
            inbound.data_received(frame[:-1])
            inbound.data_received(frame[-1:])
        assert isinstance(follower.messages[0], Snapshot)
        assert set(follower.events_of(FrameArriving)) == {FrameArriving("leader")}


@pytest.mark.parametrize("name", ["leader", "nobody"])
@in_loop
async def test_a_bypass_without_the_proof_of_a_link_is_ignored(name):
    async with linked("leader", "follower1") as (_, follower):
        reader, writer = await asyncio.open_connection("127.0.0.1", follower.peers.port)
        writer.write(encode_frame(Bypass(name, STEP, bytes(32))))
        await reader.read()
        writer.close()
        assert not follower.events


@in_loop
async def test_the_link_of_a_busy_peer_outlives_that_of_a_silent_one():
    async with (
        impostor("follower1", encode_frame(STEP)) as (busy, _),
        impostor("follower2") as (silent, _),
        linked("leader", peer_timeout_ms=200) as (leader,),
    ):
        leader.peers.set_members((leader.member, busy, silent))
        leader.peers.open_links()
        await until(lambda: len(leader.events_of(LinkDown)) >= 2)
        assert set(leader.events_of(LinkDown)) == {LinkDown("follower2")}


def test_a_large_entry_gets_a_frame_of_its_own():
    message = append(1, 2)
    message.entries.extend(append(3, 4, size=LARGE_BYTES).entries + append(5).entries)
    assert [[entry.version for entry in part.entries] for part in split_append(message)] == [[1, 2], [3], [4], [5]]
