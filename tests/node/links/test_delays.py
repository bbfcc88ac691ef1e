"""Entries and messages under a simulated network: delays, loss, cuts."""

import asyncio
import random
import time

import pytest

from retinue.core.events import LinkDown, LinkFull, LinkUp
from retinue.core.messages import Heartbeat
from retinue.node.links.delays import DeadlineTimer, DrawnDelays
from retinue.node.links.network import LinkConditions, LinkPatch, Network, NetworkPatch
from tests.node.links.linking import append, linked
from tests.waiting import in_loop, until


@in_loop
async def test_the_timer_fires_every_item_in_order_and_never_early() -> None:
    fired: list[float] = []

    def on_due(deadlines_s: list[float]) -> None:
        assert max(deadlines_s) <= time.monotonic()
        fired.extend(deadlines_s)

    timer = DeadlineTimer(asyncio.get_running_loop(), on_due)
    rng, begin_s = random.Random(1), time.monotonic()
    deadlines_s = [begin_s + rng.uniform(-0.01, 0.2) for _ in range(500)]
    for at_s in deadlines_s:
        timer.schedule([(at_s, at_s)])
    timer.schedule([(begin_s + 60, begin_s + 60)])
    await until(lambda: len(timer) == 1)
    assert fired == sorted(deadlines_s)
    timer.close()


@in_loop
async def test_an_earlier_deadline_overtakes_and_a_discarded_one_never_comes() -> None:
    order: list[str] = []

    def on_due(items: list[str]) -> None:
        order.extend(items)
        if "early" in items:
            timer.schedule([(time.monotonic() - 1, "at once")])

    timer = DeadlineTimer(asyncio.get_running_loop(), on_due)
    now_s = time.monotonic()
    timer.schedule([(now_s + 60, "late"), (now_s + 0.02, "discarded")])
    timer.discard(lambda item: item == "discarded")
    timer.schedule([(now_s + 0.04, "early")])
    await until(lambda: "at once" in order)
    assert order == ["early", "at once"]
    assert len(timer) == 1
    timer.close()


@in_loop
async def test_every_entry_arrives_after_its_own_delay() -> None:
    conditions = LinkConditions("uniform", 10, 150)
    async with linked("leader", "follower1", "follower2", conditions=conditions) as (leader, first, second):
        versions = range(1, 301)
        begin_s = time.monotonic()
        drawn = leader.peers.replicate(["follower1", "follower2"], append(*versions))
        await until(lambda: len(first.arrived_s) == len(second.arrived_s) == 300)
        expected = Network(conditions, seed=1)
        assert drawn == {n.name: [expected.draw_delay_ms(n.name) for _ in versions] for n in (first, second)}
        for node in (first, second):
            passed_ms = [(node.arrived_s[version] - begin_s) * 1000 for version in versions]
            assert all(passed >= delay for passed, delay in zip(passed_ms, drawn[node.name], strict=True))
            assert list(node.arrived_s) != sorted(node.arrived_s)


@in_loop
async def test_an_entry_keeps_its_delay_when_a_follower_catches_up():
    async with linked("leader", "follower1") as (leader, follower):
        created_s = time.monotonic()
        leader.peers.send_range("follower1", append(1, 2), {2: DrawnDelays(created_s, {"follower1": 200})})
        await until(lambda: len(follower.entries) == 2)
        assert follower.arrived_s[2] >= created_s + 0.2


@in_loop
async def test_in_order_no_entry_overtakes_another_and_the_draws_stay_the_same() -> None:
    conditions = LinkConditions("uniform", 0, 100, in_order_delivery=True)
    async with linked("leader", "follower1", conditions=conditions) as (leader, follower):
        begin_s = time.monotonic()
        drawn_ms = []
        for version in range(1, 101):
            drawn = leader.peers.replicate(["follower1"], append(version))
            assert drawn is not None
            drawn_ms += drawn["follower1"]
        await until(lambda: len(follower.arrived_s) == 100)
        assert list(follower.arrived_s) == list(range(1, 101))
        arrived_ms = [(at_s - begin_s) * 1000 for at_s in follower.arrived_s.values()]
        held_up_ms = [max(drawn_ms[: version + 1]) for version in range(100)]
        assert all(arrived >= due for arrived, due in zip(arrived_ms, held_up_ms, strict=True))
        assert held_up_ms[50] > drawn_ms[50], "the seed must make the middle one wait"
        expected = Network(conditions, seed=1)
        assert drawn_ms == [expected.draw_delay_ms("follower1") for _ in range(100)]


@in_loop
async def test_entries_due_together_form_one_append_with_the_latest_commit_point() -> None:
    async with linked("leader", "follower1", conditions=LinkConditions("fixed", 0, 60)) as (leader, follower):
        for version in range(1, 4):
            leader.peers.replicate(["follower1"], append(version, commit=version))
        leader.peers.replicate(["follower1"], append(4, epoch=8, start=4))
        time.sleep(0.1)  # noqa: ASYNC251 - the loop must not run before all four are due
        await until(lambda: len(follower.entries) == 4)
        assert follower.messages == [append(1, 2, 3, commit=3), append(4, epoch=8, start=4)]


@in_loop
async def test_only_links_with_a_delay_are_delayed_and_only_entries() -> None:
    async with linked("leader", "follower1", "follower2") as (leader, first, second):
        peers = ("follower1", "follower2")
        assert leader.peers.replicate(list(peers), append(1)) is None
        leader.network.configure(
            NetworkPatch(links={"follower1": LinkPatch(max_delay_ms=400, delay_distribution="fixed")}), peers
        )
        drawn = leader.peers.replicate([*peers, "follower3"], append(2))
        assert drawn == {"follower1": [400.0], "follower2": [0.0]}
        assert leader.peers.status()["follower1"].queued_bytes > 100
        leader.peers.send("follower1", Heartbeat(1, 1, 2, 0))
        await until(lambda: len(first.messages) == 3 and len(second.messages) == 2)
        assert first.messages == [append(1), Heartbeat(1, 1, 2, 0), append(2)]
        assert second.messages == [append(1), append(2)]


@in_loop
async def test_loss_drops_entries_and_other_messages_but_no_pings() -> None:
    async with linked("leader", "follower1", conditions=LinkConditions("uniform", 0, 20, loss=0.5)) as (
        leader,
        follower,
    ):
        leader.peers.replicate(["follower1"], append(*range(1, 1001)))
        for number in range(1000):
            leader.peers.send("follower1", Heartbeat(1, 1, number, 0))
        leader.network.configure(NetworkPatch(loss=0), ["follower1"])
        leader.peers.send("follower1", Heartbeat(1, 1, 5000, 0))
        drawn = leader.peers.replicate(["follower1"], append(1001))
        assert drawn is not None
        await until(lambda: 1001 in follower.arrived_s)
        await until(lambda: Heartbeat(1, 1, 5000, 0) in follower.messages)
        expected = Network(LinkConditions(loss=0.5), seed=1)
        kept = [sum(not expected.lost("follower1") for _ in range(1000)) for _ in ("entries", "heartbeats")]
        await until(lambda: len(follower.entries) == kept[0] + 1)
        assert sum(isinstance(message, Heartbeat) for message in follower.messages) == kept[1] + 1
        assert all(400 < count < 600 for count in kept)
        leader.network.configure(NetworkPatch(loss=1, max_delay_ms=0), ["follower1"])
        assert leader.peers.replicate(["follower1"], append(1002)) is None
        received_bytes = leader.peers.status()["follower1"].received_bytes
        await until(lambda: leader.peers.status()["follower1"].received_bytes > received_bytes + 20)
        assert leader.events_of(LinkDown) == []
        assert 1002 not in follower.arrived_s


@pytest.mark.parametrize("cut_at", ["leader", "follower1"])
@in_loop
async def test_a_short_cut_passes_nothing_and_heals_without_a_new_link(cut_at: str) -> None:
    async with linked("leader", "follower1") as (leader, follower):
        node, other = (leader, "follower1") if cut_at == "leader" else (follower, "leader")
        node.network.configure(NetworkPatch(cut=[other]), [other])
        leader.peers.replicate(["follower1"], append(1))
        follower.peers.send("leader", Heartbeat(1, 1, 1, 0))
        await asyncio.sleep(0.1)
        assert (leader.messages, follower.messages) == ([], [])
        node.network.configure(NetworkPatch(cut=[]), [other])
        leader.peers.replicate(["follower1"], append(2))
        await until(lambda: follower.messages == [append(2)])
        assert leader.events_of(LinkDown) == []


@pytest.mark.parametrize("cut_at", ["leader", "follower1"])
@in_loop
async def test_a_long_cut_takes_the_link_down_until_it_is_healed(cut_at: str) -> None:
    async with linked("leader", "follower1", peer_timeout_ms=150) as (leader, follower):
        node, other = (leader, "follower1") if cut_at == "leader" else (follower, "leader")
        node.network.configure(NetworkPatch(cut=[other]), [other])
        await until(lambda: leader.events_of(LinkDown) == [LinkDown("follower1")])
        await until(lambda: not follower.peers.status()["leader"].connected)
        await asyncio.sleep(0.3)
        assert len(leader.events_of(LinkUp)) == 1
        node.network.configure(NetworkPatch(cut=[]), [other])
        await until(lambda: len(leader.events_of(LinkUp)) == 2)


@in_loop
async def test_delayed_entries_count_towards_the_queue_limit_and_are_dropped_with_the_link() -> None:
    async with linked(
        "leader", "follower1", conditions=LinkConditions("fixed", 0, 3_000_000), queue_limit_bytes=1_000_000
    ) as (leader, follower):
        drawn = leader.peers.replicate(["follower1"], append(*range(1, 101), size=20_000))
        assert drawn == {"follower1": [3_000_000.0] * 100}
        assert leader.events_of(LinkFull) == [LinkFull("follower1")]
        assert leader.peers.status()["follower1"].queued_bytes < 1000
        leader.peers.replicate(["follower1"], append(1, size=20_000))
        assert leader.peers.status()["follower1"].queued_bytes > 20_000
        leader.peers.close_links()
        assert leader.peers.status()["follower1"].queued_bytes == 0
        assert follower.messages == []


@in_loop
async def test_no_part_of_an_append_that_overflows_the_queue_is_sent_later() -> None:
    async with linked(
        "leader", "follower1", conditions=LinkConditions("fixed", 0, 30), queue_limit_bytes=1_000_000
    ) as (leader, follower):
        leader.peers.replicate(["follower1"], append(*range(1, 101), size=20_000))
        assert leader.events_of(LinkFull) == [LinkFull("follower1")]
        leader.peers.replicate(["follower1"], append(200))
        await until(lambda: 200 in follower.arrived_s)
        assert follower.messages == [append(200)]
        assert leader.peers.status()["follower1"].queued_bytes == 0
