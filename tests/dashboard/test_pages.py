"""The dashboard's viewer limit, and viewers that stop reading."""

import socket
from contextlib import ExitStack, closing

from retinue.server.feed.feed import VIEWERS
from retinue.server.feed.traces import MINE_PER_TICK
from tests.dashboard.conftest import Live
from tests.dashboard.watching import Watching
from tests.waiting import wait_until


def refused(live: Live) -> bool:
    with live.watching() as page:
        return page.response.status == 429


def test_head_takes_no_viewer_slot(live: Live) -> None:
    response = live("HEAD", "/events")
    assert (response.status, response.headers["content-type"]) == (200, "text/event-stream; charset=utf-8")


def test_viewers_without_the_token_cannot_lock_the_owner_out(live: Live) -> None:
    with ExitStack() as stack:
        viewers = [stack.enter_context(closing(Watching(live.record.port))) for _ in range(VIEWERS + 1)]
        assert [viewer.response.status for viewer in viewers] == [200] * VIEWERS + [429]
        with live.watching() as page:
            page.until(lambda tick: any(node["counts"] for node in tick["nodes"]))


def test_a_page_that_stops_reading_loses_its_slot(live: Live) -> None:
    with ExitStack() as stack:
        stalled = stack.enter_context(socket.socket())
        stalled.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1024)
        stalled.connect(("127.0.0.1", live.record.port))
        headers = f"Host: 127.0.0.1:{live.record.port}\r\nAuthorization: Bearer {live.record.token}"
        stalled.sendall(f"GET /events HTTP/1.1\r\n{headers}\r\n\r\n".encode())
        assert stalled.recv(12) == b"HTTP/1.1 200"
        pages = [stack.enter_context(live.watching()) for _ in range(VIEWERS - 1)]
        assert refused(live)
        for page in pages:
            page.until(lambda tick: any(node["counts"] for node in tick["nodes"]))
        for _ in range(200):
            for _ in range(MINE_PER_TICK):
                live("PUT", f"/kv/{'x' * 1000}?trace=1", {"value": 1}).checked()
            for page in pages:
                page.until(lambda _: True)
            if not refused(live):
                break
        else:
            raise AssertionError("it kept its slot")
        pages[0].until(lambda _: True)
    wait_until(lambda: not refused(live), "closed pages release their slots")
