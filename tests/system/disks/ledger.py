"""Writes of strings and collections, one at a time, and every value that each key has had."""

import http.client
import json
import random
from contextlib import closing, suppress
from itertools import accumulate

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from retinue.plumbing.settings import RESP_PORT_OFFSET
from tests.system.disks.nodes import Node

Value = tuple[str, ...]
"""The elements of a key, in the order of their writes; a string has one, and a missing key none."""

_READS = {
    "string": "GET {}",
    "list": "LRANGE {} 0 -1",
    "set": "SMEMBERS {}",
    "hash": "HGETALL {}",
    "zset": "ZRANGE {} 0 -1 WITHSCORES",
    "stream": "XRANGE {} - +",
}


def _connect(node: Node) -> redis.Connection:
    port, no_retry = node.port - RESP_PORT_OFFSET, Retry(NoBackoff(), 0)
    options = {"decode_responses": True, "encoding_errors": "replace", "protocol": 2}
    return redis.Connection("127.0.0.1", port, socket_timeout=15, retry=no_retry, **options)


class Ledger:
    def __init__(self, rng: random.Random, *, has_collections: bool) -> None:
        self._rng, self._count = rng, 0
        keys = [f"string:{number}" for number in range(16)]
        keys += [f"{kind}:{name}" for kind in _READS for name in "ab" if has_collections]
        self._history: dict[str, list[Value]] = {key: [()] for key in keys}
        self._writes: list[tuple[str, Value]] = []
        self._last_key = self._unacknowledged_key = ""

    def write(self, leader: Node, count: int, *, max_bytes: int = 300) -> bool:
        """Return whether all were acknowledged. If not, the last one's outcome is unknown, and none may follow."""
        assert not self._unacknowledged_key
        connection = _connect(leader)
        try:
            for _ in range(count):
                key = self._unacknowledged_key = self._rng.choice(list(self._history))
                command, value = self._draw(key, max_bytes if key.startswith("string") else min(max_bytes, 3000))
                self._history[key].append(value)
                self._writes.append((key, value))
                connection.send_command(*command)
                connection.read_response()
                self._last_key, self._unacknowledged_key = key, ""
        except redis.RedisError:
            return False
        finally:
            connection.disconnect()
        return True

    def _draw(self, key: str, max_bytes: int) -> tuple[tuple[object, ...], Value]:
        """A command, and the value after it. An element begins with its number, which is its field, score or id."""
        self._count += 1
        kind, old, number = key.split(":")[0], self._history[key][-1], self._count
        text = self._rng.randbytes(self._rng.randint(4, max_bytes // 2)).hex()
        element = f"{number} {text}"
        if old and self._rng.random() < 0.06:
            return ("DEL", key), ()
        if kind == "string":
            return ("SET", key, element), (element,)
        if old and kind != "stream" and self._rng.random() < 0.2:
            removals = {
                "list": ("LPOP", key),
                "set": ("SREM", key, old[0]),
                "hash": ("HDEL", key, old[0].split()[0]),
                "zset": ("ZPOPMIN", key),
            }
            return removals[kind], old[1:]
        additions = {
            "list": ("RPUSH", key, element),
            "set": ("SADD", key, element),
            "hash": ("HSET", key, number, text),
            "zset": ("ZADD", key, number, text),
            "stream": ("XADD", key, f"{number}-0", number, text),
        }
        return additions[kind], (*old, element)

    def read(self, node: Node) -> dict[str, Value] | None:
        """All keys as this node serves them; `None` if it refuses."""
        connection, values = _connect(node), {}
        try:
            for key in self._history:
                kind = key.split(":")[0]
                connection.send_command(*_READS[kind].format(key).split())
                values[key] = _value(kind, connection.read_response())
            connection.send_command("KEYS", "*:*")
            assert not (unknown := {*connection.read_response()} - {*values}), f"altered keys on {node}: {unknown}"
        except redis.RedisError:
            return None
        finally:
            connection.disconnect()
        return values

    def altered(self, values: dict[str, Value]) -> set[str]:
        """The keys with a value that they never had."""
        return {key for key, value in values.items() if value not in self._history[key]}

    def lost(self, values: dict[str, Value], *, but_for_last_write: bool = False) -> set[str]:
        """The keys that lack an acknowledged write."""
        optional = [self._unacknowledged_key, self._last_key if but_for_last_write else ""]
        return {key for key, value in values.items() if value not in self._history[key][-1 - optional.count(key) :]}

    def is_prefix(self, values: dict[str, Value]) -> bool:
        """Whether all keys had these values at one time."""
        empty = dict.fromkeys(self._history, ())
        return values in accumulate(self._writes, lambda state, write: state | dict([write]), initial=empty)

    def check_watch(self, node: Node) -> None:
        """Check the strings in the retained log, which a watch reads from the store. The node may refuse."""
        status = node.status()
        connection = http.client.HTTPConnection("127.0.0.1", node.port, timeout=0.3)
        with closing(connection), suppress(OSError, http.client.HTTPException):
            connection.request("GET", f"/watch?prefix=string:&since={status.get('floor', 0)}")
            for line in connection.getresponse():
                event = json.loads(line[5:]) if line.startswith(b"data:") and line.endswith(b"\n") else {}
                if event.get("value") is not None:
                    key = event["key"]
                    assert (event["value"],) in self._history.get(key, ()), f"altered in a watch on {node}: {key}"


def _value(kind: str, reply) -> Value:
    match kind:
        case "string":
            return () if reply is None else (reply,)
        case "list":
            return tuple(reply)
        case "stream":
            return tuple(" ".join(fields) if id_ == f"{fields[0]}-0" else id_ for id_, fields in reply)
        case "zset":
            return tuple(f"{score} {text}" for text, score in zip(reply[::2], reply[1::2], strict=True))
        case "hash":
            reply = [" ".join(pair) for pair in zip(reply[::2], reply[1::2], strict=True)]
    return tuple(sorted(reply, key=lambda element: (element.find(" "), element)))
