"""The manual as a site: it builds in strict mode, its search answers questions, and tables and formulas are legible."""

import json
import os
import re
import shutil
import subprocess
import sys
from urllib.parse import urlsplit

import pytest
from playwright.sync_api import expect

import retinue
from docs.tools.website import collect
from retinue.plumbing.ports import free_ports
from tests.manual import ROOT
from tests.waiting import wait_until

PHONE, LAPTOP = {"width": 390, "height": 844}, {"width": 1280, "height": 800}

FIRST_HITS = {
    "How do I back up my data?": "#how-do-i-back-up",
    "Where is my data stored?": "#where-is-my-data-stored",
    "What happens if the leader dies?": "#what-happens-if-the-leader-dies",
    "How do I change the port?": "#how-do-i-change-the-port",
    "How do I stop the cluster?": "#how-do-i-stop-the-cluster",
    "port already in use": "#how-do-i-change-the-port",
    "change port": "#how-do-i-change-the-port",
    "reset data": "#how-do-i-reset",
    "maximum value size": "#what-is-the-maximum-size",
    "backup": "operate.html#backup",
    "ttl": "#how-do-i-make-a-key-expire",
    "list all keys": "#how-do-i-list-all-keys",
    "windows": "#macos-and-windows",
    "race": "#what-is-the-race",
    # No page has these questions, with these filler words and endings.
    "Can I use it with Django?": "#django",
    "How can I stop my clusters?": "#how-do-i-stop-the-cluster",
    # The hit lacks a word of the question.
    "How do I get started?": "#how-do-i-install-and-start",
    "How do I add a password?": "or-set-a-password",
    "How do I check my homework?": "#check-your-solution",
    "How do I turn off the delay?": "#how-do-i-change-the-write-quorum-or-the-delay",
    # A name, a typo and an unfinished word.
    "get": "Client.get$",
    "quorom": "#what-is-a-write-quorum",
    "dashb": "#how-do-i-open-the-dashboard",
}

# The words of the tables that take more than one line. In code, only a space ends a word.
BROKEN_WORDS = r"""tables => tables.flatMap(table => {
  const broken = [];
  const walker = document.createTreeWalker(table, NodeFilter.SHOW_TEXT);
  while (walker.nextNode()) {
    const text = walker.currentNode;
    const words = text.parentElement.closest("code") ? /\S+/g : /\d[\d,.]*\d|\w+/g;
    for (const word of text.data.matchAll(words)) {
      const range = new Range();
      range.setStart(text, word.index);
      range.setEnd(text, word.index + word[0].length);
      if (new Set(Array.from(range.getClientRects(), box => box.top)).size > 1) broken.push(word[0]);
    }
  }
  return broken;
})"""
TOO_WIDE = "all => all.filter(each => each.scrollWidth > each.clientWidth).map(each => each.textContent.slice(0, 80))"


def build(folder):
    shutil.copy(ROOT / "mkdocs.yml", folder)
    (folder / "src").symlink_to(ROOT / "src")
    command = [sys.executable, "-m", "zensical", "build"]
    return subprocess.run(command, cwd=folder, env=os.environ | {"PYTHONPATH": ROOT}, text=True, capture_output=True)


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    """The folder of the built site."""
    folder = tmp_path_factory.mktemp("manual")
    collect(folder / "build/pages")
    done = build(folder)
    assert done.returncode == 0, done.stdout + done.stderr
    return folder / "build/site"


@pytest.fixture
def reader(site, browser):
    """A page that gets the site at http://localhost, and must request nothing from any other host."""
    hosts = set()

    def serve(route):
        url = urlsplit(route.request.url)
        hosts.add(url.hostname)
        route.fulfill(path=f"{site}{url.path}")

    with browser.new_context() as context:
        context.route("**", serve)
        yield context.new_page()
    assert hosts == {"localhost"}


def open_search(page):
    page.get_by_role("button", name="Search").first.click()
    return page.get_by_role("combobox", name="Search")


def test_a_reader_finds_a_docstring_by_search(reader):
    reader.goto("http://localhost/docs/internals/theory.html")
    assert reader.locator("header img").evaluate("logo => logo.naturalWidth") > 0
    expect(reader.locator("article p a").first).to_have_css("color", "rgb(0, 114, 178)")

    open_search(reader).fill("wait_for_replication")
    reader.locator('a[href$="#retinue.LocalCluster.wait_for_replication"]').click()
    reader.wait_for_url(re.compile(r"api\.html"))
    summary = retinue.LocalCluster.wait_for_replication.__doc__.splitlines()[0]
    expect(reader.locator("article")).to_contain_text(summary)
    missing = [name for name in retinue.__all__ if not reader.locator(f'[id="retinue.{name}"]').count()]
    assert missing == ["__version__"]


def test_the_first_hit_answers_an_everyday_question(reader):
    reader.goto("http://localhost/index.html")
    search, hits = open_search(reader), reader.get_by_role("option")
    for question, place in FIRST_HITS.items():
        search.fill("")
        expect(hits).to_have_count(0)
        search.fill(question)
        expect(hits.first, question).to_have_attribute("href", re.compile(place))


def test_an_unfinished_last_word_finds_its_page_although_it_is_a_word_too(reader):
    reader.goto("http://localhost/index.html")
    open_search(reader).fill(f"{'x' * 3000} dash")
    expect(reader.locator("[role=option][href*='how-do-i-open-the-dashboard']")).to_have_count(1)


def test_the_search_leaves_out_the_history(site):
    pages = {item["location"].partition("#")[0] for item in json.loads((site / "search.json").read_text())["items"]}
    assert "ARCHITECTURE.html" in pages
    assert [page for page in pages if re.search(r"CHANGELOG|decisions/\d", page)] == []


@pytest.mark.parametrize(
    "pattern", ["index", "*/*/errors", "*/*/subcommands", pytest.param("**/*", marks=pytest.mark.slow)]
)
def test_tables_keep_names_and_numbers_whole(site, reader, pattern):
    pages = [
        file.relative_to(site) for file in site.glob(f"{pattern}.html") if "<table>" in file.read_text(encoding="utf-8")
    ]
    assert pages
    for path in pages:
        reader.goto(f"http://localhost/{path}")
        for screen in PHONE, LAPTOP:
            reader.set_viewport_size(screen)
            assert reader.locator("article table").evaluate_all(BROKEN_WORDS) == [], (path, screen)
        assert reader.locator(".md-typeset__scrollwrap").evaluate_all(TOO_WIDE) == [], path


def test_formulas_fit_the_screen(reader):
    reader.goto("http://localhost/docs/internals/theory.html")
    expect(reader.locator("math[display=block] mfrac").first).to_be_visible()
    assert "\\" not in reader.locator("article").inner_text()
    for screen in PHONE, LAPTOP:
        reader.set_viewport_size(screen)
        assert reader.locator("div.arithmatex").evaluate_all(TOO_WIDE) == [], screen


@pytest.mark.slow
@pytest.mark.parametrize("link", ["gone.md", "ARCHITECTURE.md#gone"])
def test_a_broken_link_fails_the_build(tmp_path, link):
    collect(tmp_path / "build/pages")
    (tmp_path / "build/pages/README.md").write_text(f"# retinue\n\n[A link]({link})\n")
    done = build(tmp_path)
    assert done.returncode != 0
    assert "does not exist" in done.stdout + done.stderr


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("curl"), reason="needs curl")
def test_run_sh_serves_the_site(tmp_path):
    address = f"127.0.0.1:{free_ports(1)[0]}"
    fetch = ["curl", "--silent", f"http://{address}/docs/tutorial.html"]
    with subprocess.Popen([ROOT / "run.sh", "docs", "serve", "--dev-addr", address], cwd=tmp_path) as server:
        try:
            wait_until(lambda: b"<title>Tutorial" in subprocess.run(fetch, capture_output=True).stdout, "the site", 100)
        finally:
            server.terminate()
