"""The HTTP/1.1 code that both clients share, against responses as servers and proxies really send them."""

import http.client
import io
import math
from types import SimpleNamespace

import pytest

from retinue.client.blocking import call
from retinue.client.exchange import Request, ResponseLost, parse_address
from retinue.client.wire import ResponseParser, encode_head, host_header
from tests.client.responses import CHUNKS, EARLY_HINTS, IRREGULAR, LENGTH, NO_CONTENT, OK, SIZED


def feed(parser, data, step):
    """The response, once `data` has completed it; nothing may be returned before its end."""
    for start in range(0, len(data), step):
        if (response := parser.feed(data[start : start + step])) is not None:
            assert start + step >= len(data)
            return response
    return None


@pytest.mark.parametrize("step", [1, 7, 1000])
@pytest.mark.parametrize(
    ("method", "data", "status", "body", "keeps_alive"),
    [
        ("GET", SIZED, 200, b"hi", True),
        ("GET", OK + CHUNKS + b"0\r\n\r\n", 200, b"hi", True),
        ("PUT", b"HTTP/1.1 100 Continue\r\n\r\n" + SIZED, 200, b"hi", True),
        ("PUT", NO_CONTENT, 204, b"", True),
        ("HEAD", OK + b"Content-Length: 2\r\n\r\n", 200, b"", True),
        ("GET", OK + b"Connection: Close\r\nContent-Length: 2\r\n\r\nhi", 200, b"hi", False),
        ("GET", SIZED.replace(b"1.1", b"1.0"), 200, b"hi", False),
        ("GET", b"HTTP/1.0 200 OK\r\nConnection: keep-alive\r\nContent-Length: 0\r\n\r\n", 200, b"", True),
    ],
)
def test_a_response_is_parsed_however_it_is_cut(method, data, status, body, keeps_alive, step):
    parser = ResponseParser(math.inf)
    parser.expect(method)
    response = feed(parser, data, step)
    assert (response.status, response.body, parser.keeps_alive) == (status, body, keeps_alive)
    if keeps_alive:
        parser.expect("GET")
        following = feed(parser, SIZED, step)
        assert (following.headers, following.body) == ({"content-length": "2", "etag": "7"}, b"hi")


def test_only_a_response_without_a_length_ends_with_the_connection():
    bodies = []
    for data in OK + b"\r\nhi", SIZED[:-1], OK + CHUNKS, OK, b"":
        parser = ResponseParser(math.inf)
        assert parser.feed(data) is None
        bodies.append(getattr(parser.feed_eof(), "body", None))
    assert bodies == [b"hi", None, None, None, None]


@pytest.mark.parametrize("headers", [b"", b"Connection: close\r\n"])
def test_bytes_after_a_response_end_only_the_connection(headers):
    parser = ResponseParser(math.inf)
    assert parser.feed(OK + headers + b"Content-Length: 2\r\n\r\nhi there").body == b"hi"
    assert not parser.keeps_alive


@pytest.mark.parametrize("second", [SIZED.replace(b"200", b"408"), b"HTTP/1.1 408 T\r\nbad\r\n", b"HTTP/1.1 4"])
@pytest.mark.parametrize("first", [SIZED, NO_CONTENT, EARLY_HINTS + NO_CONTENT])
def test_a_second_response_is_never_taken_for_the_first(first, second):
    with pytest.raises(ResponseLost, match="more than one"):
        ResponseParser(math.inf).feed(first + second)


@pytest.mark.parametrize("step", [1, 7, 1000])
def test_the_headers_of_an_interim_response_are_dropped(step):
    response = feed(ResponseParser(math.inf), EARLY_HINTS * 2 + b"\r\n" + SIZED, step)
    assert (response.headers, response.body) == ({"content-length": "2", "etag": "7"}, b"hi")


def test_a_call_takes_headers_in_any_case_and_of_simple_types(alone):
    headers = {"host": "localhost", "content-length": 2, "idempotency-key": b"of-a-call"}
    assert call(alone.http.url, "PUT", "/kv/called", b"hi", headers).status == 200
    assert call(alone.http.url, "GET", "").status == 200


@pytest.mark.parametrize(
    ("data", "reason"), [(b"-ERR unknown\r\n", "not HTTP"), (OK + CHUNKS + b"?", "not HTTP"), (OK * 99, "larger than")]
)
def test_what_is_no_response_is_a_lost_one(data, reason):
    with pytest.raises(ResponseLost, match=reason):
        ResponseParser(1000).feed(data)


def test_a_stream_is_returned_after_its_head_and_has_no_limit():
    parser = ResponseParser(200)
    parser.expect("GET", may_stream=True)
    assert parser.feed(OK + b"Content-Type: text/event-stream\r\n" + CHUNKS).is_stream
    assert (parser.read(), parser.read()) == (b"hi", b"")
    assert parser.feed(b"100\r\n" + b"x" * 256 + b"\r\n0\r\n\r\n") is None
    assert (len(parser.read()), parser.has_ended) == (256, True)


def head_of(url, method="GET", path="/kv/a", body=None, **headers):
    address = parse_address(url)
    request = Request(address=address, method=method, path=path, body=body, headers=headers, timeout_s=1)
    return encode_head(request, host_header(address)).decode().split("\r\n")[:-2]


def test_a_request_has_its_host_once_and_a_length_if_it_may_have_a_body():
    assert head_of("https://db/app") == ["GET /app/kv/a HTTP/1.1", "Host: db"]
    assert head_of("http://[::1]:443", "DELETE")[1:] == ["Host: [::1]:443", "Content-Length: 0"]
    assert head_of("db:8080", "PUT", body=b"hi", Host="other")[1:] == ["Host: other", "Content-Length: 2"]


@pytest.mark.parametrize("fields", [{"path": "/a\r\nX: 1"}, {"Token": "a\nX: 1"}, {"a\rb": "1"}])
def test_text_cannot_add_a_header(fields):
    with pytest.raises(ValueError, match="line break"):
        head_of("db", **fields)


@pytest.mark.parametrize("step", [1, 7, 1000])
@pytest.mark.parametrize("kind", IRREGULAR)
def test_what_the_standard_library_accepts_is_accepted(kind, step):
    data, keeps_alive = IRREGULAR[kind]
    expected = http.client.HTTPResponse(SimpleNamespace(makefile=lambda _: io.BytesIO(data)))
    expected.begin()
    parser = ResponseParser(math.inf)
    for _ in range(2 if keeps_alive else 1):
        parser.expect("GET")
        response = feed(parser, data, step)
        assert (response.status, response.body, parser.keeps_alive) == (200, b"hi", keeps_alive)
    assert (expected.status, expected.read()) == (200, b"hi")
    assert response.headers.get("policy", "").split() == expected.getheader("policy", "").split()


def test_an_irregular_head_without_an_end_is_given_up():
    with pytest.raises(ResponseLost, match="not HTTP"):
        feed(ResponseParser(math.inf), OK + LENGTH * 100_000, 100_000)
