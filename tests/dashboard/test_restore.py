"""The write quorum and the simulated network, which pages change for as long as they are open."""

from __future__ import annotations

import time
from contextlib import closing
from typing import Any

from retinue.cluster.ports import free_ports
from retinue.dashboard.restore import GRACE_S
from tests.dashboard.conftest import Live
from tests.dashboard.test_process import dashboard
from tests.dashboard.watching import Watching
from tests.serving import Client
from tests.waiting import wait_until

STORY = {"write_quorum": 1, "max_delay_ms": 50, "links": {"follower1": {"min_ms": 5, "max_ms": 20}}}
OTHER_STORY = {"write_quorum": 3, "max_delay_ms": 100}


def rules(live: Live) -> dict[str, Any]:
    """As the leader itself tells them."""
    config = live.cluster.request("leader", "GET", "/config").told
    return {name: config[name] for name in ("write_quorum", "min_delay_ms", "max_delay_ms", "links")}


def change(live: Live, patch: dict[str, Any]) -> None:
    live("PATCH", "/config", patch).checked()


def outlast_the_grace(page: Watching) -> None:
    begun = page.until(lambda _: True)["t"]
    page.until(lambda tick: tick["t"] > begun + 1000 * (GRACE_S + 2))


def test_the_last_page_that_goes_leaves_the_rules_that_the_first_one_found(live: Live) -> None:
    wait_until(lambda: rules(live)["write_quorum"] == 2, "earlier tests are over")
    found = rules(live)
    with live.watching() as second:
        with live.watching():
            change(live, STORY)
        change(live, OTHER_STORY)
        outlast_the_grace(second)
    with live.watching() as loaded_again:
        outlast_the_grace(loaded_again)
        assert rules(live)["write_quorum"] == 3
        assert "follower1" in rules(live)["links"]
    wait_until(lambda: rules(live) == found, "nobody watches any more")


def test_a_link_gets_back_what_it_had_of_its_own_and_no_more(live: Live) -> None:
    wait_until(lambda: rules(live)["write_quorum"] == 2, "earlier tests are over")
    live.cluster.request("leader", "PATCH", "/config", {"links": {"follower1": {"max_ms": 3}}}).checked()
    found = rules(live)
    with live.watching():
        change(live, STORY)
        assert rules(live) != found
    wait_until(lambda: rules(live) == found, "nobody watches any more")
    live.cluster.request("leader", "PATCH", "/config", {"links": None}).checked()


def test_a_page_that_was_hidden_finds_its_story_again(live: Live) -> None:
    wait_until(lambda: rules(live)["write_quorum"] == 2, "earlier tests are over")
    found = rules(live)
    with live.watching():
        change(live, STORY)
        played = rules(live)
    wait_until(lambda: rules(live) == found, "nobody watches any more")
    with live.watching():
        assert rules(live) == found, "a new page changes nothing"
    with closing(Watching(live.record.port, resumes=True)):
        assert rules(live) == found, "nor does one without the token"
    with closing(Watching(live.record.port, live.record.token, resumes=True)):
        assert rules(live) == played
    wait_until(lambda: rules(live) == found, "it has gone for good")


def test_a_quorum_that_cannot_be_changed_now_is_restored_later(mended: Live) -> None:
    """A change of the write quorum needs as many followers as the old one asks for."""
    wait_until(lambda: rules(mended)["write_quorum"] == 2, "earlier tests are over")
    found = rules(mended)
    with mended.watching():
        change(mended, OTHER_STORY)
        mended.act("follower2", "kill")
    wait_until(lambda: rules(mended) == found | {"write_quorum": 3}, "the network is restored")
    mended.act("follower2", "start")
    wait_until(lambda: rules(mended) == found, "the quorum is restored")


def test_while_nobody_leads_the_rules_wait(mended: Live) -> None:
    """A follower that is left tells the write quorum of its settings, not the one in force."""
    wait_until(lambda: rules(mended)["write_quorum"] == 2, "earlier tests are over")
    with mended.watching():
        change(mended, {"write_quorum": 1})
        for name in ("leader", "follower1", "follower2"):
            mended.act(name, "kill")
        refused = mended("PATCH", "/config", {"write_quorum": 3})
        assert (refused.status, refused.told["outcome"]) == (503, "not_written")
    time.sleep(GRACE_S + 2)  # until then it would have restored the rules
    mended.cluster.start()
    wait_until(lambda: mended.cluster.leader() == "leader" and rules(mended)["write_quorum"] == 2, "they are restored")


def test_a_dashboard_that_is_stopped_restores_the_rules_first(live: Live) -> None:
    wait_until(lambda: rules(live)["write_quorum"] == 2, "earlier tests are over")
    found = rules(live)
    urls = ",".join(live.cluster.url(name) for name in live.cluster.names)
    with dashboard("--url", urls, "--port", str(free_ports(1)[0])) as (port, token), closing(Client(port)) as client:
        client("PATCH", "/config", STORY, {"Authorization": f"Bearer {token}"}).checked()
        assert rules(live) != found
    assert rules(live) == found
