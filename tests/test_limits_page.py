"""docs/reference/limits.md: its values are those of the settings and the source, and a node responds as it says."""

import re
from contextlib import closing
from pathlib import Path

import pytest

from retinue.cli.local import MAX_FOLLOWERS
from retinue.core.replica import Limits
from retinue.core.table import KEY_OVERHEAD_BYTES, TTL_OVERHEAD_BYTES
from retinue.http import admin, collections, connection, forwarding, schemas, values
from retinue.live import feed
from retinue.node.limits import StepLimits
from retinue.node.writes.commands import LISTED_KEYS
from retinue.resp import keys, pubsub, server
from retinue.resp.commands import keyspace
from retinue.resp.execution import scripts
from retinue.resp.protocol import parser
from retinue.resp.replication import psync
from retinue.settings import DEFINITIONS, KEY_LIMIT_BYTES, MIB, TIMEOUT_LIMIT_MS, Settings
from tests.resp.serving import Raw, encoded

PAGE = (Path(__file__).parents[1] / "docs/reference/limits.md").read_text(encoding="utf-8")
CELLS = [[cell.strip() for cell in line[1:-1].split("|")] for line in PAGE.splitlines() if line.startswith("| ")][1:]
DEFAULTS = Settings()


def row(what):
    (found,) = [cells for cells in CELLS if cells[0].startswith(what)]
    return found


def amount(text):
    """The first number of a cell, in bytes, seconds or as a count."""
    digits, unit = re.match(r"([\d,]+) ?(KiB|MiB)?", text).groups()
    return int(digits.replace(",", "")) * {None: 1, "KiB": 1024, "MiB": MIB}[unit]


def test_the_defaults_are_those_of_the_settings():
    stated = [(name[1], limit) for _, limit, setting, *_ in CELLS if (name := re.fullmatch(r"`(\w+)`", setting))]
    for name, limit in stated:
        if name != "max_data_bytes":
            assert amount(limit) * (1000 if name.endswith("_ms") else 1) == getattr(DEFAULTS, name), name
    limits = {each.name for each in DEFINITIONS if re.search(r"^max_(?!delay)|_limit|_bytes$", each.name)}
    assert limits <= dict(stated).keys()


def test_the_other_values_are_those_of_the_source():
    expected = {
        "key,": KEY_LIMIT_BYTES,
        "memory of a step": StepLimits(DEFAULTS).step_bytes,
        "nesting": values.DEPTH_LIMIT,
        "collection in": collections.READ_LIMIT_ELEMENTS,
        "inline": parser.INLINE_LIMIT_BYTES,
        "request before": parser.UNAUTHENTICATED_ARGUMENTS_MAX,
        "request line": connection.HEADER_LIMIT_BYTES,
        "body of": admin.BODY_LIMIT_BYTES,
        "page": schemas.PAGE_LIMIT,
        "`COUNT`": keyspace.SCAN_COUNT_MAX,
        "pattern": keys.PATTERN_LIMIT_BYTES,
        "cached scripts": scripts.CACHE_BYTES,
        "keys of a `FLUSHALL`": LISTED_KEYS,
        "unread replies": server.BUFFER_LIMIT_BYTES,
        "watchers": DEFAULTS.max_connections // 2,
        "[forwarded writes]": DEFAULTS.max_connections // 2,
        "wait for the leader's": forwarding.GRACE_S,
        "clients of": feed.VIEWERS,
        "subscriptions": pubsub.SUBSCRIPTIONS_LIMIT,
        "full syncs": psync.MAX_FULL_SYNCS,
        "log kept": Limits().log_bytes,
        "`timeout_ms`": TIMEOUT_LIMIT_MS / 1000,
        "lag": Limits().window,
        "followers": MAX_FOLLOWERS,
    }
    assert {what: amount(row(what)[1]) for what in expected} == expected
    text = " ".join(PAGE.split())
    assert f"{KEY_OVERHEAD_BYTES} B for each key and {TTL_OVERHEAD_BYTES} B for each TTL" in text
    assert f"`EXISTS` of {2 * keys.KEYS_PER_SLICE:,} keys or more" in text
    assert f"counts {parser.ARGUMENT_OVERHEAD_BYTES} B more" in text


def batch(count, value):
    return {"writes": [{"key": f"k{number}", "value": value} for number in range(count)]}


HTTP = {
    "key,": lambda: ("PUT", "/kv/" + "k" * 1025, {"value": 1}),
    "value,": lambda: ("PUT", "/kv/k", {"value": "v" * (20 * MIB + 1)}),
    "nesting": lambda: (
        "PUT",
        "/kv/k",
        b'{"value":%b}' % (b"[" * 33 + b"]" * 33),
        {"Content-Type": "application/json"},
    ),
    "keys written": lambda: ("POST", "/batch", batch(1001, 1)),
    "size of an": lambda: ("POST", "/batch", batch(5, "v" * MIB)),
    "request line": lambda: ("GET", "/kv/k", None, {"X-Long": "x" * 16_384}),
    "body of": lambda: ("PATCH", "/config", {"cut": ["x" * 65_536]}),
    "`Idempotency-Key`": lambda: ("PUT", "/kv/k", {"value": 1}, {"Idempotency-Key": "x" * 256}),
    "page": lambda: ("GET", "/kv?limit=1001"),
    "`timeout_ms`": lambda: ("PUT", "/kv/k?timeout_ms=60001", {"value": 1}),
}

REDIS = {
    "[key]": lambda: encoded("SET", "k" * 65_537, "v"),
    "value,": lambda: encoded("SET", "k", "v" * (30 * MIB))[:100],
    "inline": lambda: b"x" * 65_537,
    "pattern": lambda: encoded("KEYS", "*" * 1025),
}


def test_http_responses(alone):
    statuses = {what: str(alone(*request()).status) for what, request in HTTP.items()}
    assert statuses == {what: row(what)[3][:3] for what in HTTP}


@pytest.mark.parametrize("what", REDIS)
def test_redis_replies(alone, what):
    with closing(Raw(alone.resp.port)) as conn:
        conn.send(REDIS[what]())
        reply = conn.line()
    assert reply.startswith(b"-ERR ")
    assert reply.startswith(b"-ERR Protocol error") == row(what)[4].startswith("protocol error")
