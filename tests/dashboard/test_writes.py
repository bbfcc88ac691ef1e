"""Writes through the dashboard: its own load, what is counted, and what is lost."""

from __future__ import annotations

import asyncio
import re
from contextlib import closing

import msgspec
import pytest

from retinue.client.pool import Pools
from retinue.dashboard.nodes import Nodes
from retinue.dashboard.pictures import PICTURES
from retinue.dashboard.writes import Writes
from retinue.live.assets import PAGE
from retinue.live.canvas import PAINTED
from retinue.live.events import LiveEvent
from tests.dashboard.conftest import Live
from tests.dashboard.watching import Event, states
from tests.waiting import in_loop


def place(key: str) -> int:
    return list(PAINTED).index(key)


def marked(bits: str) -> set[int]:
    return {number for number, bit in enumerate(f"{int(bits, 16):0128b}") if bit == "1"}


def test_the_load_paints_a_picture_at_its_rate(mended: Live) -> None:
    """A busy machine leaves writes out, or answers many at once. So: the rate at some time, and never more in all."""

    def written(since: Event, tick: Event) -> int:
        return int(tick["tally"]["acknowledged"] - since["tally"]["acknowledged"])

    def rate(since: Event, tick: Event) -> float:
        return 1000 * written(since, tick) / float(tick["t"] - since["t"])

    def keeps_up(tick: Event) -> bool:
        ticks.append(tick)
        return any(written(earlier, tick) > 50 and rate(earlier, tick) > 170 for earlier in ticks)

    ticks: list[Event] = []
    with mended.watching() as page:
        first = page.until(lambda tick: any(node["counts"] for node in tick["nodes"]))  # the leader tells
        mended("PUT", "/load", {"writes_per_second": 200}).checked()
        page.until(lambda tick: [int(shade) for shade in tick["keys"]] in PICTURES)
        page.until(keeps_up)
        ended = page.until(lambda tick: written(first, tick) > 400)
        assert ended["load"] == 200
        assert rate(first, ended) < 230


def test_the_page_simulates_the_same_pictures() -> None:
    drawn = re.findall(r"`([.0-3\s]{128,})`", (PAGE / "pictures.js").read_text(encoding="utf-8"))
    assert [[int(shade) for shade in re.sub(r"\s", "", text).replace(".", "0")] for text in drawn] == list(PICTURES)


def test_events_have_the_shapes_that_nodes_tell(live: Live) -> None:
    with live.watching() as page:
        events = iter(page)
        hello = next(events)
        assert hello["page"] == f"http://127.0.0.1:{live.record.port}"
        assert set(hello["can"]) == {"write", "config", "load", "processes", "promote"}
        page.until(lambda tick: any(node["counts"] for node in tick["nodes"]))  # the leader tells
        assert live("PUT", "/kv/canvas/3,0?trace=1", {"value": 2}).status == 200
        written = page.until(lambda write: write["mine"] and write["outcome"] == "committed", "write")
        assert (written["key"], written["value"]) == ("canvas/3,0", 2)
        for event in (hello, next(events), written):
            msgspec.convert(event, LiveEvent)


@in_loop
async def test_writes_may_be_answered_while_a_new_leader_is_asked(live: Live) -> None:
    with closing(Pools("")) as servers:
        nodes = Nodes(servers, {"leader": live.cluster.url("leader")})
        while nodes.leader is None:
            await nodes.look()
        writes = Writes(servers, nodes)
        never_written = 10**9
        for key in ("canvas/0,0", "canvas/1,0"):
            writes.saved(key, never_written)
        asking = asyncio.create_task(writes.check(nodes.leader))
        await asyncio.sleep(0)
        writes.saved("canvas/1,0", never_written + 1)
        writes.saved("canvas/2,0", never_written + 2)
        await asking
    assert (writes.lost, writes.holes) == (2, {"canvas/0,0"})


def test_a_write_that_burns_with_its_only_copies_is_a_hole(mended: Live) -> None:
    """The story "Fire": the write quorum is 1, and the one follower that is near dies with the leader."""
    mended("PATCH", "/config", {"write_quorum": 1, "min_delay_ms": 800, "max_delay_ms": 1000}).checked()
    mended("PATCH", "/config", {"links": {"follower1": {"min_ms": 0, "max_ms": 1}}}).checked()
    key = "canvas/7,3"
    with mended.watching() as page:
        page.until(lambda tick: tick["config"]["write_quorum"] == 1)
        assert mended("PUT", f"/kv/{key}", {"value": 3}).told["acks"] == 1
        for name in ("leader", "follower1"):
            mended.act(name, "kill")
        refusal = mended("POST", "/nodes/follower3/promote")
        assert refusal.status >= 400
        assert "accept" in refusal.told["detail"]
        mended.act("follower3", "promote", accept_loss=True)
        tick = page.until(lambda tick: "lost" in tick and tick["leader"] == "follower3")
        assert (tick["tally"]["lost"], marked(tick["lost"])) == (1, {place(key)})
        assert mended("PUT", f"/kv/{key}", {"value": 3}).status == 200
        assert page.until(lambda tick: "lost" not in tick)["tally"]["lost"] == 1
        # Only now: the old leader may take the leadership back, and writes are refused in that moment.
        mended.act("leader", "start")
        mended.act("follower1", "start")
        # The two remember a write that the others never had. Whoever is kept out for it copies everything anew.
        settled = page.until(lambda tick: set(states(tick).values()) <= {"up", "quarantined"})
        for name in [name for name, state in states(settled).items() if state == "quarantined"]:
            mended.act(name, "renew")
        page.until(lambda tick: set(states(tick).values()) == {"up"})


@pytest.mark.parametrize("rate", [-1, 1001, "5", None, True])
def test_the_load_has_bounds(live: Live, rate: object) -> None:
    assert live("PUT", "/load", {"writes_per_second": rate}).status == 422
