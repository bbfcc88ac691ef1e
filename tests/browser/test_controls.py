"""A control of the page shows its effect, or why it has none."""

import pytest
from playwright.sync_api import expect

from tests.browser.test_page import PHONE


@pytest.fixture
def player(files, open_page):
    reader = open_page(f"{files}#free")
    reader.reads("the third of five")
    return reader


@pytest.mark.parametrize("screen", ["stage", "phone"])
def test_the_reason_for_a_refusal_is_in_view(player, screen):
    page = player.page
    page.keyboard.press("5")
    player.reads("all followers")
    page.get_by_role("button", name="kill follower 5").click()
    player.reads("every write is refused")
    if screen == "phone":
        page.set_viewport_size({"width": PHONE[0], "height": PHONE[1]})
    else:
        page.keyboard.press("f")
    page.keyboard.press("3")
    expect(page.locator("#toast")).to_contain_text("needs 5 followers")
    expect(page.locator("#toast")).to_be_in_viewport(ratio=1)
    expect(page.locator("#toast")).to_have_css("opacity", "1")


def test_a_locked_control_says_why(files, open_page):
    reader = open_page(files)
    reader.begin("Fire")
    reader.reads("Then the room burns")
    expect(reader.page.locator("#delay-says")).to_have_text("800 to 1000 ms (follower 1: 5 to 20 ms).")
    reader.page.keyboard.press("w")
    expect(reader.page.locator("#toast")).to_contain_text("The story sets the rules")


def test_a_control_makes_a_paused_page_go_live(player):
    page = player.page
    page.locator("#pause").click()
    expect(page.locator("#pause")).to_have_text("Go live")
    page.get_by_role("button", name="kill follower 2").click()
    expect(page.locator("#pause")).to_have_text("Pause")
    expect(page.locator("#followers .down h2")).to_have_text("follower 2")


def test_enter_goes_from_step_to_step(files, open_page):
    reader = open_page(files)
    reader.page.get_by_role("button", name="Begin").press("Enter")
    for words in "Paint on the leader", "when may the leader tell a client":
        reader.reads(words)
        expect(reader.page.get_by_role("button", name="Next")).to_be_focused()
        reader.page.keyboard.press("Enter")
    reader.reads("Drag the flag")


def test_a_write_that_was_open_when_its_leader_fell_silent_stops_waiting(scripts):
    outcome = """async () => {
        const history = new (await import("./history.js")).History();
        const nodes = [{ name: "leader", state: "up" }];
        history.add("tick", { t: 1000, leader: "leader", epoch: 1, nodes, keys: "0".repeat(128), holds: {} });
        history.add("write", { v: 1, t: 1050, took: null, outcome: "pending", drawn: {}, acked: {} });
        history.add("tick", { t: 1200, leader: null, epoch: 1, nodes });
        return history.writes.map(({ outcome, took }) => [outcome, took]);
    }"""
    assert scripts.evaluate(outcome) == [["unknown", 150]]


def test_the_labels_of_a_narrow_axis_do_not_overlap(scripts):
    gaps = """async () => {
        const [{ drawAxis }, { ink }] = await Promise.all([import("./race.js"), import("./ink.js")]);
        ink.font = "sans-serif";
        const pen = document.createElement("canvas").getContext("2d");
        return [1050, 1260, 2177, 3135, 4515].flatMap((axis) => {
            const labels = [];
            pen.fillText = (text, x) => labels.push([x, x + pen.measureText(text).width]);
            drawAxis({ pen, rem: 14, x: (t) => (t / axis) * 185, right: 185, floor: 100, bottom: 50, top: 60 }, axis);
            return labels.slice(1).map(([begin], i) => begin - labels[i][1]);
        });
    }"""
    assert min(scripts.evaluate(gaps)) > 0
