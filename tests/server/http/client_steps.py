"""What each real client must be able to do with a node, as steps with their expected responses."""

import contextlib
import json
from typing import NamedTuple

from retinue import tokens
from tests.plumbing.tls.encrypted import settings_in, wait_for_leader
from tests.server.http.one_key import tour
from tests.serving import lone_leader

VALUE_LIMIT_BYTES = 1 << 20
LARGE, OTHER = "0123456789" * 100_000, "\r\n0\r\n\r\nabc" * 100_000
TEXT, RAW = {"Content-Type": "text/plain"}, {"Accept": "application/octet-stream"}


class Step(NamedTuple):
    method: str
    path: str
    status: int = 200
    body: str | None = None
    headers: dict[str, str] | None = None
    is_chunked: bool = False
    equals: str | None = None
    """The whole body of the response."""
    has: str = ""
    """A part of it."""
    until: str | None = None
    """The response has no end, so the client leaves when it has read this."""


@contextlib.contextmanager
def node_for_clients(host, folder, is_secured):
    """A leader, and the headers that its clients send. A secured one has TLS and requires a token."""
    if is_secured:
        headers = {"Authorization": f"Bearer {tokens.create(folder / 'tokens', 'admin')}"}
        settings = settings_in(folder, token_file=folder / "tokens", value_limit_bytes=VALUE_LIMIT_BYTES)
        served = wait_for_leader(host.start(settings))
    else:
        headers, served = {}, lone_leader(host, value_limit_bytes=VALUE_LIMIT_BYTES)
    try:
        yield served, headers
    finally:
        host.stop(served)


def all_steps(credentials, *, can_chunk=True):
    """The steps for a new node. The first ones are small, so that a client has no reason to close its connection."""
    steps = [Step("PUT", "/kv/watched", body="blue", headers=TEXT), *[Step("GET", "/kv/watched", has="blue")] * 9]
    for value in ("blue", "x" * 15_000):
        for method, path, body, status in tour("color", value):
            sent = (None, None) if body is None else (json.dumps(body), {"Content-Type": "application/json"})
            # With a peer secret, no token may replicate.
            steps.append(Step(method, path, 401 if credentials and status == 403 else status, *sent))
    for value, is_chunked in [(LARGE, False), (OTHER, can_chunk)]:
        steps += [
            Step("PUT", "/kv/large", 200, value, TEXT, is_chunked),
            Step("PUT", "/kv/large", 413, value * 3, TEXT, is_chunked, has="too-large"),
            Step("HEAD", "/kv/large", equals=""),
            Step("GET", "/kv/large", headers=RAW, equals=value),
        ]
    steps += [
        Step("GET", "/kv/absent", 404, has="absent"),
        Step("HEAD", "/kv/absent", 404, equals=""),
        Step("PUT", "/no/such/path", 404, LARGE, TEXT, has="No such path"),
        Step("GET", "/kv?limit=none", 400, has="Invalid query"),
        Step("GET", "/kv/large", 304, headers={"If-None-Match": "*"}, equals=""),
        Step("HEAD", "/backup", equals=""),
        Step("GET", "/backup", has='"sha256"'),
        Step("GET", "/watch?prefix=watched&since=0", until='"value":"blue"'),
        Step("GET", "/kv/watched", has="blue"),
    ]
    steps = [step._replace(headers=credentials | (step.headers or {})) for step in steps]
    return steps + [Step("PUT", "/kv/large", 401, LARGE, TEXT, has="Bearer")] * bool(credentials)


def check_responses(served, steps, responses):
    """Check the status and the text of each response as it comes, and that the client reuses its connections."""
    used = set()
    for number, (step, (status, text)) in enumerate(zip(steps, responses, strict=True)):
        is_right = (step.until or step.has) in text and step.equals in (None, text)
        assert (status, is_right) == (step.status, True), (step.method, step.path, text[:300])
        if number < 10:
            used.update(list(served.http.connections))
    assert len(used) <= 4  # A pool may alternate between two, and the test has used others to start the node.
