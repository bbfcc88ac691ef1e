"""The page's layout, keyboard use, reduced motion, accessibility and drawing logic."""

import re
from importlib import resources
from typing import Any

import pytest
from playwright.sync_api import Page, expect

from retinue.server.feed.assets import PAGE
from tests.browser.conftest import OpenPage
from tests.browser.reading import Reader

AXE = resources.files("axe_playwright_python").joinpath("axe.min.js").read_text(encoding="utf-8")

FAULTS = """(isPhone) => {
    const all = (selector) => [...document.querySelectorAll(selector)];
    const box = (one) => one.getBoundingClientRect();
    const meet = (a, b) => a.left + 1 < b.right && b.left + 1 < a.right && a.top + 1 < b.bottom && b.top + 1 < a.bottom;
    const isOnScreen = ({ width, height, left, right, top, bottom }) =>
        width > 0 && height > 0 && left >= 0 && right <= innerWidth && (isPhone || top >= 0 && bottom <= innerHeight);
    const parts = all(`#client-says:not(:empty), #leader-picture, #slots, .picture, #story .who > *,
        .node-acts button, .when .heading > *, .rule:not([hidden]) > *, #why-disabled:not([hidden]),
        #story .tally :is(dt, dd), .plays-freely :is(#quorums, .quorums .heading > *)`);
    const needed = [...parts, ...all("#source.simulated, #guide-text, #guide-acts button, #race, #pause")];
    const others = (one) => (one.closest("#pile-heading") ? parts : [...parts, ...all("#race")]);
    const isSmall = (one) => box(one).width > 0 && Math.min(box(one).width, box(one).height) < 40;
    const named = (fault, found) => found.map((one) => `${fault}: ${one.id || one.textContent}`);
    return [
        ...(document.documentElement.scrollWidth > innerWidth ? ["the page scrolls sideways"] : []),
        ...named("off the screen", needed.filter((one) => !isOnScreen(box(one)))),
        ...named("covered", parts.filter((one) => others(one).some((it) => it !== one && meet(box(one), box(it))))),
        ...named("too small for a finger", isPhone ? all("button, .tools a, #story input").filter(isSmall) : []),
    ];
}"""
"""Lists what is wrong with the layout. Only a phone may scroll, and only downwards."""

PHONE = (390, 844)
PROJECTOR = (1024, 768)
OTHER_SCREENS = ((1024, 650), (1280, 720), (1280, 800), (1366, 768), (1920, 1080), (768, 1024))


def font_size(page: Page) -> float:
    size: float = page.evaluate("parseFloat(getComputedStyle(document.getElementById('guide-text')).fontSize)")
    return size


def assert_fits(reader: Reader, *screens: tuple[int, int]) -> None:
    """Check the current step on these screens, on a phone, and on a projector with and without the stage."""
    page = reader.page
    for width, height in (*screens, PHONE, PROJECTOR):
        page.set_viewport_size({"width": width, "height": height})
        page.evaluate("scrollTo(0, 0)")
        assert page.evaluate(FAULTS, (width, height) == PHONE) == [], (width, height, reader.text)
    usual = font_size(page)
    page.get_by_role("button", name="Stage").click()
    page.wait_for_function("() => document.fullscreenElement")
    assert font_size(page) > 1.1 * usual
    assert page.evaluate(FAULTS, False) == [], ("stage", reader.text)
    page.keyboard.press("f")
    page.wait_for_function("() => !document.fullscreenElement")


def test_texts_of_a_cluster_cannot_become_elements() -> None:
    scripts = {file.name: file.read_text(encoding="utf-8") for file in PAGE.glob("*.js")}
    assert len(scripts) > 20
    makes_markup = re.compile(r"innerHTML|outerHTML|insertAdjacentHTML|document\.write|DOMParser|\beval\b|new Function")
    assert [name for name, text in scripts.items() if makes_markup.search(text)] == []


def test_a_guess_and_free_play_after_a_failover_fit_the_screen(files: str, open_page: OpenPage) -> None:
    reader = open_page(files)
    reader.begin("Slack")
    reader.reads("Drag the flag")
    assert_fits(reader, (1024, 650))
    reader.page.locator("#guide-text").evaluate("(text, refusal) => (text.textContent = refusal)", "Refused, " * 36)
    assert_fits(reader)
    reader.begin("Free play")
    reader.reads("Each write waits for the third of five.")
    reader.page.get_by_role("button", name="kill leader").click()
    expect(reader.page.locator("#leader-name")).to_contain_text("leads")
    reader.page.set_viewport_size({"width": 390, "height": 844})
    reader.page.get_by_role("button", name="cut follower").last.click()
    expect(reader.page.locator("#followers .cut .state")).to_contain_text("cut off")
    assert_fits(reader, *OTHER_SCREENS)


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_every_step_of_every_story_fits_every_screen(files: str, open_page: OpenPage) -> None:
    reader = open_page(files)
    texts = []
    while "Each write waits for" not in reader.text:
        onward = reader.page.locator("#guide-acts button:enabled").last.element_handle()
        texts.append(reader.text)
        assert_fits(reader, *OTHER_SCREENS)
        onward.click()
        onward.wait_for_element_state("hidden")
        reader.page.locator("#guide-acts button, .plays-freely #guide-text b").first.wait_for()
    assert "Textbook term: failover." in texts[-1]
    assert_fits(reader, *OTHER_SCREENS)


def test_a_phone_shows_the_flag_with_its_text(files: str, open_page: OpenPage) -> None:
    reader = open_page(files, width=390, height=664)  # The browser's own bars take the rest of the screen.
    reader.begin("Slack")
    reader.reads("Drag the flag")
    for part in ("#guide-text", "#guide-acts", "#guess"):
        expect(reader.page.locator(part)).to_be_in_viewport(ratio=0.99)


def test_no_line_crosses_the_numbers_of_the_means(scripts: Page) -> None:
    drawn = """async () => {
        const canvas = document.body.appendChild(Object.assign(document.createElement("canvas"), { id: "quorums" }));
        Object.assign(canvas.style, { width: "250px", height: "100px" });
        const quorums = new (await import("./quorums.js")).Quorums();
        const [pen, numbers, line] = [canvas.getContext("2d"), [], []];
        pen.fillText = (text, x, y) => text.length > 1 && numbers.push(y + quorums.sheet.rem / 2);
        pen.lineTo = (x, y) => line.push(y);
        const config = { write_quorum: 2, min_delay_ms: 0, max_delay_ms: 1000, links: {} };
        const nodes = [..."abcde"].map((name) => ({ name, counts: true }));
        quorums.add({ config, nodes, took: { count: 1, ms: [340] } });
        return [numbers, line];
    }"""
    bottoms_of_numbers, heights_of_line = scripts.evaluate(drawn)
    assert (len(bottoms_of_numbers), len(heights_of_line)) == (6, 5)
    assert max(bottoms_of_numbers) < min(heights_of_line)


def test_works_by_keyboard_only(files: str, open_page: OpenPage) -> None:
    reader = open_page(files + "#story=2")
    press = reader.page.keyboard.press
    reader.reads("Six questions")
    expect(reader.page.locator("[aria-current=step]")).to_have_text("The fastest")
    expect(reader.page.get_by_role("list", name="Stories").get_by_role("button")).to_have_count(6)
    press("n")
    reader.reads("Drag the flag")
    for _ in range(20):
        press("ArrowLeft")
    press("n")
    reader.reads("You said 300.")
    reader.page.get_by_role("button", name="Free play").press("Enter")
    reader.reads("Each write waits for")
    reader.page.locator("#timeline").focus()
    press("5")
    expect(reader.page.get_by_role("radio", name="5")).to_be_checked()
    press("Space")
    expect(reader.page.locator("#pause")).to_have_text("Go live")
    press("ArrowLeft")
    reader.page.locator("#leader-picture").focus()
    press("ArrowDown")
    press("Enter")
    expect(reader.page.locator("#request-says")).to_contain_text("PUT /kv/canvas/0,1")
    press("?")
    expect(reader.page.locator("#help")).to_be_visible()
    press("Escape")
    expect(reader.page.locator("#help")).to_be_hidden()


def test_without_motion_writes_appear_complete(files: str, open_page: OpenPage) -> None:
    reader = open_page(files, reduced_motion="reduce")
    label = reader.page.locator("#client-says")
    expect(label).not_to_be_empty()
    for _ in range(10):
        assert "waits" not in label.inner_text()
        reader.page.wait_for_timeout(100)


@pytest.mark.slow(unless=["light"])
@pytest.mark.parametrize("scheme", ["light", "dark"])
def test_axe_finds_nothing(files: str, open_page: OpenPage, scheme: str) -> None:
    reader = open_page(files, color_scheme=scheme)
    reader.page.evaluate(AXE)
    for story in ("Copies", "The fastest", "Who waits", "Free play"):
        reader.begin(story)
        reader.page.wait_for_timeout(400)
        found: dict[str, Any] = reader.page.evaluate("axe.run()")
        assert [(each["id"], each["nodes"][0]["html"]) for each in found["violations"]] == []


def test_the_curve_of_a_fixed_delay_does_not_dwarf_the_histogram(scripts: Page) -> None:
    highest = """async () => {
        const { Latencies } = await import("./latencies.js");
        const latencies = new Latencies();
        const config = { write_quorum: 1, min_delay_ms: 20, max_delay_ms: 20, delay_distribution: "fixed", links: {} };
        const tick = { t: 0, since: 0, nodes: [{ name: "follower1", counts: true }], config };
        latencies.follow({ latencies: () => {} }, tick);
        return Math.max(...latencies.curve);
    }"""
    assert scripts.evaluate(highest) == 1


@pytest.mark.parametrize("paused", [False, True])
def test_a_page_that_skipped_frames_still_pauses_at_the_response(scripts: Page, paused: bool) -> None:
    stands_at = """async (paused) => {
        const [{ History }, { Moment }] = await Promise.all([import("./history.js"), import("./moment.js")]);
        const history = Object.assign(new History(), { ticks: [{ t: 1000 }] });
        const moment = new Moment(history, { axis: 1000 }, () => false);
        if (paused) moment.pause();
        moment.stopAtAnswer();
        history.add("write", { v: 1, t: 1050, took: 100, mine: true, drawn: {}, acked: {} });
        moment.heard({ t: 4000 });
        moment.run(0);
        return moment.now;
    }"""
    assert scripts.evaluate(stands_at, paused) == 1150


def test_the_canvas_does_not_move_when_the_client_text_changes(files: str, open_page: OpenPage) -> None:
    tops = """["waits, 1 ms", "cannot know if it was saved"].map((text) => {
        document.getElementById("client-says").textContent = text;
        return document.getElementById("leader-picture").getBoundingClientRect().top;
    })"""
    assert len(set(open_page(files).page.evaluate(tops))) == 1


def test_a_hung_browser_does_not_skip_ahead_to_far_replication(scripts: Page) -> None:
    """The story "Fire" kills the leader after the response, and before the far followers get the entry at 800 ms."""
    passed_ms = """async () => {
        const simulation = new (await import("./simulation.js")).Simulation();
        simulation.connect(() => {});
        simulation.request("PATCH", "/config", { max_delay_ms: 20 });
        const begun = simulation.time.now;
        const answer = simulation.request("PUT", "/kv/canvas/0,0", { value: 3 });
        for (const end = performance.now() + 900; performance.now() < end; );
        await answer;
        return simulation.time.now - begun;
    }"""
    assert scripts.evaluate(passed_ms) < 800


def test_acknowledgements_keep_their_order_when_the_leader_responds_later(scripts: Page) -> None:
    drawn = """async ([took, near]) => {
        const { copyAt } = await import("./lanes.js");
        const write = { acked: { a: 20, b: 10, c: 20, d: 50 }, k: 2, outcome: "committed", took };
        return [..."bacd"].map((name) => Object.values(copyAt(write, name, () => near)));
    }"""
    assert scripts.evaluate(drawn, [21, True])[1] == [21, "decides", "21 ms, the 2nd: saved"]
    assert scripts.evaluate(drawn, [51, True])[1] == [20, "decides", "20 ms, the 2nd"]
    assert [copy[:2] for copy in scripts.evaluate(drawn, [40, False])] == [
        [10, "early"],
        [20, "decides"],
        [20, "early"],
        [50, "late"],
    ]


def test_the_end_of_the_axis_is_not_reported_as_a_latency(scripts: Page) -> None:
    script = """async (slow) => {
        const [{ Latencies }, { nearlyAll }] = await Promise.all([import("./latencies.js"), import("./pile.js")]);
        const latencies = new Latencies();
        const config = { write_quorum: 1, min_delay_ms: 0, max_delay_ms: 1000, links: {} };
        const tick = { t: 0, since: 0, nodes: [{ name: "follower1", counts: true }], config };
        latencies.follow({ latencies: (since, from, to, see) => [see(500, 97), see(slow, 3)] }, tick);
        return nearlyAll(latencies);
    }"""
    assert scripts.evaluate(script, 900) == "99 of 100 within 900 ms"
    assert scripts.evaluate(script, 3000) == "1 of 100 over 1050 ms"
