"""Bad input: a 4xx with an error message, never a 500, and no change of state."""

import json

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from tests.serving import Client, Served

# One body of each kind; tests/server/http/test_values.py has more invalid JSON.
BAD_JSON = [
    b"",
    b"nonsense",
    b'{"value":NaN}',
    b'{"value":"\\ud800"}',
    b'{"value":' + b"[" * 33 + b"]" * 33 + b"}",
    b"[" * 500_000,
    b'{"value":1,"value":2}',
    b'{"value":"\xff"}',
    b'{"Value":1}',
    b'{"value":1,"lifetime":5}',
    b"{}",
    b"[]",
    b"null",
    b'"value"',
    b'{"value":1,"encoding":"base64"}',
    b'{"value":"x","encoding":"gzip"}',
]
TAKES_JSON = [
    ("PUT", "/kv/bad"),
    ("POST", "/set"),
    ("POST", "/write"),
    ("POST", "/batch"),
    ("POST", "/replicate"),
    ("PATCH", "/config"),
    ("POST", "/promote"),
]


def assert_refused(served: Served, before: int, status: int, body: bytes) -> None:
    assert 400 <= status < 500
    problem = json.loads(body)
    assert problem["status"] == status
    assert problem["error"] == problem["detail"]
    assert problem["detail"].endswith(".")
    assert served.last_version == before


@pytest.mark.parametrize("body", BAD_JSON, ids=lambda body: repr(body[:40]))
@pytest.mark.parametrize(("method", "path"), TAKES_JSON)
def test_bad_json(alone: Served, method: str, path: str, body: bytes) -> None:
    if body == b"{}" and path in ("/config", "/promote"):
        return  # This changes nothing, and is allowed.
    before, config = alone.last_version, alone("GET", "/config").json()
    response = alone(method, path, body, {"Content-Type": "application/json"})
    assert response.headers["Content-Type"] == "application/problem+json"
    assert_refused(alone, before, response.status, response.body)
    assert alone("GET", "/config").json() == config


BAD_KEYS = ["", "%", "%2", "%zz", "a%2", "%u0041", "%ff", "%ed%a0%80", "%c0%80", "a" * 1025, "%C3%A9" * 513]


@pytest.mark.parametrize("key", BAD_KEYS)
@pytest.mark.parametrize("method", ["GET", "PUT", "DELETE", "HEAD"])
def test_bad_keys(alone: Served, method: str, key: str) -> None:
    before = alone.last_version
    response = alone(method, f"/kv/{key}", {"value": 1} if method == "PUT" else None)
    assert response.status == 400
    assert alone.last_version == before


BAD_QUERIES = {
    ("PUT", "/kv/a"): {
        "w": ["", "-1", "1.5", "All", "null", "%D9%A3", "%zz", "%ff", "1&w=1", "1&%77=2"],
        "timeout_ms": ["", "0", "-1", "nan", "inf", "0.99", "1e999", "60000.1", "1_0", "0x1", "null"],
    },
    ("GET", "/kv/a"): {
        "read": ["", "dirty"],
        "min_version": ["", "1.", ".1", "1.2.3", "a", "-1", "1.-2", "9" * 19],
        "timeout_ms": ["-1"],
    },
    ("GET", "/kv"): {"limit": ["", "0", "1001", "x"], "read": ["dirty"], "prefix": ["%ff"], "after": ["%zz"]},
    ("GET", "/replica"): {"max_lag_ms": ["", "-1", "x", "1e999", "1&max_lag_ms=1"]},
}


@pytest.mark.parametrize(("method", "path"), BAD_QUERIES)
def test_bad_queries(alone: Served, method: str, path: str) -> None:
    before = alone.last_version
    for name, texts in BAD_QUERIES[method, path].items():
        for text in texts:
            response = alone(method, f"{path}?{name}={text}", {"value": 1} if method == "PUT" else None)
            assert response.status == 400, (name, text)
    assert alone.last_version == before


@pytest.mark.parametrize(
    ("headers", "status"),
    [
        ({"Content-Encoding": "gzip"}, 415),
        ({"Content-Encoding": "identity"}, 200),
        ({"Content-Type": "application/json; charset=latin-1"}, 415),
        ({"If-Match": "nonsense"}, 400),
        ({"Idempotency-Key": "a b"}, 400),
        ({"Idempotency-Key": ""}, 400),
        ({"Host": "evil.example"}, 421),
        ({"Origin": "http://evil.example"}, 403),
        ({"Sec-Fetch-Site": "cross-site"}, 403),
    ],
)
def test_headers(alone: Served, headers: dict[str, str], status: int) -> None:
    before = alone.last_version
    assert alone("PUT", "/kv/headers", {"value": 1}, headers).status == status
    assert alone.last_version == before + (status == 200)


@pytest.mark.parametrize(
    ("body", "content_type"), [(b"{}", "text/plain"), (b"{}", "application/xml"), (b"{}", "multipart/form-data")]
)
def test_admin_bodies_must_be_json(alone: Served, body: bytes, content_type: str) -> None:
    assert alone("PATCH", "/config", body, {"Content-Type": content_type}).status == 415


def test_unknown_paths_and_methods(alone: Served) -> None:
    for path in ("/nowhere", "/kvx", "/health/", "//kv", "/KV/a", "/%6bv/a", "/set/a"):
        assert alone("GET", path).status == 404, path
    response = alone("POST", "/kv/a")
    assert (response.status, response.headers["Allow"]) == (405, "DELETE, GET, HEAD, OPTIONS, PATCH, PUT")
    assert alone("TRACE", "/health").status == 405
    options = alone("OPTIONS", "/batch")
    assert (options.status, options.headers["Allow"], options.body) == (204, "OPTIONS, POST", b"")
    assert options.headers["Access-Control-Allow-Origin"] is None
    options = alone("OPTIONS", "/replica")
    assert (options.status, options.headers["Allow"]) == (503, "GET, HEAD, OPTIONS")


@pytest.mark.parametrize(
    "data",
    [
        b"nonsense\r\n\r\n",
        b"GET /health\r\n\r\n",
        b"GET /health HTTP/1.1\r\nHost: localhost\r\nbad header\r\n\r\n",
        b"GET /health HTTP/1.1\r\nHost : localhost\r\n\r\n",
        b"GET /kv/\xff HTTP/1.1\r\nHost: localhost\r\n\r\n",
        b"PUT /kv/a HTTP/1.1\r\nHost: localhost\r\nContent-Length: -1\r\n\r\n",
        b"PUT /kv/a HTTP/1.1\r\nHost: localhost\r\nContent-Length: 99999999999999999999999\r\n\r\n",
        b"PUT /kv/a HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1\r\nContent-Length: 2\r\n\r\nxy",
        b"PUT /kv/a HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
        b"PUT /kv/a HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n\r\nzz\r\n",
        b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03",
    ],
    ids=repr,
)
def test_invalid_http(alone: Served, data: bytes) -> None:
    before = alone.last_version
    response = alone.client.send_raw(data)
    assert response.startswith(b"HTTP/1.1 400 Bad Request\r\n")
    assert b"connection: close" in response
    assert_refused(alone, before, 400, response.partition(b"\r\n\r\n")[2])


@pytest.mark.parametrize(
    "head",
    [
        b"GET /health HTTP/1.1\r\n\r\n",
        b"GET /health HTTP/1.1\r\nHost: localhost\r\nHost: evil.example\r\n\r\n",
    ],
)
def test_exactly_one_host_header_is_required(alone: Served, head: bytes) -> None:
    assert alone.client.send_raw(head, until_closed=False).startswith(b"HTTP/1.1 400 ")


# `{}` changes no setting, and is allowed.
@given(st.binary(max_size=200).filter(lambda body: b"".join(body.split()) != b"{}"))
@settings(max_examples=60, suppress_health_check=[HealthCheck.function_scoped_fixture], deadline=None)
def test_any_bytes_as_a_body(alone: Served, body: bytes) -> None:
    before = alone.last_version
    for method, path in (
        ("PUT", "/kv/any"),
        ("POST", "/batch"),
        ("POST", "/set"),
        ("PATCH", "/config"),
        ("POST", "/promote"),
    ):
        response = alone(method, path, body, {"Content-Type": "application/json"})
        assert_refused(alone, before, response.status, response.body)


@given(st.text(alphabet=st.characters(min_codepoint=0x21, max_codepoint=0x7E), max_size=60))
@settings(max_examples=100, suppress_health_check=[HealthCheck.function_scoped_fixture], deadline=None)
def test_any_path(alone: Served, path: str) -> None:
    client = Client(alone.http.port)
    response = client("GET", "/" + path)
    client.close()
    assert response.status < 500


@given(st.binary(max_size=300))
@settings(max_examples=60, suppress_health_check=[HealthCheck.function_scoped_fixture], deadline=None)
def test_any_bytes_on_the_wire(alone: Served, data: bytes) -> None:
    before = alone.last_version
    response = alone.client.send_raw(data + b"\r\n\r\n\x00\r\n\r\n")
    assert not response or response.startswith(b"HTTP/1.1 4")
    assert alone.last_version == before
