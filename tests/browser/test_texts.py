"""The data view shows keys and values as they are, and finds a key that is typed as it is shown."""

import re
import shlex
import subprocess
from contextlib import closing

from hypothesis import given, settings
from hypothesis import strategies as st
from playwright.sync_api import expect

from retinue.node.status.previews import escaped_key, unescaped
from tests.browser.test_data import address, client, cluster, listed, values  # noqa: F401 - fixtures
from tests.browser.test_values import choose, press, rows
from tests.plumbing.test_escaping import ORDINARY_TEXTS

# ruff: noqa: F811 - the tests take the imported fixtures as arguments

ARABIC = "المستخدم:محمد عبد الرحمن الخوارزمي"
CODER = "\N{WOMAN}\N{ZERO WIDTH JOINER}\N{PERSONAL COMPUTER}"
COOK = "\N{WOMAN}\N{ZERO WIDTH JOINER}\N{COOKING}"

AWKWARD = [b"\\", b"x", b"x41", b"xfF", b"0", b'"', b" ", b"\n", b"\xff", b"\xd7", b"\x90", b"#00000000", b"+&%"]
KEYS = st.lists(st.sampled_from(AWKWARD) | st.binary(max_size=2) | st.text(max_size=2).map(str.encode)).map(b"".join)

ROUND_TRIPS = """async (keys) => {
    const { keyButton, keyOf } = await import("./keys.js");
    const { keepInAddress, placeInAddress } = await import("./address.js");
    return keys.map((key) => {
        keepInAddress({ db: null, prefix: "", key: { db: 0, key } });
        return [keyOf(keyButton(key).textContent), placeInAddress().key.key];
    });
}"""

NUMBER_IS_LAST = r"""(place) => {
    const lefts = {};
    const texts = document.createTreeWalker(document.querySelector(place), NodeFilter.SHOW_TEXT);
    while (texts.nextNode()) {
        for (const [name, pattern] of [["word", /\p{Script=Arabic}/u], ["number", /\d/]]) {
            const at = texts.currentNode.data.search(pattern);
            if (at < 0) continue;
            const range = new Range();
            range.setStart(texts.currentNode, at);
            range.setEnd(texts.currentNode, at + 1);
            lefts[name] = range.getBoundingClientRect().left;
        }
    }
    return lefts.word < lefts.number;
}"""


def test_the_beginning_of_a_key_in_quotes_is_a_prefix(scripts):
    prefixes = """async (typed) => typed.map((await import("./keys.js")).prefixOf)"""
    assert scripts.evaluate(prefixes, ['""q', '" pad', '"a', '"a "', "a"]) == ['"q', " pad", "a", "a ", "a"]


def test_any_key_is_found_by_the_text_that_shows_it_and_by_its_address(scripts):
    @settings(max_examples=20, deadline=None)
    @given(st.lists(KEYS, min_size=9, max_size=9))  # Chromium allows 200 changes of the address in ten seconds.
    def check(keys):
        found = scripts.evaluate(ROUND_TRIPS, [*map(escaped_key, keys)])
        assert [[*map(unescaped, pair)] for pair in found] == [[key, key] for key in keys]

    check()


def test_a_key_that_is_typed_as_the_list_shows_it_is_found(client, address, open_page):
    keys = {
        '" padded "': b" padded ",
        r"\\server\share": rb"\\server\share",
        r"lit\\x41": rb"lit\x41",
        r"sess:\x00b[\xdd\\\xd7\x90": b"sess:\x00b[\xdd\\\xd7\x90",
    }
    client.mset({key: number for number, key in enumerate(keys.values())} | {"z" * 2000: "long"})
    page = open_page(f"{address}#data").page
    page.get_by_role("button", name="zzz").click()
    page.reload()
    values(page).to_have_text(["long"] * 3)
    for number, shown in enumerate(keys):
        page.locator("#prefix").fill(shown)
        listed(page).to_have_text([shown])
        page.get_by_role("button", name="Watch").click()
        values(page).to_have_text([f'"{number}"'] * 3)
        expect(page.locator("#value-key")).to_have_text(shown)
    page.locator("#prefix").fill(r"sess:\x0")
    expect(page.locator("#key-note")).to_contain_text(r"\xNN is a byte")


def test_the_command_writes_the_key_that_was_typed(client, address, browser):
    with closing(browser.new_page(permissions=["clipboard-read", "clipboard-write"])) as page:
        page.goto(f"{address}#data&key=" + r"a\x09b\c")
        page.locator("#write-copy").click()
        expect(page.locator("#write-copy")).to_have_text("Copied")
        subprocess.run([*shlex.split(page.evaluate("navigator.clipboard.readText()")), "-fsS"], check=True)
        assert client.keys() == [b"a\tb\\c"]
        page.goto(page.url.partition("#")[0] + r"#data&key=a\xff")
        expect(page.locator("#value-key")).to_have_text(r"a\xff")
        expect(page.locator("#write")).to_be_hidden()


def test_text_in_any_script_is_neither_escaped_nor_torn_apart(cluster, client, address, open_page):
    texts = [*ORDINARY_TEXTS, ARABIC, CODER * 5 + "!"]
    client.mset({text: text for text in texts} | {"job": f"a {CODER}"})
    client.hset("hash", mapping={text: text for text in texts})
    cluster.wait_until_trusted()
    page = open_page(f"{address}#data&key=hash").page
    rows(page).to_have_count(len(texts))
    listed(page).to_have_count(len(texts) + 2)
    assert sorted(page.locator("#value-pages td").all_text_contents()) == sorted(texts * 2)
    expect(page.locator("#data .bytes")).to_have_count(0)
    assert {*texts} < {*page.locator("#key-rows th").all_text_contents()}
    assert {ARABIC, CODER * 5 + "!"} < {*page.locator("#key-rows .key bdi").all_text_contents()}
    expect(page.locator("#key-rows .space")).to_have_count(2)
    choose(page, ARABIC)
    expect(page.locator("#data-text b:dir(rtl)")).to_have_text([ARABIC])

    choose(page, "job")
    cluster.leader("PATCH", "/config", {"cut": ["follower2"]}).checked()
    client.set("job", f"a {COOK}")
    expect(page.locator("#value mark")).to_have_text([COOK, CODER])


def test_right_to_left_words_do_not_reorder_a_key_or_json(client, address, open_page):
    client.set("user:محمد:42", '{"العمر": 7}')
    page = open_page(f"{address}#data&key=user:محمد:42").page
    for place in "#key-rows .key", "#value-key", "#data-text b", "#value pre":
        expect(page.locator(place).first).to_contain_text(re.compile("42|7"))
        assert page.evaluate(NUMBER_IS_LAST, place), place


def test_a_binary_key_keeps_its_beginning_in_the_list(client, address, open_page):
    client.set(b"sess:" + b"\xff" * 16, 1)
    page = open_page(f"{address}#data").page
    expect(page.locator("#key-rows .key bdi")).to_have_text(["sess:" + r"\xff" * 13, r"\xff" * 3])


def test_a_value_that_ends_before_the_open_page_is_shown_from_its_start(client, address, open_page):
    client.set("text", "long " * 16_000)
    page = open_page(f"{address}#data&key=text").page
    press(page, "Next")
    expect(page.locator("#value-pages")).to_contain_text("Bytes 16,385 to")
    client.set("text", "short")
    expect(page.locator("#value pre")).to_have_text("short")
    expect(page.locator("#value-pages")).not_to_contain_text("Bytes")


def test_a_ttl_is_shown_to_the_second(client, address, open_page):
    client.set("lease", 1, ex=61 * 3600 + 1800)
    page = open_page(f"{address}#data&key=lease").page
    expect(page.locator("#key-rows .ttl")).to_have_text(re.compile(r"^221,\d{3} s$"))
    expect(page.locator("#value-facts")).to_contain_text(re.compile(r"in 221,\d{3} s \(2 d 13 h 2\d min \d+ s\)"))
