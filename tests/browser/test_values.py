"""The data view shows a value whole, shows where nodes differ, and stays true while nobody leads."""

import re
import shlex
import subprocess
from contextlib import closing

import pytest
import redis
from playwright.sync_api import expect

from retinue.node.status.contents import PAGE_ROWS, TEXT_BYTES
from tests.browser.test_data import address, client, cluster, listed, values  # noqa: F401 - fixtures
from tests.browser.test_page import AXE
from tests.dashboard.test_newest import watched  # noqa: F401 - a fixture
from tests.waiting import wait_until

# ruff: noqa: F811 - the tests take the imported fixtures as arguments


def choose(page, key):
    page.locator("#key-rows").get_by_role("button", name=key, exact=True).click()
    expect(page.locator("#value-key")).to_have_text(key)


def press(page, button):
    page.locator("#value-pages").get_by_role("button", name=button).click()


def rows(page, pager="#value-pages"):
    return expect(page.locator(f"{pager} tbody tr"))


def cells(*texts):
    return re.compile(r"^\s*" + r"\s*".join(map(re.escape, texts)) + r"\s*$")


def assert_accessible_and_fits(page):
    page.evaluate(AXE)
    assert page.evaluate("axe.run()")["violations"] == []
    assert page.evaluate("document.documentElement.scrollWidth") <= page.viewport_size["width"]


def test_values_are_exact_and_whole_and_the_page_shows_where_a_node_differs(cluster, client, address, open_page):
    long_key = "app:production:cache:v2:tenant:acme-corporation:session:0001"
    document = '{"id":9007199254740993,"price":1.10,"note":"<b>a, \\"b\\": [c]","none":{},"plan":"free"}'
    client.set(long_key, document)
    client.zadd("sched", {"job1": 1799099307.984123, "job2": 1767225600123457})
    for number in 1, 2, 3:
        client.xadd("orders", {"item": number}, id=f"{number}-0")
    for group in "billing", "shipping":
        client.xgroup_create("orders", group, 0)
    client.xreadgroup("billing", "alice", {"orders": ">"}, count=2)
    cluster.wait_until_trusted()
    page = open_page(f"{address}#data", width=1024, height=768).page
    methods = set()
    page.on("request", lambda request: methods.add(request.method))

    choose(page, long_key)
    lines = ['"id": 9007199254740993,', '"price": 1.10,', r'"note": "<b>a, \"b\": [c]",', '"none": {},']
    expect(page.locator("#value pre")).to_contain_text("free")
    assert page.locator("#value pre").text_content() == "\n  ".join(["{", *lines, '"plan": "free"\n}'])
    choose(page, "sched")
    rows(page).to_have_text([cells("job1", "1799099307.984123"), cells("job2", "1767225600123457")])
    choose(page, "orders")
    rows(page).to_have_text([cells(f"{number}-0", "item", str(number)) for number in (1, 2, 3)])
    groups = [cells("billing", "2", "1", "2-0"), cells("billing", "alice", "2"), cells("shipping", "0", "3", "0-0")]
    rows(page, "#group-pages").to_have_text(groups)

    cluster.leader("PATCH", "/config", {"cut": ["follower2"]}).checked()
    client.xack("orders", "billing", "1-0")
    client.set(long_key, document.replace("free", "paid"))
    expect(page.locator("#data-text")).to_have_text("orders is a stream of 3. Its newest version is on 2 of 3 nodes.")
    expect(page.locator("#group-pages .newest").last).to_have_text(cells("leader", "billing", "alice", "1"))
    expect(page.locator("#group-pages .other").last).to_have_text(cells("follower 2", "billing", "alice", "2"))
    expect(page.locator("#value-pages")).to_contain_text("No difference on this page.")
    assert_accessible_and_fits(page)
    assert page.evaluate("document.documentElement.scrollHeight") <= 768
    choose(page, long_key)
    expect(page.locator("#value mark")).to_have_text(["paid", "free"])
    page.set_viewport_size({"width": 390, "height": 844})
    assert_accessible_and_fits(page)
    assert methods == {"GET"}


def test_large_values_come_in_pages_and_a_distant_difference_is_found(cluster, client, address, open_page):
    client.rpush("jobs", "x" * 1000 + "the end", *range(1, 3 * PAGE_ROWS))
    client.set("numbers", f'["{"a b " * (TEXT_BYTES // 4)}c",12]')
    client.set("price", "Prix : 1 200 €".replace(" ", "\N{NO-BREAK SPACE}"))
    client.set("picture", b"\x89PNG\r\n\x1a\n\x00\\\xc3\xa9")
    cluster.wait_until_trusted()
    page = open_page(f"{address}#data&key=jobs").page
    rows(page).to_have_count(PAGE_ROWS)
    press(page, "Read all 1,007 bytes")
    expect(page.locator("#value pre")).to_have_text("x" * 1000 + "the end")
    press(page, "Back to the rows")
    press(page, "End")
    expect(page.locator("#value-pages tbody tr").last).to_have_text(cells("299", "299"))

    requests = []
    page.on("request", lambda request: requests.append(request.url))
    for _ in range(4):
        page.wait_for_event("request", lambda request: "/replicas" in request.url)
    assert [url for url in requests if "/value" in url] == []

    cluster.leader("PATCH", "/config", {"cut": ["follower1"]}).checked()
    client.lset("jobs", 250, "changed")
    expect(page.locator("#value-pages")).to_contain_text("changed")  # The comparison begins on the page that is open.
    press(page, "Start")
    expect(page.locator("#value-pages")).to_contain_text("No difference on this page.")
    press(page, "Next difference")
    differing = [cells("leader", "250", "changed"), cells("follower 1", "250", "250")]
    expect(page.locator("#value-pages :is(.newest, .other)")).to_have_text(differing)

    client.ltrim("jobs", 0, 5)
    page.locator("#compare").select_option("")
    rows(page).to_have_count(6)

    choose(page, "price")
    expect(page.locator("#value pre")).to_contain_text("Prix")
    expect(page.locator("#value pre")).not_to_contain_text("0000000")
    choose(page, "picture")
    expect(page.locator("#value pre")).to_have_text(
        "0000000 89 50 4e 47 0d 0a 1a 0a .PNG.... 0000008 00 5c c3 a9 .\\.."
    )
    choose(page, "numbers")
    expect(page.locator("#value-pages")).to_contain_text("Bytes 1 to 16,384 of 16,392.")
    press(page, "Next")
    expect(page.locator("#value-pages")).to_contain_text("Bytes 16,385 to 16,392")
    assert page.locator("#value pre").text_content() == 'b c",\n  12\n]'


def test_the_address_keeps_the_place_and_text_differs_from_the_byte_that_it_spells(cluster, client, address, open_page):
    with closing(redis.Redis(port=cluster.leader.resp.port, db=3)) as third:
        third.mset({r"lit\x41": "typed", "litA": "other", b"lit\xff": 42, " ": "space", "a&b=#c": "odd"})
        third.xgroup_create("stream", "group", mkstream=True)
    cluster.leader("PUT", "/kv/number?db=3", {"value": 42}).checked()
    client.set("first", 1)
    page = open_page(f"{address}#data").page
    page.locator("#database").select_option("3")
    listed(page).to_have_text(['" "', "a&b=#c", "litA", r"lit\\x41", "number", "stream", r"lit\xff"])
    expect(page.locator("#key-rows .value")).to_have_text(
        ["space", "odd", "other", "typed", "42", "no entries", '"42"']
    )
    expect(page.locator("#key-rows .bytes")).to_have_text([r"\xff"])
    choose(page, "a&b=#c")
    page.locator("#prefix").fill("lit*")
    expect(page.locator("#key-note")).to_contain_text("Patterns do not work")
    page.locator("#prefix").fill("lit\\")
    page.keyboard.press("Enter")
    page.reload()
    listed(page).to_have_text([r"lit\\x41"])
    expect(page.locator("#data-text")).to_have_text("a&b=#c of database 3 is odd on all 3 nodes.")
    page.locator("#prefix").fill(r"lit\\x41")
    page.get_by_role("button", name="Watch").press("Enter")
    values(page).to_have_text(["typed"] * 3)
    page.goto(f"{page.url.partition('#')[0]}#data&key=first")
    expect(page.locator("#value pre")).to_have_text("1")
    listed(page).to_have_text(["first"])


def test_the_list_leaves_a_page_whose_keys_are_gone(client, address, open_page):
    client.mset({f"key{number:02}": 1 for number in range(51)})
    page = open_page(f"{address}#data").page
    page.get_by_role("button", name="Next page").click()
    listed(page).to_have_text(["key50"])
    client.delete("key50")
    listed(page).to_have_count(50)


@pytest.mark.parametrize("place", ["dashboard", "dashboard without its token", "follower"])
def test_the_command_of_the_empty_view_works_as_pasted(cluster, client, address, browser, place):
    url = {"dashboard": address, "follower": cluster.followers[0].http.url + "/"}.get(place, address.partition("#")[0])
    with closing(browser.new_page(permissions=["clipboard-read", "clipboard-write"])) as page:
        page.goto(f"{url}#data&db=2&key=it's+new")
        page.locator("#write-copy").click()
        expect(page.locator("#write-copy")).to_have_text("Copied")
        subprocess.run([*shlex.split(page.evaluate("navigator.clipboard.readText()")), "-fsS"], check=True)
        expect(page.locator("#value pre")).to_have_text("blue")
        expect(page.locator("#write")).to_be_hidden()


def test_without_a_leader_the_page_knows_deletions_and_writes_that_were_never_saved(watched, browser):
    watched.put(0, "size", "small")
    watched.cut(0)
    assert watched.send(0, "PUT", "/kv/size?timeout_ms=50", {"value": "ghost"}).status == 504
    watched.send(1, "POST", "/promote", {}).checked()
    watched.send(1, "DELETE", "/kv/color").checked()
    watched.put(1, "new", "here")
    wait_until(lambda: (status := watched.send(2, "GET", "/status").json())["trusted"] == status["last_version"])
    watched.nodes.nodes[1].kill()
    with closing(browser.new_page()) as page:
        page.goto(f"{watched.url}/#data&key=color")
        expect(page.locator("#data-text")).to_have_text("color is deleted on at least 1 of 3 nodes.")
        expect(page.locator("#replicas .old")).to_contain_text(re.compile("blue.*old.*still claims to lead"))
        expect(page.get_by_role("img", name="leader")).to_have_count(0)
        expect(page.locator("#value-facts")).to_contain_text("Not the newest value. On leader")
        listed(page).to_have_text(["new", "size"])
        expect(page.locator("#key-count")).to_have_text("2")
        choose(page, "size")
        expect(page.locator("#replicas .old .note")).to_contain_text("never saved")
        expect(page.locator("#value mark")).to_have_text(["small", "ghost"])


def test_the_dashboard_doubts_a_value_if_all_holders_of_a_later_one_may_be_down(watched, browser):
    watched.cut(1)
    watched.put(0, "color", "green")
    for number in 0, 2:
        watched.nodes.nodes[number].kill()
    with closing(browser.new_page()) as page:
        page.goto(f"{watched.url}/#data&key=color")
        expect(page.locator("#data-text")).to_have_text("color is blue on at least 1 of 3 nodes, and that may be old.")
        expect(page.locator("#key-source")).to_contain_text("may lack the newest writes")


def test_a_leader_under_load_knows_that_its_followers_lack_a_key_too(cluster, client, open_page):
    page = open_page(f"{cluster.leader.http.url}/#data&key=never").page
    values(page).to_have_text(["no value"] * 3)
    with cluster.holding_back():
        assert cluster.leader("PUT", "/kv/other?timeout_ms=1", {"value": 1}).status == 504
        expect(page.locator("#key-rows .version")).to_contain_text("pending")
        values(page).to_have_text(["no value"] * 3)


def test_a_follower_that_is_cut_off_doubts_its_value_and_not_the_cluster(nodes, browser):
    nodes.start(1, 2, 0, failover_ms=500)
    nodes.wait_for(2)
    nodes.put("blue")
    wait_until(lambda: nodes.send("GET", "/kv/color", number=2).status == 200)
    nodes.send("PATCH", "/config", {"cut": ["leader", "follower1"]}, number=2).checked()
    with closing(browser.new_page()) as page:
        page.goto(f"{nodes.url(2)}/#data")
        expect(page.locator("#data-text")).to_have_text("color is blue on this node, and that may be old.")
        expect(page.locator("#replicas .note").last).to_contain_text("may be old")
        expect(page.locator("#cluster-summary")).to_contain_text("This node reaches no other node")
        expect(page.locator("#cluster-summary")).not_to_contain_text("Nobody leads")
