"""Routes of the HTTP API, beside the commands that do their work on Valkey. Neither side has a pipeline."""

import json
from collections.abc import Callable
from contextlib import closing
from http.client import HTTPConnection
from typing import Any
from urllib.parse import urlsplit

from bench.survey import fills
from bench.survey.calls import Call, redis_py, repeating
from bench.survey.data import Operation
from bench.survey.row import BYTES, KEYS, SERVER, Row, Sizes, Work
from bench.survey.servers import TIMEOUT_S
from bench.survey.trial import Trial


class Http:
    """A connection to the shared node."""

    def __init__(self, trial: Trial) -> None:
        self._connection = trial.enter_context(closing(HTTPConnection(urlsplit(trial.url).netloc, timeout=TIMEOUT_S)))

    def body(self, method: str, path: str, body: object = None) -> bytes:
        """Send a request with a JSON body, and return the body of the response. Raises `RuntimeError` for an error."""
        encoded = None if body is None else json.dumps(body).encode()
        self._connection.request(method, path, encoded, {"Content-Type": "application/json"})
        response = self._connection.getresponse()
        received = response.read()
        if response.status >= 300:
            raise RuntimeError(f"{method} {path} has the status {response.status}: {received[:200]!r}")
        return received

    def json(self, method: str, path: str, body: object = None) -> Any:
        """The same as `body`, for a response in JSON."""
        return json.loads(self.body(method, path, body))

    def get(self, key: str) -> object:
        """The value of a key."""
        return self.json("GET", f"/kv/{key}")["value"]


def _route(name: str, sizes: Sizes, fill: Work, ours: Call, theirs: Call) -> Row:
    sides = repeating(fill, Http, ours), repeating(fill, redis_py, theirs)
    return Row(f"http: {name}", sizes, "Valkey", *sides, (SERVER,))


def _write(name: str, sizes: Sizes, key: Callable[[Operation], str], fill: Work, ours: Call, theirs: Call) -> Row:
    """A row whose result is the value that its writes have left under a key."""
    our_side = repeating(fill, Http, ours, lambda http, op: http.get(key(op)))
    their_side = repeating(fill, redis_py, theirs, lambda redis, op: redis.get(key(op)))
    return Row(f"http: {name}", sizes, "Valkey", our_side, their_side, (SERVER,))


def read_all(client: Any, operation: Operation) -> list[tuple[bytes, bytes]]:
    """All keys with their values, in order, as a program gets them with redis-py."""
    pages = fills.chunks(client.scan_iter(match=operation.data.pattern, count=fills.CHUNK))
    return sorted({key: value for page in pages for key, value in zip(page, client.mget(page), strict=True)}.items())


ROWS = [
    _route("GET /kv/KEY", KEYS, fills.keys, lambda http, op: http.get(op.name), lambda redis, op: redis.get(op.name)),
    _write(
        "PUT /kv/KEY",
        BYTES,
        lambda op: "k",
        fills.nothing,
        lambda http, op: http.json("PUT", "/kv/k", {"value": op.data.text}),
        lambda redis, op: redis.set("k", op.data.text),
    ),
    _write(
        "POST /set",
        KEYS,
        lambda op: op.name,
        fills.keys,
        lambda http, op: http.json("POST", "/set", {"key": op.name, "value": op.data.value}),
        lambda redis, op: redis.set(op.name, op.data.value),
    ),
    _route(
        "GET /dump",
        KEYS,
        fills.keys,
        lambda http, op: sorted((key, item["value"]) for key, item in http.json("GET", "/dump").items()),
        read_all,
    ),
    _route(
        "GET /metrics, beside INFO",
        KEYS,
        fills.keys,
        lambda http, op: b"# TYPE" in http.body("GET", "/metrics"),
        lambda redis, op: "db0" in redis.info(),
    ),
    _route(
        "GET /previews, beside SCAN and MGET",
        KEYS,
        fills.keys,
        lambda http, op: len(http.json("GET", "/previews?limit=50")["items"]) > 0,
        lambda redis, op: all(redis.mget(redis.scan(count=50)[1])),
    ),
]
