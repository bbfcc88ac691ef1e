"""Config restore: a page's changes to the write quorum and the simulated network last while it is open."""

from __future__ import annotations

import asyncio
import json
import time
from contextlib import closing
from typing import Any

import pytest

from retinue.client.pool import Pools
from retinue.cluster.ports import free_ports
from retinue.dashboard import restore
from retinue.dashboard.nodes import PolledNodes
from retinue.dashboard.restore import GRACE_S, ConfigRestorer
from retinue.dashboard.writes import Writes
from retinue.lab.targets.retinue_discovery import find_cluster
from tests.dashboard.conftest import Live
from tests.dashboard.test_process import dashboard
from tests.dashboard.watching import Watching
from tests.serving import Client
from tests.waiting import in_loop, wait_until

STORY = {"write_quorum": 1, "max_delay_ms": 50, "links": {"follower1": {"min_ms": 5, "max_ms": 20}}}
OTHER_STORY = {"write_quorum": 3, "max_delay_ms": 100}


def current_config(live: Live) -> dict[str, Any]:
    """The config as the leader reports it."""
    config = live.cluster.request("leader", "GET", "/config").json_object
    return {name: config[name] for name in ("write_quorum", "min_delay_ms", "max_delay_ms", "links")}


def wait_for_config(live: Live, expected: dict[str, Any], what: str) -> None:
    wait_until(lambda: expected.items() <= current_config(live).items(), what, poll_s=0.2)


def change(live: Live, patch: dict[str, Any]) -> None:
    live("PATCH", "/config", patch).checked()


def outlast_the_grace(page: Watching) -> None:
    begun = page.until(lambda _: True)["t"]
    page.until(lambda tick: tick["t"] > begun + 1000 * (GRACE_S + 2))


def test_the_original_config_is_restored_after_the_last_page_closes(live: Live) -> None:
    wait_for_config(live, {"write_quorum": 2}, "earlier tests are over")
    original = current_config(live)
    with live.watching() as second:
        with live.watching():
            change(live, STORY)
        change(live, OTHER_STORY)
        outlast_the_grace(second)
    with live.watching() as loaded_again:
        outlast_the_grace(loaded_again)
        assert current_config(live)["write_quorum"] == 3
        assert "follower1" in current_config(live)["links"]
    wait_for_config(live, original, "nobody watches any more")


def test_link_overrides_are_restored_exactly(live: Live) -> None:
    wait_for_config(live, {"write_quorum": 2}, "earlier tests are over")
    live.cluster.request("leader", "PATCH", "/config", {"links": {"follower1": {"max_ms": 3}}}).checked()
    original = current_config(live)
    with live.watching():
        change(live, STORY)
        assert current_config(live) != original
    wait_for_config(live, original, "nobody watches any more")
    live.cluster.request("leader", "PATCH", "/config", {"links": None}).checked()


def test_a_hidden_page_gets_its_config_back_on_resume(live: Live) -> None:
    wait_for_config(live, {"write_quorum": 2}, "earlier tests are over")
    original = current_config(live)
    with live.watching():
        change(live, STORY)
        played = current_config(live)
    wait_for_config(live, original, "nobody watches any more")
    with live.watching():
        assert current_config(live) == original, "a new page changes nothing"
    with closing(Watching(live.record.port, resumes=True)):
        assert current_config(live) == original, "nor does one without the token"
    with closing(Watching(live.record.port, live.record.token, resumes=True)):
        assert current_config(live) == played
    wait_for_config(live, original, "it has gone for good")


@in_loop
async def test_a_restore_that_falls_due_during_a_resume_does_not_undo_it(start_leader, monkeypatch) -> None:
    monkeypatch.setattr(restore, "GRACE_S", -1)
    monkeypatch.setattr(restore, "POLL_S", 0)
    leader, is_open = start_leader(), False
    with closing(Pools("")) as pools:
        nodes = PolledNodes(pools, {"leader": leader.http.url})
        await nodes.poll()
        restorer = ConfigRestorer(Writes(pools, nodes))
        (await restorer.change(b'{"max_delay_ms": 50}', {"content-type": "application/json"})).checked()
        await restorer.restore()
        running = asyncio.create_task(restorer.run(lambda: is_open))
        await restorer.resume()
        is_open = True
        response = await restorer.change(b"{}", {"content-type": "application/json"})  # queues behind the restore
        running.cancel()
    assert response.json_object["max_delay_ms"] == 50


NEAR, FAR = {"min_ms": 1, "max_ms": 1}, {"min_ms": 9, "max_ms": 9}


@pytest.mark.parametrize(
    ("steps", "kept"),
    [
        ([("page", {"max_delay_ms": 5}), ("operator", {"write_quorum": 1})], {"write_quorum": 1}),
        ([("page", {"write_quorum": 1, "max_delay_ms": 5}), ("operator", {"max_delay_ms": 7})], {"max_delay_ms": 7}),
        ([("page", {"write_quorum": 1, "max_delay_ms": 5}), ("operator", {"write_quorum": 1})], {"write_quorum": 1}),
        (
            [("page", {"max_delay_ms": 5}), ("operator", {"max_delay_ms": 7}), ("page", {"max_delay_ms": 9})],
            {"max_delay_ms": 7},
        ),
        (
            [("page", {"write_quorum": 1, "max_delay_ms": 5}), ("operator", {"min_delay_ms": 3})],
            {"min_delay_ms": 3, "max_delay_ms": 3},
        ),
        (
            [("page", {"links": {"follower1": NEAR}}), ("operator", {"links": {"follower2": FAR}})],
            {"links": {"follower2": FAR}},
        ),
        ([("page", {"links": {"follower1": NEAR}}), ("operator", {"cut": ["follower1"]})], {"cut": ["follower1"]}),
        ([(who, {"links": {"follower1": NEAR}}) for who in ("page", "operator")], {"links": {"follower1": NEAR}}),
    ],
)
@in_loop
async def test_what_an_operator_has_set_is_neither_restored_nor_resumed(nodes, steps, kept) -> None:
    def config() -> dict[str, Any]:
        return nodes.send("GET", "/config").json_object

    nodes.start(1, 2, 0, write_quorum=2, failover_ms=0, max_data_bytes=0)
    nodes.wait_for(2)
    original = config()
    with closing(Pools("")) as pools:
        polled = PolledNodes(pools, {"leader": nodes.url(0)})
        await polled.poll()
        restorer = ConfigRestorer(Writes(pools, polled))
        for who, patch in steps:
            if who == "page":
                (await restorer.change(json.dumps(patch).encode(), {"content-type": "application/json"})).checked()
            else:
                nodes.send("PATCH", "/config", patch).checked()
        played = config()
        await restorer.restore()
        assert config() == original | kept
        nodes.send("PATCH", "/config", {"max_delay_ms": 11}).checked()
        await restorer.resume()
        assert config() == played | {"max_delay_ms": 11}


@in_loop
async def test_an_operators_links_outlast_a_story_under_another_leader(nodes) -> None:
    async def promote(number: int) -> None:
        nodes.send("POST", "/promote", {}, number).checked()
        nodes.wait_for(2, number)
        await polled.poll()

    nodes.start(1, 2, 0, failover_ms=0)
    nodes.wait_for(2)
    links = {"follower1": NEAR, "follower2": FAR}
    nodes.send("PATCH", "/config", {"links": links}).checked()
    with closing(Pools("")) as pools:
        polled = PolledNodes(pools, {str(number): nodes.url(number) for number in range(3)})
        restorer = ConfigRestorer(Writes(pools, polled))
        await promote(1)
        cleared = await restorer.change(b'{"links": null, "max_delay_ms": 5}', {"content-type": "application/json"})
        assert cleared.json_object["links"] == {}
        await find_cluster(pools, nodes.url(1))  # as `retinue verify` does, which must set nothing
        await restorer.restore()
        await promote(0)
    config = nodes.send("GET", "/config").json_object
    assert (config["links"], config["max_delay_ms"]) == (links, 0)


def test_a_quorum_that_cannot_be_changed_now_is_restored_later(healed: Live) -> None:
    """A change of the write quorum needs the old quorum."""
    wait_for_config(healed, {"write_quorum": 2}, "earlier tests are over")
    original = current_config(healed)
    with healed.watching():
        change(healed, OTHER_STORY)
        healed.action("follower2", "kill")
    wait_for_config(healed, original | {"write_quorum": 3}, "the network is restored")
    healed.action("follower2", "start")
    wait_for_config(healed, original, "the quorum is restored")


@pytest.mark.slow
def test_the_restore_waits_for_a_leader(healed: Live) -> None:
    """A remaining follower reports the write quorum of its settings, not the cluster's current one."""
    wait_for_config(healed, {"write_quorum": 2}, "earlier tests are over")
    with healed.watching():
        change(healed, {"write_quorum": 1})
        for name in ("leader", "follower1", "follower2"):
            healed.action(name, "kill")
        refused = healed("PATCH", "/config", {"write_quorum": 3})
        assert (refused.status, refused.json_object["outcome"]) == (503, "not_written")
    time.sleep(GRACE_S + 2)  # long enough for an attempt to restore
    healed.cluster.start()
    wait_until(
        lambda: healed.cluster.leader() == "leader" and current_config(healed)["write_quorum"] == 2, "they are restored"
    )


def test_a_dashboard_restores_the_config_before_it_stops(live: Live) -> None:
    wait_for_config(live, {"write_quorum": 2}, "earlier tests are over")
    original = current_config(live)
    urls = ",".join(live.cluster.url(name) for name in live.cluster.names)
    with dashboard("--url", urls, "--port", str(free_ports(1)[0])) as (port, token), closing(Client(port)) as client:
        client("PATCH", "/config", STORY, {"Authorization": f"Bearer {token}"}).checked()
        assert current_config(live) != original
    assert current_config(live) == original
