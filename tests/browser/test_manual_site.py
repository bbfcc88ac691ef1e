"""The manual as a site: it builds in strict mode, has the Python API and the formulas, and its search works."""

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
from retinue.cluster.ports import free_ports
from tests.manual import ROOT
from tests.waiting import wait_until


def build(folder):
    shutil.copy(ROOT / "mkdocs.yml", folder)
    (folder / "src").symlink_to(ROOT / "src")
    command = [sys.executable, "-m", "zensical", "build"]
    return subprocess.run(command, cwd=folder, env=os.environ | {"PYTHONPATH": ROOT}, text=True, capture_output=True)


def test_a_reader_finds_a_docstring_by_search(tmp_path, browser):
    collect(tmp_path / "build/pages")
    done = build(tmp_path)
    assert done.returncode == 0, done.stdout + done.stderr
    hosts = set()

    def serve(route):
        url = urlsplit(route.request.url)
        hosts.add(url.hostname)
        route.fulfill(path=f"{tmp_path}/build/site{url.path}")

    with browser.new_context() as context:
        context.route("**", serve)
        page = context.new_page()
        page.goto("http://localhost/docs/internals/theory.html")
        expect(page.locator("math[display=block] mfrac").first).to_be_visible()
        assert "\\" not in page.locator("article").inner_text()
        assert page.locator("header img").evaluate("logo => logo.naturalWidth") > 0
        expect(page.locator("article p a").first).to_have_css("color", "rgb(0, 114, 178)")

        page.get_by_role("button", name="Search").first.click()
        page.get_by_role("combobox", name="Search").fill("wait_for_replication")
        page.locator('a[href$="#retinue.LocalCluster.wait_for_replication"]').click()
        page.wait_for_url(re.compile(r"api\.html"))
        summary = retinue.LocalCluster.wait_for_replication.__doc__.splitlines()[0]
        expect(page.locator("article")).to_contain_text(summary)
        missing = [name for name in retinue.__all__ if not page.locator(f'[id="retinue.{name}"]').count()]
        assert missing == ["__version__"]
    assert hosts == {"localhost"}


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
