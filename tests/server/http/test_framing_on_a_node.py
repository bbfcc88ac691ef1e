"""Generated writes over a real socket: a node stores each whole body, and nothing of a truncated one."""

import socket

from hypothesis import given, settings
from hypothesis import strategies as st

from tests.server.http.framing.generated import ordinary_requests, packets_of
from tests.server.http.framing.reference import read_requests, read_responses
from tests.server.http.sockets import connected
from tests.serving import read_all

WRITES = ordinary_requests([b"PUT"], [b"/kv/framing"], may_close=False).filter(
    lambda pair: pair[1] and b"dempotency-" not in pair[0]
)


@given(st.lists(WRITES, min_size=1, max_size=3), st.data())
@settings(max_examples=40)
def test_a_half_close_at_any_point_writes_the_whole_requests(alone, writes, drawn):
    data = b"".join(sent for sent, _ in writes)
    data = data[: len(data) - drawn.draw(st.integers(0, 6) | st.integers(0, len(data)))]
    whole = [each.request.body for each in read_requests(data) if each.request.body is not None]
    before = alone("PUT", "/kv/framing", b"before").json()["version"]
    with connected(alone) as raw:
        raw.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        for packet in drawn.draw(packets_of(data)):
            raw.sendall(packet)
        raw.shutdown(socket.SHUT_WR)
        statuses = [response.status for response in read_responses(read_all(raw), [])]
    assert statuses in ([200] * len(whole), [200] * len(whole) + [400])
    assert alone.last_version == before + len(whole)
    assert alone("GET", "/kv/framing", headers={"Accept": "application/octet-stream"}).body == [b"before", *whole][-1]
