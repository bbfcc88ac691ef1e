"""The frames between the proxy and the leader, in both directions."""

import msgspec

from retinue.server.resp.protocol import frames
from retinue.server.resp.protocol.frames import frame, request
from retinue.server.resp.protocol.replies import OK
from tests.fuzz.packets import splits

MODULES = {"retinue.server.resp.protocol.frames"}
WORDS = [b"\x91" * 64, b"\xdd\x7f\xff\xff\xff", b"\xdf\x7f\xff\xff\xff", b"\xa1\xff"]
HEADER_LIMIT_BYTES = 4000


def seeds():
    get = request(b"GET", b"color")
    to_leader = [
        frame(frames.Resume(3, 7, 9, b"state"), request(b"MULTI")),
        frame(frames.Round(3, True, 1.5, 8), get, get),
        frame(frames.Acknowledge(5)),
        frame(frames.Reads(), get, get),
        frame(frames.EndOfInput()),
        frame(frames.End(5)),
    ]
    to_proxy = [
        frame(frames.Replies(3, 9, True, state=b"state", subscriptions={get: True}, retry_as=[b"WAIT", b"1"]), OK * 9),
        frame(frames.ReadReplies(2, 9), OK * 2),
        frame(frames.Notice()),
        frame(frames.Closed("why"), b"x"),
    ]
    headers = [msgspec.msgpack.encode(frames.Closed("why")), b"\x92\x05" + b"\x91" * 700 + b"\0"]  # an unknown field
    return [*to_leader, *to_proxy, b"".join(to_leader), b"".join(to_proxy), *headers]


def check(data):
    for stream in data, with_header(data):  # A mutation seldom keeps the size of a header right.
        for decoder in frames.TO_LEADER, frames.TO_PROXY:
            whole = received(decoder, [stream])
            for packets in splits(stream):
                assert received(decoder, packets) == whole
            if whole is not ValueError:
                again = b"".join(frame(decoder.decode(header), payload) for header, payload in whole)
                assert received(decoder, [again], 2 * HEADER_LIMIT_BYTES) == whole


def with_header(header):
    return len(header).to_bytes(4) + bytes(8) + header


def received(decoder, packets, header_limit_bytes=HEADER_LIMIT_BYTES):
    """The complete frames as encoded headers with their payloads, or `ValueError`."""
    reader, complete, chunks = frames.ProxyFrameReader(decoder, header_limit_bytes), [], []
    try:
        for packet in packets:
            for header, chunk, is_last in reader.feed(packet):
                chunks.append(chunk)
                if is_last:
                    complete.append((msgspec.msgpack.encode(header), b"".join(chunks)))
                    chunks = []
    except ValueError:
        return ValueError
    return complete
