"""The page and real processes: stories run on the practice cluster, say what happened, and spare the user's cluster."""

import re
import subprocess
from contextlib import ExitStack, closing, contextmanager

import pytest
from playwright.sync_api import expect

from retinue.cluster.local.cluster import Cluster
from retinue.dashboard import process
from retinue.plumbing.ports import free_ports
from tests.browser.reading import PRACTICE_START_MS, Reader
from tests.dashboard.conftest import Live, unchanging_facts
from tests.dashboard.test_process import dashboard, start_apart

BUTTONS = {
    "Copies": ["Paint for me", "Next", "Next"],
    "The fastest": ["Show me", "Next"],
    "The slowest": ["Show me", "Next"],
    "Who waits": ["4", "Next"],
    "Slack": ["Show me", "Next", "Kill a third", "Start them again", "Next"],
    "Fire": [
        "Write, then burn",
        "Whom do they elect?",
        "Force it",
        "Start the two again",
        "The same with three of five",
        "Write, then burn",
        "Play freely",
    ],
}


@pytest.fixture(scope="module")
def own(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("cluster"), free_ports(3), {"write_quorum": "2"}) as cluster:
        with closing(Live(cluster, start_apart(cluster.data_dir))) as live:
            yield live
        assert process.stop(cluster.data_dir)


@contextmanager
def reading(browser, address):
    """A page that may log refused requests, unlike those of `open_page`."""
    errors = []
    with closing(browser.new_page()) as page:
        page.on("pageerror", lambda error: errors.append(error))
        page.goto(address)
        yield Reader(page)
    assert errors == []


@contextmanager
def begun(reader, own, story):
    """Begin a story, and yield a client of its practice cluster."""
    with reader.page.expect_response("**/practice", timeout=PRACTICE_START_MS) as response:
        reader.begin(story)
    with closing(Live(own.cluster, own.record, response.value.json()["path"])) as practice:
        yield practice


@pytest.mark.slow(unless=["Fire-1"])
@pytest.mark.parametrize(
    ("story", "presses"), [(story, count) for story, buttons in BUTTONS.items() for count in range(len(buttons) + 1)]
)
def test_closing_the_page_at_any_step_leaves_the_users_cluster_as_it_was(own, browser, story, presses):
    before, changes = unchanging_facts(own.cluster), []
    with reading(browser, own.record.address) as reader:
        reader.page.on("request", lambda request: request.method == "GET" or changes.append(request.url))
        reader.begin(story)
        for button in BUTTONS[story][:presses]:
            reader.press(button)
        expect(reader.page.locator("#guide-acts button:enabled, #quorum input:enabled").first).to_be_visible()
        assert "stops here" not in reader.text
        expect(reader.page.locator("#source")).to_have_text("practice cluster")
    assert changes
    assert [url for url in changes if not url.startswith(f"http://127.0.0.1:{own.record.port}/practice")] == []
    assert unchanging_facts(own.cluster) == before


def test_a_refused_step_stops_the_story_with_the_reason_and_so_does_another_page(own, browser):
    with reading(browser, own.record.address) as reader:
        with begun(reader, own, "Fire") as practice:
            reader.reads("Then the room burns")
            reader.page.route("**/nodes/follower1/kill", lambda route: kill_first(practice, route))
            reader.press("Write, then burn")
            reader.reads("The story stops here. follower1 is not running")
        reader.press("Begin again")
        reader.reads("Then the room burns")
        for view in "Your data", "Fire":
            reader.begin(view)
        assert "Then the room burns" in reader.text, "the story goes on behind the view of the data"
        own("POST", "/practice").checked()
        reader.reads("another page began a story")
        expect(reader.page.locator("#source")).to_have_text("practice cluster, ended")


def test_a_reload_goes_on_with_free_play(own, browser):
    with reading(browser, own.record.address) as reader:
        reader.begin("Free play")
        reader.page.get_by_role("button", name="kill follower 2").click()
        reader.reads("Without an answer: follower 2.")
        reader.page.reload()
        reader.reads("Without an answer: follower 2.")
        expect(reader.page.get_by_role("button", name="start follower 2")).to_be_visible()


def test_a_change_that_waits_for_a_follower_says_so(own, browser):
    with reading(browser, own.record.address) as reader, begun(reader, own, "Free play") as practice:
        reader.reads("Each write waits")
        practice("PATCH", "/config", {"links": {"follower5": {"min_ms": 50_000, "max_ms": 50_000}}}).checked()
        reader.page.keyboard.press("5")
        expect(reader.page.locator("#toast.on")).to_contain_text("needs enough followers")


def kill_first(practice, route):
    practice.action("follower1", "kill")
    route.continue_()


@pytest.mark.slow
def test_a_measurement_stops_when_a_script_changes_its_conditions(own, browser):
    with reading(browser, own.record.address) as reader, begun(reader, own, "The slowest") as practice:
        reader.reads("Drag the flag")
        practice("PUT", "/load", {"writes_per_second": 10}).checked()
        reader.press("Show me")
        expect(reader.page.locator("#guide-acts")).to_contain_text("%")
        practice("PATCH", "/config", {"write_quorum": 1}).checked()
        reader.reads("changed during the measurement")


@pytest.mark.slow
def test_a_link_to_free_play_starts_nothing_and_its_commands_work_as_pasted(own, browser):
    with own.begin_practice() as other, reading(browser, f"{own.record.address}#free") as reader:
        page = reader.page
        reader.reads("Six questions")
        assert other("GET", "/status").status == 200
        reader.press("Begin")
        page.get_by_role("button", name="kill follower 2").click()
        page.get_by_role("button", name="start follower 2").wait_for()
        page.locator("#leader-picture").click()
        expect(page.locator("#request-says")).to_contain_text("PUT /kv/canvas/")
        page.context.grant_permissions(["clipboard-read", "clipboard-write"])
        page.get_by_role("button", name="curl").click()
        expect(page.locator("#toast")).to_contain_text("Bearer TOKEN")
        pasted = ["sh", "-c", page.evaluate("navigator.clipboard.readText()")]
        assert '"committed":true' in subprocess.run(pasted, capture_output=True, text=True, check=True).stdout


def test_a_page_without_the_token_says_why_it_simulates(own, open_page):
    plain = own.record.address.partition("#")[0]
    reader = open_page(plain)
    expect(reader.page.locator("#source")).to_have_text("your cluster")
    reader.begin("Copies")
    expect(reader.page.locator("#source.simulated")).to_contain_text("Practice nodes need the dashboard's token")
    reader.page.goto(f"{plain}#token=wrong#free")
    expect(reader.page.locator("#source.simulated")).to_contain_text("is not the dashboard's")


@pytest.mark.slow
def test_stories_need_the_dashboard_and_not_the_users_cluster(browser):
    silent, port = free_ports(2)
    with ExitStack() as page:
        with dashboard("--url", f"127.0.0.1:{silent}", "--port", str(port)) as (_, token):
            reader = page.enter_context(reading(browser, f"http://127.0.0.1:{port}/#token={token}#story=4"))
            reader.press("Begin")
            reader.press("4")
            reader.reads("replication lag")
        reader.reads("The story stops here. The dashboard does not respond.")


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_thirty_viewers_do_not_disturb_the_owner(own, browser):
    """The viewers draw nothing, because their own computers would do that."""
    plain = own.record.address.partition("#")[0]
    with ExitStack() as stack:
        for number in range(30):
            page = stack.enter_context(closing(browser.new_page(viewport={"width": 400, "height": 300})))
            page.add_init_script("window.requestAnimationFrame = () => {}")
            page.goto(plain + ("#data" if number % 2 else "#cluster"))
            expect(page.locator("#source")).to_have_text("your cluster")
        reader = stack.enter_context(reading(browser, own.record.address))
        reader.begin("The fastest")
        reader.press("Show me")
        reader.reads(re.compile(r"It is \d+ ms"))
        assert abs(reader.median() - 129) <= 50
        reader.begin("Fire")
        for button in BUTTONS["Fire"][:3]:
            reader.press(button)
        reader.reads("One saved write is lost.")
