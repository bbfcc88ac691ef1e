"""Fixtures that open the live page in the installed browser. Nothing is downloaded."""

import functools
import http.server
import os
import shutil
import threading
from collections.abc import Callable, Iterator

import pytest
from playwright.sync_api import Browser, Page, expect, sync_playwright

from retinue.dashboard.access import HEADERS
from retinue.server.feed.assets import PAGE
from tests.browser.reading import WAIT_MS, Reader

BROWSERS = ("chromium-headless-shell", "chromium", "chromium-browser", "google-chrome", "google-chrome-stable")
"""The first has the same engine without a user interface, and needs a third less CPU time."""

OpenPage = Callable[..., Reader]


class _Files(http.server.SimpleHTTPRequestHandler):
    """Serves the page's files with the dashboard's headers, without a cluster."""

    def do_GET(self) -> None:
        if self.path == "/events":
            self.send_response(204)
            self.end_headers()
        elif self.path == "/blank":
            self.send_response(200)
            self.send_header("Content-Type", "text/html")
            self.end_headers()
            self.wfile.write(b'<!doctype html><link rel="icon" href="data:,">')
        else:
            super().do_GET()

    def end_headers(self) -> None:
        for name, value in HEADERS.items():
            self.send_header(name, value)
        super().end_headers()

    def log_message(self, format: str, *args: object) -> None:
        """Suppress the access log."""


@pytest.fixture(scope="session")
def files() -> Iterator[str]:
    """The URL of the page without a cluster, where it simulates one."""
    server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), functools.partial(_Files, directory=str(PAGE)))
    thread = threading.Thread(target=server.serve_forever)
    thread.start()
    yield f"http://127.0.0.1:{server.server_port}/"
    server.shutdown()
    thread.join()
    server.server_close()


@pytest.fixture(scope="package")
def browser() -> Iterator[Browser]:
    """The browser. Package-scoped: while it runs, no other test can run an event loop in this thread."""
    found = next(filter(None, map(shutil.which, BROWSERS)), None)
    if found is None:
        pytest.skip("needs a browser (on Debian: apt install chromium)")
    # Chromium's sandbox does not work as root, which is how containers run tests.
    arguments = ["--no-sandbox"] if os.geteuid() == 0 else []
    expect.set_options(timeout=WAIT_MS)
    with sync_playwright() as playwright:
        running = playwright.chromium.launch(executable_path=found, args=arguments)
        yield running
        running.close()


@pytest.fixture(scope="package")
def _blank_page(browser: Browser) -> Iterator[Page]:
    page = browser.new_page()
    yield page
    page.close()


@pytest.fixture
def scripts(files: str, _blank_page: Page) -> Iterator[Page]:
    """An empty page in which a test imports the scripts. It is reloaded for each test: a new one takes seconds."""
    messages: list[object] = []

    def note(message: object) -> None:
        messages.append(message)

    for event in ("console", "pageerror"):
        _blank_page.on(event, note)
    _blank_page.goto(f"{files}blank")
    yield _blank_page
    _blank_page.goto("about:blank")
    for event in ("console", "pageerror"):
        _blank_page.remove_listener(event, note)
    assert messages == []


@pytest.fixture
def open_page(browser: Browser) -> Iterator[OpenPage]:
    """Opens pages that must write nothing to the console."""
    messages: list[str] = []
    pages: list[Page] = []

    def opened(url: str, *, width: int = 1280, height: int = 720, **options: object) -> Reader:
        page = browser.new_page(viewport={"width": width, "height": height}, **options)  # type: ignore[arg-type]
        page.on("console", lambda message: messages.append(message.text))
        page.on("pageerror", lambda error: messages.append(str(error)))
        pages.append(page)
        page.goto(url)
        return Reader(page)

    yield opened
    for page in pages:
        page.close()
    assert messages == []
