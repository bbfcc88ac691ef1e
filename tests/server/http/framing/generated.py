"""Hypothesis strategies for streams of requests: ordinary ones, and ones with odd or invalid framing."""

from itertools import pairwise

from hypothesis import strategies as st

from tests.server.http.raw_requests import UPGRADE

SMUGGLED = b"PUT /kv/smuggled HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1\r\n\r\nx"
CHUNKED = b"Transfer-Encoding: chunked\r\n"

METHODS = [b"PUT", b"GET", b"HEAD", b"POST", b"DELETE", b"PATCH", b"OPTIONS"]
TARGETS = [b"/kv/a", b"/", b"/kv/a%2Fb?db=1&x=?", b"/kv/?", b"//a/../b;c", b"http://localhost:80/kv/a?b"]
HEADERS = [
    *(UPGRADE, b"Connection: upgrade\r\nUpgrade: websocket\r\n", b"Connection: keep-alive\r\n", b"TE: trailers\r\n"),
    *(b"Idempotency-Key: a\r\n", b"idempotency-key: b\r\n", b"X-Empty:\r\n", b"X-A: \t1 2\t \r\n", b"x-a:\xe9\r\n"),
    *(b"X-Content-Length: 3\r\n", b"X-Note: Transfer-Encoding: chunked\r\n", b"X-Pad: %b\r\n" % (b"a" * 3000)),
]
EXPECTATIONS = [b"Expect: 100-continue\r\n", b"expect: 100-Continue\r\n"]
CLOSES = [b"Connection: close\r\n", b"connection: TE, Close\r\n"]
EXTENSIONS = [b"", b"", b";a", b";a=b;c=d", b';a="b;\\" 0"']
TRAILERS = [b"", b"", b"Digest: a\r\n", b"If-Match: *\r\nHost: other\r\n"]

ODD_LINES = [
    *(b"PUT  /kv/a  HTTP/1.1", b"PUT\t/kv/a HTTP/1.1", b"put /kv/a HTTP/1.1", b" PUT /kv/a HTTP/1.1", b"GET /kv/a"),
    *(b"PUT /kv/a HTTP/1.1 ", b"PUT /kv/a HTTP/1.2", b"PUT /kv/a HTTP/2.0", b"PUT /kv/a HTTP/0.9", b"GET /kv/a "),
    *(
        b"PUT /kv/a b HTTP/1.1",
        b"PUT /kv/a#b HTTP/1.1",
        b"PUT /\xff HTTP/1.1",
        b"OPTIONS * HTTP/1.1",
        b"PRI * HTTP/2.0",
    ),
    *(b"CONNECT localhost:80 HTTP/1.1", b"CONNECT / HTTP/1.1", b"GET / RTSP/1.0", b"SOURCE / ICE/1.0"),
    b"PUT /kv/a HTTP/1.0",
]
# `@` stands for the true length.
ODD_LENGTHS = [b"@", b"@", b"0", b"1", b"+@", b"-@", b"0x@", b"@.0", b"@, @", b"@, 0", b"@ 0", b"", b"@\t", b"1_0"]
ODD_LENGTHS += [b"0" * 30 + b"@", b"9" * 19, b"18446744073709551617", b"\r\n @", b"\x0b@"]
ODD_CODINGS = [b"chunked", b"chunked", b"identity", b"gzip, chunked", b"chunked, gzip", b"chunked, chunked", b""]
ODD_CODINGS += [b"xchunked", b"chunked;a=b", b'"chunked"', b",chunked", b"chunked,", b"\r\n chunked", b"\x0bchunked"]
ODD_CODINGS += [b"chunked\t", b"\tchunked "]
ODD_HEADERS = [
    *(b"Content-Length : 1\r\n", b"Transfer-Encoding : chunked\r\n", b" Content-Length: 1\r\n", b"Host: other\r\n"),
    *(b"X: a\nContent-Length: 1\r\n", b"X: a\rContent-Length: 1\r\n", b"X: a\r\n b\r\n", b"X: \0\r\n", b": a\r\n"),
    *(b"X\r\n", b"\n", b"Idempotency-Key: a\r\n b\r\n", b"Idempotency-Key: a b\r\n", b"Proxy-Connection: close\r\n"),
    *(b"Connection: close\t\r\n", b"Connection: keep-alive, close\r\n", b"Expect: other\r\n"),
    b"X-Long: %b\r\n" % (b"a" * 17_000),
]
ODD_SIZES = [b"%x ", b" %x", b"0x%x", b"+%x", b"-%x", b"%x;", b"%x;a\nb", b'%x;a="\r\n"', b"%x\n", b"%x\r", b"%x0"]
ODD_SIZES += [b"1%016x", b"%030x", b"%x ;a", b"%x;a=b c"]
ODD_ENDS = [
    b"0\r\n",
    b"0\n\n",
    b"0\r\n\n",
    b"0\r\n\r",
    b"\r\n",
    b"0\r\nX\r\n\r\n",
    b"0\r\nX: a\n\r\n",
    b"0\r\n a\r\n\r\n",
]
ODD_ENDS += [b"0\r\n%b\r\n" % header for header in (b"Content-Length: 5\r\n", CHUNKED, UPGRADE, CLOSES[0])]

_pick = st.sampled_from
_pieces = _pick([b"a", b"\r\n", b"\r\n\r\n", b"0\r\n\r\n", b"\n", b"\r", SMUGGLED, b"b" * 9000]) | st.binary(max_size=9)
bodies = st.lists(_pieces, max_size=4).map(b"".join)


@st.composite
def packets_of(draw, data):
    """`data` in pieces. Some cuts come in a run, and some at the ends of lines, where a parser changes its state."""
    places = st.integers(0, len(data))
    if line_ends := [at for at, byte in enumerate(data) if byte in b"\r\n"]:
        places |= _pick(line_ends)
    runs = draw(st.lists(st.tuples(places, _pick([1, 1, 2, 8])), max_size=5))
    cuts = sorted({0, len(data), *(min(at + step, len(data)) for at, count in runs for step in range(count))})
    return [data[start:end] for start, end in pairwise(cuts)]


@st.composite
def _chunks(draw, body, sizes=(b"%x", b"%X", b"%04x"), after_data=(b"\r\n",), ends=()):
    encoded = b""
    for part in draw(packets_of(body)):
        encoded += draw(_pick(sizes)) % len(part) + draw(_pick(EXTENSIONS)) + b"\r\n" + part + draw(_pick(after_data))
    if ends:
        return encoded + draw(_pick(ends))
    return encoded + b"0%b\r\n%b\r\n" % (draw(_pick(EXTENSIONS)), draw(_pick(TRAILERS)))


@st.composite
def _head(draw, line, headers):
    headers = [b"Host: localhost\r\n", *headers, *draw(st.lists(_pick(HEADERS), max_size=2, unique=True))]
    return draw(_pick([b"", b"", b"\r\n"])) + line + b"\r\n" + b"".join(draw(st.permutations(headers))) + b"\r\n"


@st.composite
def ordinary_requests(draw, methods=METHODS, targets=TARGETS, *, may_close=True):
    """A valid request, and its body."""
    version = draw(_pick([b"1.1"] * 7 + [b"1.0"] * may_close))
    framing = draw(_pick(["length", "none"] + ["chunks"] * 2 * (version == b"1.1")))
    encoded = body = b"" if framing == "none" else draw(bodies)
    headers = [draw(_pick([b""] * 5 + EXPECTATIONS)), draw(_pick([b""] * 12 + CLOSES * may_close))]
    if framing == "length":
        headers.append(draw(_pick([b"Content-Length: %d\r\n", b"content-length:%03d \r\n"])) % len(body))
    elif framing == "chunks":
        headers.append(draw(_pick([CHUNKED, b"transfer-encoding: Chunked\r\n"])))
        encoded = draw(_chunks(body))
    line = b"%b %b HTTP/%b" % (draw(_pick(methods)), draw(_pick(targets)), version)
    return draw(_head(line, headers)) + encoded, body


@st.composite
def odd_requests(draw):
    """A request with one kind of oddity, so that no other hides it."""
    line, body, headers = b"PUT /kv/a HTTP/1.1", draw(bodies), [CHUNKED]
    kind = draw(_pick(["line", "header", "framing", "framing", "framing", "size", "data", "end"]))
    odd_chunks = {
        "size": {"sizes": ODD_SIZES},
        "data": {"after_data": [b"", b"\n", b"\r", b"ab", b"\r\n\r\n"]},
        "end": {"ends": ODD_ENDS},
    }
    encoded = draw(_chunks(body, **odd_chunks.get(kind, {})))
    if kind == "line":
        line = draw(_pick(ODD_LINES))
        if draw(st.booleans()):
            headers, encoded = [], b""
    elif kind == "header":
        headers.append(draw(_pick(ODD_HEADERS)))
    elif kind == "framing":
        encoded = draw(_pick([encoded, body]))
        lengths = [b"Content-Length: %b\r\n" % each.replace(b"@", b"%d" % len(encoded)) for each in ODD_LENGTHS]
        codings = [b"Transfer-Encoding: %b\r\n" % each for each in ODD_CODINGS]
        headers = draw(st.lists(_pick(lengths) | _pick(codings), min_size=1, max_size=2))
        headers.append(draw(_pick([b"", UPGRADE])))
    return draw(_head(line, headers)) + encoded


_ordinary = ordinary_requests().map(lambda pair: pair[0])
_persistent = ordinary_requests(may_close=False).map(lambda pair: pair[0])


@st.composite
def ordinary_streams(draw):
    return draw(_persistent) + b"".join(draw(st.lists(_ordinary, min_size=1, max_size=3)))


@st.composite
def odd_streams(draw):
    """An odd request, with another behind it that shows where the server takes it to end."""
    return draw(st.just(b"") | _persistent) + draw(odd_requests()) + SMUGGLED


@st.composite
def truncated_streams(draw):
    """Ordinary requests, of which the last one lacks its end."""
    last = draw(_ordinary)
    return draw(st.just(b"") | _persistent) + last[: -draw(st.integers(1, 8) | st.integers(1, len(last)))]


@st.composite
def damaged_streams(draw):
    """Ordinary requests in which one byte is inserted, replaced or lost."""
    first, *rest = draw(packets_of(draw(_persistent) + SMUGGLED))
    byte = draw(_pick([b"", b"\r", b"\n", b" ", b"\t", b":", b",", b";", b"0", b"\0", b"\xff"]))
    return first + byte + b"".join(rest)[draw(_pick([0, 1])) :]
