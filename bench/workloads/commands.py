"""Single commands and pipelines as workloads, and the types that describe a workload."""

import hashlib
import json
from collections.abc import Callable, Sequence
from typing import NamedTuple

KEYS = 256
VALUE = "v" * 100
SCRIPT = "local n = redis.call('incr', KEYS[1]) redis.call('expire', KEYS[1], 1000) return n"

OK, NUMBER, STRING = rb"\+OK\r\n", rb":\d+\r\n", rb"\$\d+\r\n.*\r\n"


class Exchange(NamedTuple):
    """A client's part in a round. Either the request or the reply may be empty."""

    request: bytes
    reply: bytes
    """A regular expression that spells out each line end."""
    client: int = 0


Round = Sequence[Exchange]


class Workload(NamedTuple):
    """`rounds` gives the rounds of the n-th repetition, which has `operations` operations."""

    clients: int
    rounds: Callable[[int], Sequence[Round]]
    operations: int
    repetitions: int
    """How many are measured, after as many for warming up."""


def command(*words: object) -> bytes:
    """A request of the Redis protocol."""
    return "".join([f"*{len(words)}\r\n", *(f"${len(str(word))}\r\n{word}\r\n" for word in words)]).encode()


def pipeline(*parts: Exchange, client: int = 0) -> Exchange:
    """These requests in one packet."""
    return Exchange(b"".join(part.request for part in parts), b"".join(part.reply for part in parts), client)


def transaction(*parts: Exchange, client: int = 0) -> Exchange:
    """These commands between `MULTI` and `EXEC`, in one packet."""
    request, reply, _ = pipeline(*parts)
    head = OK + rb"\+QUEUED\r\n" * len(parts) + rb"\*%d\r\n" % len(parts)
    return Exchange(command("MULTI") + request + command("EXEC"), head + reply, client)


def call(*words: object, reply: bytes = NUMBER, client: int = 0) -> Exchange:
    """One command."""
    return Exchange(command(*words), reply, client)


def set_key(number: int) -> Exchange:
    """A `SET` of one of the `KEYS` keys."""
    return call("SET", _key(number), VALUE, reply=OK)


def _key(number: int, prefix: str = "key") -> str:
    return f"{prefix}:{number % KEYS:012}"


def _http(line: str, body: str = "") -> Exchange:
    """A request with the headers that curl sends."""
    head = f"{line} HTTP/1.1\r\nHost: localhost\r\nUser-Agent: bench\r\nAccept: */*\r\n"
    if body:
        head += f"Content-Type: application/json\r\nContent-Length: {len(body)}\r\n"
    return Exchange(f"{head}\r\n{body}".encode(), b"HTTP/1.1 200")


def _put(number: int) -> Exchange:
    request = f"PUT /kv/{_key(number)} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {len(VALUE)}\r\n\r\n{VALUE}"
    return Exchange(request.encode(), b"HTTP/1.1 200")


def _hset(key: str, number: int) -> Exchange:
    return call("HSET", key, _key(number), f"{number:0100}")


def _hset_and_hget(number: int) -> Exchange:
    return pipeline(_hset("pairs", number), call("HGET", "pairs", _key(number), reply=rb"\$100\r\n%0100d\r\n" % number))


def _together(clients: int, exchange: Callable[[int], Exchange], depth: int = 1, repetitions: int = 8) -> Workload:
    """In each round, every client sends a pipeline of `depth` operations. `exchange` gives the n-th operation."""

    def packet(number: int) -> Exchange:
        return pipeline(*map(exchange, range(number * depth, (number + 1) * depth)), client=number % clients)

    def rounds(repetition: int) -> list[Round]:
        return [[packet(repetition * clients + client) for client in range(clients)]]

    return Workload(clients, rounds, clients * depth, repetitions)


_SHA = hashlib.sha1(SCRIPT.encode(), usedforsecurity=False).hexdigest()
COMMANDS = {
    "SET, one client": _together(1, set_key, repetitions=64),
    "SET, pipelines of 16": _together(1, set_key, depth=16, repetitions=32),
    "SET": _together(64, set_key),
    "GET": _together(64, lambda n: call("GET", _key(n), reply=rb"\$100\r\n")),
    "SET EX": _together(64, lambda n: call("SET", _key(n, "ttl"), VALUE, "EX", 1000, reply=OK)),
    "SET NX": _together(64, lambda n: call("SET", f"new:{n:012}", VALUE, "NX", reply=OK)),
    "INCR": _together(64, lambda n: call("INCR", _key(n, "num"))),
    "script": _together(64, lambda n: call("EVALSHA", _SHA, 1, _key(n, "lua"))),
    "HSET": _together(64, lambda n: _hset("hash", n)),
    "ZINCRBY": _together(64, lambda n: call("ZINCRBY", "zset", 1, _key(n), reply=STRING), repetitions=4),
    "LPUSH and RPOP": _together(
        64, lambda n: pipeline(call("LPUSH", "list", VALUE), call("RPOP", "list", reply=STRING)), repetitions=4
    ),
    "MULTI of ten": _together(
        32, lambda n: transaction(*(_hset("multi", 10 * n + each) for each in range(10))), repetitions=2
    ),
    "HSET and HGET, pipelines of 50": _together(1, _hset_and_hget, depth=50, repetitions=1),
    "HTTP PUT": _together(64, _put),
    "HTTP PUT of JSON": _together(64, lambda n: _http(f"PUT /kv/{_key(n)}", json.dumps({"value": VALUE}))),
    "HTTP POST /set": _together(64, lambda n: _http("POST /set", json.dumps({"key": _key(n), "value": VALUE}))),
    "HTTP GET": _together(64, lambda n: _http(f"GET /kv/{_key(n)}")),
}
