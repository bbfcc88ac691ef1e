"""docs/reference/limits.md: its values are those of the settings and the source, and a node responds as it says."""

import re
import uuid
from contextlib import closing

import pytest

from retinue.cli.local_options import MAX_FOLLOWERS
from retinue.core.keyspace.table import KEY_OVERHEAD_BYTES, TTL_OVERHEAD_BYTES
from retinue.core.replica import Limits
from retinue.core.request_ids import KeptIds, stamp_id
from retinue.node.limits import ITEM_BYTES, StepLimits
from retinue.node.listings import CHANGED_KEYS
from retinue.node.memory import REQUEST_ID_MARGIN, data_bytes_within
from retinue.node.writes.admission import REQUEST_ID_FRACTION
from retinue.node.writes.commands import LISTED_KEYS
from retinue.plumbing.settings import DEFINITIONS, KEY_LIMIT_BYTES, MIB, TIMEOUT_LIMIT_MS, Settings
from retinue.server.feed import feed
from retinue.server.http import admin, collections, connection, forwarding, schemas, values
from retinue.server.resp import keys, pubsub, server
from retinue.server.resp.commands import keyspace
from retinue.server.resp.execution import scripts
from retinue.server.resp.protocol import parser
from retinue.server.resp.replication import psync
from tests.manual import marked_part, read_page, table_rows
from tests.server.resp.serving import Raw, encoded

PAGE = "docs/reference/limits.md"
CELLS = table_rows(read_page(PAGE))
DEFAULTS = Settings()


def row(name):
    """The cells of the row that has this name in a comment."""
    (found,) = [cells for cells in CELLS if f"<!-- {name} -->" in cells[0]]
    return found


def amount(text):
    """The first number of a cell, in bytes, seconds or as a count."""
    digits, unit = re.match(r"([\d,]+) ?(KiB|MiB)?", text).groups()
    return int(digits.replace(",", "")) * {None: 1, "KiB": 1024, "MiB": MIB}[unit]


def test_the_defaults_are_those_of_the_settings():
    stated = [(name[1], cells[1]) for cells in CELLS if cells[2:] and (name := re.fullmatch(r"`(\w+)`", cells[2]))]
    for name, limit in stated:
        if name != "max_data_bytes":
            assert amount(limit) * (1000 if name.endswith("_ms") else 1) == getattr(DEFAULTS, name), name
    limits = {each.name for each in DEFINITIONS if re.search(r"^max_(?!delay)|_limit|_bytes$", each.name)}
    assert limits <= dict(stated).keys()


@pytest.mark.parametrize("gibibytes", [1, 4])
def test_so_many_request_ids_fit(gibibytes):
    kept, request_id = KeptIds(), str(uuid.uuid4())
    kept.add(10**8, {request_id: 0xFFFFFFFF, stamp_id(request_id): 1_800_000_000})
    count = data_bytes_within(gibibytes << 30, DEFAULTS) * REQUEST_ID_FRACTION / kept.size_bytes
    _, stated_count, stated_rate = row(f"ids-{gibibytes}")
    assert 0.9 < amount(stated_count) / count <= 1
    assert 0.9 < amount(stated_rate) * DEFAULTS.request_id_ttl_s * (1 + REQUEST_ID_MARGIN) / count <= 1


def test_the_other_values_are_those_of_the_source():
    expected = {
        "http-key": KEY_LIMIT_BYTES,
        "step-memory": StepLimits(DEFAULTS).step_bytes,
        "nesting": values.DEPTH_LIMIT,
        "collection": collections.READ_LIMIT_ELEMENTS,
        "inline": parser.INLINE_LIMIT_BYTES,
        "before-auth": parser.UNAUTHENTICATED_ARGUMENTS_MAX,
        "headers": connection.HEADER_LIMIT_BYTES,
        "admin-body": admin.BODY_LIMIT_BYTES,
        "page": schemas.PAGE_LIMIT,
        "scan-count": keyspace.SCAN_COUNT_MAX,
        "pattern": keys.PATTERN_LIMIT_BYTES,
        "scripts": scripts.CACHE_BYTES,
        "flush": LISTED_KEYS,
        "changed": CHANGED_KEYS,
        "redis-buffers": server.BUFFER_LIMIT_BYTES,
        "watches": DEFAULTS.max_connections // 2,
        "forwarded": DEFAULTS.max_connections // 2,
        "forward-wait": forwarding.GRACE_S,
        "viewers": feed.VIEWERS,
        "subscriptions": pubsub.SUBSCRIPTIONS_LIMIT,
        "full-syncs": psync.MAX_FULL_SYNCS,
        "log": Limits().log_bytes,
        "timeout": TIMEOUT_LIMIT_MS / 1000,
        "lag": Limits().window,
        "followers": MAX_FOLLOWERS,
        "key-overhead": KEY_OVERHEAD_BYTES,
        "ttl-overhead": TTL_OVERHEAD_BYTES,
        "argument-overhead": parser.ARGUMENT_OVERHEAD_BYTES,
        "item-overhead": ITEM_BYTES,
    }
    assert {what: amount(row(what)[1]) for what in expected} == expected
    assert f"{2 * keys.KEYS_PER_SLICE:,}" in marked_part(PAGE, "sliced-reads").split()


@pytest.mark.main
def test_the_guide_agrees_with_the_reference():
    rows = table_rows(marked_part("docs/guarantees.md", "limits"))
    assert rows
    for what, limit, setting in rows:
        name = re.search(r"<!-- (\S+) -->", what)[1]
        expected = data_bytes_within(1024 * MIB, DEFAULTS) // MIB * MIB if name == "data" else amount(row(name)[1])
        assert (amount(limit), setting) == (expected, row(name)[2]), name


def batch(count, value):
    return {"writes": [{"key": f"k{number}", "value": value} for number in range(count)]}


HTTP = {
    "http-key": lambda: ("PUT", "/kv/" + "k" * 1025, {"value": 1}),
    "value": lambda: ("PUT", "/kv/k", {"value": "v" * (20 * MIB + 1)}),
    "nesting": lambda: (
        "PUT",
        "/kv/k",
        b'{"value":%b}' % (b"[" * 33 + b"]" * 33),
        {"Content-Type": "application/json"},
    ),
    "batch-keys": lambda: ("POST", "/batch", batch(1001, 1)),
    "batch-size": lambda: ("POST", "/batch", batch(5, "v" * MIB)),
    "headers": lambda: ("GET", "/kv/k", None, {"X-Long": "x" * 16_384}),
    "admin-body": lambda: ("PATCH", "/config", {"cut": ["x" * 65_536]}),
    "request-id": lambda: ("PUT", "/kv/k", {"value": 1}, {"Idempotency-Key": "x" * 256}),
    "page": lambda: ("GET", "/kv?limit=1001"),
    "timeout": lambda: ("PUT", "/kv/k?timeout_ms=60001", {"value": 1}),
}

REDIS = {
    "redis-key": lambda: encoded("SET", "k" * 65_537, "v"),
    "value": lambda: encoded("SET", "k", "v" * (30 * MIB))[:100],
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
    assert reply.startswith(b"-ERR Protocol error") != row(what)[4].startswith("`ERR`")
