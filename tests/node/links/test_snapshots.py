"""Snapshot chunks on a link: interleaving with other messages, and aborted streams."""

import asyncio

import msgspec
import pytest

from retinue.core.entries import Configuration, Row, Slice
from retinue.core.events import LinkDown, SnapshotArriving, SnapshotLeft
from retinue.core.keyspace.table import Table
from retinue.core.messages import Heartbeat, Snapshot
from retinue.node.links.network import NetworkPatch
from tests.node.links.linking import linked
from tests.waiting import in_loop, until

HEAD = Snapshot(7, 3, 200_000, 99, Configuration(3), 1)


def state(keys: int, size: int = 100) -> Slice:
    value = b"v" * size
    return Slice({f"key{version}": Row(version, 1, value) for version in range(1, keys + 1)})


HUGE = state(20_000, 10_000)
"""More than a link takes at once; all keys share one value."""


@in_loop
async def test_a_snapshot_of_200_000_keys_travels_beside_other_messages() -> None:
    async with linked("leader", "follower1") as (leader, follower):
        sent = state(200_000)
        leader.peers.send_snapshot("follower1", HEAD, sent)
        beats = 0
        while not any(isinstance(message, Snapshot) for message in follower.messages):
            leader.peers.send("follower1", Heartbeat(1, 1, beats, 0))
            beats += 1
            # At most one chunk is queued, never the whole snapshot.
            assert leader.peers.status()["follower1"].queued_bytes < 4_000_000
            await asyncio.sleep(0.005)
        (snapshot,) = (message for message in follower.messages if isinstance(message, Snapshot))
        assert {key: row for part in snapshot.slices for key, row in part.rows.items()} == sent.rows
        assert (snapshot.trusted, snapshot.chain) == (200_000, 99)
        assert len(follower.messages) > 10
        await until(lambda: leader.events_of(SnapshotLeft) == [SnapshotLeft("follower1", 200_000, whole=True)])
        assert len(follower.events_of(SnapshotArriving)) > 10
        assert leader.events_of(LinkDown) == []


@in_loop
async def test_a_newer_snapshot_replaces_one_in_flight() -> None:
    async with linked("leader", "follower1") as (leader, follower):
        leader.peers.send_snapshot("follower1", HEAD, HUGE)
        await until(lambda: leader.peers.status()["follower1"].sent_bytes > 3_000_000)
        leader.peers.send_snapshot("follower1", HEAD, state(10))
        await until(lambda: follower.messages)
        assert [message.slices for message in follower.messages if isinstance(message, Snapshot)] == [[state(10)]]
        await until(lambda: [left.whole for left in leader.events_of(SnapshotLeft)] == [False, True])


@in_loop
async def test_a_snapshot_response_goes_to_the_requester() -> None:
    async with linked("leader", "follower1") as (leader, follower):
        follower.peers.send_snapshot("leader", msgspec.structs.replace(HEAD, start=0), state(3000))
        await until(lambda: leader.messages)
        assert isinstance(leader.messages[0], Snapshot)
        await until(lambda: follower.events_of(SnapshotLeft) == [SnapshotLeft("leader", 200_000, whole=True)])


@pytest.mark.parametrize("how", ["no link", "closed", "cut", "lost"])
@in_loop
async def test_an_aborted_snapshot_is_reported_and_not_delivered(how: str) -> None:
    async with linked("leader", "follower1") as (leader, follower):
        if how == "lost":
            leader.network.configure(NetworkPatch(loss=1), ["follower1"])
        leader.peers.send_snapshot("follower2" if how == "no link" else "follower1", HEAD, HUGE)
        if how in ("closed", "cut"):
            await until(lambda: leader.peers.status()["follower1"].sent_bytes > 3_000_000)
        if how == "closed":
            leader.peers.close_links()
        if how == "cut":
            leader.network.configure(NetworkPatch(cut=["follower1"]), ["follower1"])
        await until(lambda: leader.events_of(SnapshotLeft))
        (left,) = leader.events_of(SnapshotLeft)
        assert left.whole == (how in ("no link", "lost")), "this node cannot know that it will not arrive"
        assert follower.messages == []


@in_loop
async def test_a_snapshot_of_a_table_that_is_replaced_meanwhile_is_reported_as_aborted() -> None:
    async with linked("leader", "follower1") as (leader, _):
        table = Table()
        table.load(state(20_000).rows)
        leader.peers.send_snapshot("follower1", HEAD, Slice(table.snapshot()))
        list(table.release())
        await until(lambda: [left.whole for left in leader.events_of(SnapshotLeft)] == [False])
