"""Generated requests reach the application as h11 reads them, however they are split, and get one response each."""

import random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from retinue.lab.simulator.virtual_time import run_virtually
from tests.selection import scaled
from tests.server.http.framing import generated
from tests.server.http.framing.application import HANDLERS, Handler, Recorder
from tests.server.http.framing.comparison import compare
from tests.server.http.framing.generated import CHUNKED, SMUGGLED, ordinary_requests, packets_of
from tests.server.http.framing.network import PACES, Pace, converse, deliveries
from tests.server.http.raw_requests import HEAD, REQUESTS, UPGRADE

STREAMS = {
    "ordinary": generated.ordinary_streams(),
    "odd": generated.odd_streams(),
    "truncated": generated.truncated_streams(),
    "damaged": generated.damaged_streams(),
}
CAMPAIGN = pytest.param(scaled(20_000), marks=[pytest.mark.long, pytest.mark.timeout(1800)], id="campaign")
CHUNKS = b"1\r\na\r\n0\r\n\r\n"


def compare_in(packets, seed, handlers=HANDLERS):
    """The seed picks the handlers and the pace evenly. Hypothesis would favour the first of each."""
    data = b"".join(packets)
    rng = random.Random(seed + data)
    return compare(data, rng.choices(handlers, k=3), [(packets, rng.choice(PACES))])


@pytest.mark.parametrize("examples", [pytest.param(100, id="sample"), CAMPAIGN])
@pytest.mark.parametrize("kind", STREAMS)
def test_generated_requests(kind, examples):
    @given(STREAMS[kind].flatmap(packets_of), st.binary(max_size=1))
    @settings(max_examples=examples)
    def check(packets, seed):
        compare_in(packets, seed)

    check()


@given(st.lists(ordinary_requests(may_close=False), min_size=1, max_size=3), st.data())
@settings(max_examples=40)
def test_ordinary_requests_are_served_with_their_bodies(requests, drawn):
    """This does not rely on h11, nor on the list of what we may refuse."""
    data = b"".join(sent for sent, _ in requests)
    served = compare_in(drawn.draw(packets_of(data)), b"", [Handler()])
    assert [request.body for request in served] == [body for _, body in requests]


def _framings():
    lengths = [b"Content-Length: %b\r\n" % each.replace(b"@", b"%d" % len(CHUNKS)) for each in generated.ODD_LENGTHS]
    codings = [b"Transfer-Encoding: %b\r\n" % each for each in generated.ODD_CODINGS]
    for odd in dict.fromkeys(lengths + codings):
        for other in (b"", lengths[0], CHUNKED):
            yield from dict.fromkeys([odd + other, other + odd])


ODDITIES = {
    "lines": [line + b"\r\nHost: localhost\r\n\r\n" for line in generated.ODD_LINES],
    "headers": [HEAD + header + CHUNKED + b"\r\n" + CHUNKS for header in generated.ODD_HEADERS],
    "framings": [HEAD + framing + b"\r\n" + CHUNKS for framing in _framings()],
    "framings with an upgrade": [HEAD + UPGRADE + framing + b"\r\n" + CHUNKS for framing in _framings()],
    "chunk sizes": [HEAD + CHUNKED + b"\r\n" + size % 1 + CHUNKS[1:] for size in generated.ODD_SIZES],
    "ends of chunks": [HEAD + CHUNKED + b"\r\n1\r\na\r\n" + end for end in generated.ODD_ENDS],
}


@pytest.mark.parametrize("kind", ODDITIES)
def test_each_oddity(kind):
    for request in ODDITIES[kind]:
        data = request + SMUGGLED
        compare(data, [Handler()], deliveries(data, random.Random(data))[:1])


@pytest.mark.parametrize("handler", [Handler(), Handler("never", "streamed")], ids=["read", "unread"])
def test_a_cut_or_a_half_close_at_each_byte(handler):
    data = HEAD + CHUNKED + b"\r\n4;a\r\n\r\n\r\n\r\n0\r\nA: b\r\n\r\n" + SMUGGLED
    for at in range(1, len(data)):
        compare(data, [handler], [([data[:at], data[at:]], Pace())])
        compare(data[:at], [handler], [([data[:at]], Pace(waits=False))])


@pytest.mark.parametrize("handler", HANDLERS, ids="-".join)
def test_a_pipeline_at_each_pace(handler):
    data = b"".join(sent for sent, _ in REQUESTS) * 4 + b"HEAD / HTTP/1.1\r\n\r\nGET / HTTP/1.0\r\n\r\n"
    packets = [data[at : at + 6000] for at in range(0, len(data), 6000)]
    assert len(compare(data, [handler], [(packets, pace) for pace in PACES[::5]])) == 4 * len(REQUESTS) + 2


@pytest.mark.parametrize("framing", [b"Content-Length: 1\r\n", CHUNKED], ids=["length", "chunks"])
@pytest.mark.parametrize(("version", "is_invited"), [(b"1.1", True), (b"1.0", False)])
def test_only_a_client_of_http_1_1_is_asked_for_its_body(framing, version, is_invited):
    async def run():
        head = b"PUT / HTTP/%b\r\nExpect: 100-continue\r\n%b\r\n" % (version, framing)
        return await converse(Recorder([Handler()]).connect(), [head], Pace())

    _, early = run_virtually(run())
    assert early.startswith(b"HTTP/1.1 100 Continue\r\n\r\n") == is_invited
