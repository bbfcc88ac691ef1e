"""The live page in a real browser: the one that is installed here. Nothing is downloaded."""

from __future__ import annotations

import functools
import http.server
import os
import shutil
import threading
from collections.abc import Callable, Iterator

import pytest
from playwright.sync_api import Browser, Page, expect, sync_playwright

from retinue.dashboard.access import HEADERS
from retinue.live.assets import PAGE
from tests.browser.reading import WAIT_MS, Reader

BROWSERS = ("chromium", "chromium-browser", "google-chrome", "google-chrome-stable")

OpenPage = Callable[..., Reader]


class _Files(http.server.SimpleHTTPRequestHandler):
    """The files of the page as the dashboard serves them, and no cluster behind them."""

    def do_GET(self) -> None:
        if self.path == "/events":
            self.send_response(204)
            self.end_headers()
        else:
            super().do_GET()

    def end_headers(self) -> None:
        for name, value in HEADERS.items():
            self.send_header(name, value)
        super().end_headers()

    def log_message(self, format: str, *args: object) -> None:
        """Say nothing."""


@pytest.fixture(scope="session")
def files() -> Iterator[str]:
    """The address of the page without a cluster: it simulates one."""
    server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), functools.partial(_Files, directory=str(PAGE)))
    thread = threading.Thread(target=server.serve_forever)
    thread.start()
    yield f"http://127.0.0.1:{server.server_port}/"
    server.shutdown()
    thread.join()
    server.server_close()


@pytest.fixture(scope="package")
def browser() -> Iterator[Browser]:
    """The browser. It ends with these tests: while it runs, no other test can have an event loop in this thread."""
    found = next(filter(None, map(shutil.which, BROWSERS)), None)
    if found is None:
        pytest.skip("needs a browser (on Debian: apt install chromium)")
    # The sandbox of Chromium does not work for root, as which containers run tests.
    arguments = ["--no-sandbox"] if os.geteuid() == 0 else []
    expect.set_options(timeout=WAIT_MS)
    with sync_playwright() as playwright:
        running = playwright.chromium.launch(executable_path=found, args=arguments)
        yield running
        running.close()


@pytest.fixture
def open_page(browser: Browser) -> Iterator[OpenPage]:
    """Opens pages that must write nothing to the console."""
    said: list[str] = []
    pages: list[Page] = []

    def opened(url: str, *, width: int = 1280, height: int = 720, **how: object) -> Reader:
        page = browser.new_page(viewport={"width": width, "height": height}, **how)  # type: ignore[arg-type]
        page.on("console", lambda message: said.append(message.text))
        page.on("pageerror", lambda error: said.append(str(error)))
        pages.append(page)
        page.goto(url)
        return Reader(page)

    yield opened
    for page in pages:
        page.close()
    assert said == []
