"""The page as a node serves it: live on the leader, and with a link to the leader on a follower."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from playwright.sync_api import Browser, expect

from retinue.cluster import local
from retinue.cluster.ports import free_ports
from retinue.dashboard import process
from tests.browser.conftest import OpenPage
from tests.serving import Cluster, Host
from tests.waiting import wait_until


@pytest.fixture(scope="module")
def cluster(host: Host) -> Iterator[Cluster]:
    started = Cluster(host)
    yield started
    started.stop()


def test_the_leader_shows_itself(cluster: Cluster, open_page: OpenPage) -> None:
    leader = cluster.leader
    reader = open_page(f"{leader.http.url}/#free")
    expect(reader.page.locator("#source")).to_have_text("live, 3 nodes")
    assert leader("PUT", "/kv/canvas/0,0", {"value": 3}).status == 200
    expect(reader.page.locator("#acknowledged")).to_have_text("1")
    reader.page.keyboard.press("1")
    expect(reader.page.locator("#quorum input[value='1']")).to_be_checked()
    assert leader("GET", "/config").json()["write_quorum"] == 1
    expect(reader.page.locator("#cluster-summary")).to_contain_text("write quorum: 1 of 2 followers")
    expect(reader.page.locator("#why-disabled")).to_contain_text("Only the dashboard adds writes")


def test_per_link_delays_are_shown_until_the_slider_resets_them(cluster: Cluster, open_page: OpenPage) -> None:
    def config() -> Any:
        return cluster.leader("GET", "/config").json()

    links = {"follower1": {"min_ms": 20, "max_ms": 20}, "follower2": {"min_ms": 90, "max_ms": 90}}
    assert cluster.leader("PATCH", "/config", {"links": links}).status == 200
    reader = open_page(f"{cluster.leader.http.url}/#free")
    expect(reader.page.locator("#delay-says")).to_have_text("20 to 90 ms.")
    reader.page.locator("#delay-max").fill("200")
    wait_until(lambda: config()["links"] == {}, "no follower has a delay of its own")
    assert (config()["min_delay_ms"], config()["max_delay_ms"]) == (20, 200)
    assert cluster.leader("PATCH", "/config", {"min_delay_ms": 0, "max_delay_ms": 0}).status == 200


def test_a_follower_links_to_the_leader(cluster: Cluster, browser: Browser) -> None:
    page = browser.new_page()
    page.goto(cluster.followers[0].http.url)
    page.get_by_role("link", name="the leader's page").click()
    expect(page.locator("#source")).to_have_text("live, 3 nodes")
    page.close()


def test_without_the_token_of_the_dashboard_a_page_offers_no_changes(tmp_path: Path, open_page: OpenPage) -> None:
    with local.Cluster(tmp_path, free_ports(2), {"write_quorum": "1"}):
        address = process.start(tmp_path).address
        try:
            page = open_page(address.partition("#")[0] + "#free").page
            expect(page.locator("#source")).to_have_text("live, 2 nodes, read-only")
            expect(page.locator("#load")).to_be_disabled()
            expect(page.locator("#quorum")).to_have_css("opacity", "0.5")
            expect(page.locator("#why-disabled")).to_contain_text("need the dashboard's token")
            expect(page.locator("#followers h2")).to_have_text("follower 1")
            expect(page.locator("#followers button")).to_have_count(0)
            page.goto(address)  # in the same tab, where only the fragment changes
            expect(page.locator("#source")).to_have_text("live, 2 processes on this machine")
            expect(page.locator("#followers button").first).to_be_visible()
            expect(page.locator("#why-disabled")).to_be_hidden()
            assert "token" not in page.url
            page.close()  # It would reconnect to the stopped dashboard, which logs an error.
        finally:
            process.stop(tmp_path)


def test_the_page_follows_a_member_change(tmp_path: Path, open_page: OpenPage) -> None:
    with local.Cluster(tmp_path, free_ports(4), {"write_quorum": "1"}) as cluster:
        reader = open_page(f"{cluster.url('leader')}/#free")
        expect(reader.page.locator("#followers h2")).to_have_text(["follower 1", "follower 2", "follower 3"])
        cluster.request("leader", "DELETE", "/members/follower1", timeout_s=15).checked()
        expect(reader.page.locator("#followers h2")).to_have_text(["follower 2", "follower 3"])
        expect(reader.page.locator("#source")).to_have_text("live, 3 nodes")
        reader.page.close()  # It would reconnect to the stopped leader, which logs an error.
