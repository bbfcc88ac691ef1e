"""The rates of the blocking client's calls, and of the same work with redis-py, in short alternating rounds."""

from __future__ import annotations

import random
import statistics
import time
from collections.abc import Callable, Collection
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any

from redis import Redis
from redis.client import Pipeline
from rich.table import Table

from bench.harness.running import format_ratio, new_table
from bench.systems.contract import HOST, Tools
from bench.systems.retinue import Retinue, resp_port
from retinue import Client
from retinue.errors import ConditionFailed

PREFIX = "key:"
PAGE = 1000
WARM_UP_S = 0.1


@dataclass(frozen=True)
class Workload:
    """One row: each thread repeats a call on `keys_per_call` of the stored keys, which it chooses at random."""

    call: str
    stored_keys: int
    keys_per_call: int = 1
    threads: int = 1
    value_bytes: int = 100


WORKLOADS = (
    Workload("incr", 1),
    Workload("incr", 1, threads=32),
    Workload("incr", 10_000),
    Workload("incr", 10_000, threads=32),
    Workload("update", 1),
    Workload("update", 1, threads=32),
    Workload("update", 10_000, threads=32),
    Workload("update", 1, value_bytes=100_000),
    Workload("get_many", 10_000, 10),
    Workload("get_many", 10_000, 1000),
    Workload("batch", 10_000, 2),
    Workload("batch", 10_000, 2, threads=32),
    Workload("batch", 10_000, 1000),
    Workload("delete_prefix", 100, 100),
    Workload("delete_prefix", 20_000, 20_000),
)

Rates = dict[Workload, tuple[list[float], list[float]]]
"""The calls per second of `Client` and of redis-py in each round."""


def calls_per_second(call: Callable[[], object], threads: int, seconds: float) -> float:
    """The rate at which so many threads together repeat a call."""

    def call_until(ends_s: float) -> int:
        count = 0
        while time.monotonic() < ends_s:
            call()
            count += 1
        return count

    with ThreadPoolExecutor(threads) as pool:
        begun_s = time.monotonic()
        return sum(pool.map(call_until, [begun_s + seconds] * threads)) / (time.monotonic() - begun_s)


def _rotated(value: Any) -> Any:
    return value[1:] + value[:1]


def _rewrite_with_batch(client: Client, keys: list[str]) -> None:
    while True:
        items = [item for item in client.get_many(keys) if item]
        with suppress(ConditionFailed):
            versions = {item.key: item.version for item in items}
            client.batch({item.key: _rotated(item.value) for item in items}, if_versions=versions)
            return


def _rewrite_with_multi(redis: Redis, keys: list[str]) -> None:
    def rewrite(pipeline: Pipeline) -> None:
        values: Any = pipeline.mget(keys)
        pipeline.multi()
        pipeline.mset(dict(zip(keys, map(_rotated, values), strict=True)))

    redis.transaction(rewrite, *keys)


def _scan_and_unlink(redis: Redis) -> None:
    cursor = 0
    while True:
        page: Any = redis.scan(cursor, match=f"{PREFIX}*", count=PAGE)
        cursor, keys = page
        if keys:
            redis.unlink(*keys)
        if cursor == 0:
            return


_WITH_CLIENT: dict[str, Callable[[Client, list[str]], object]] = {
    "incr": lambda client, keys: client.incr(keys[0]),
    "update": lambda client, keys: client.update(keys[0], _rotated),
    "get_many": Client.get_many,
    "batch": _rewrite_with_batch,
    "delete_prefix": lambda client, keys: client.delete_prefix(PREFIX),
}
_WITH_REDIS_PY: dict[str, Callable[[Redis, list[str]], object]] = {
    "incr": lambda redis, keys: redis.incr(keys[0]),
    "update": _rewrite_with_multi,
    "get_many": Redis.mget,
    "batch": _rewrite_with_multi,
    "delete_prefix": lambda redis, keys: _scan_and_unlink(redis),
}
CALLS = tuple(_WITH_CLIENT)


def _fill(client: Client, workload: Workload) -> list[str]:
    """Replace all keys by those of a workload, and return them."""
    client.delete_prefix(PREFIX)
    keys = [f"{PREFIX}{number:012}" for number in range(workload.stored_keys)]
    value = 0 if workload.call == "incr" else "w".ljust(workload.value_bytes, "v")
    for first in range(0, len(keys), PAGE):
        client.batch(dict.fromkeys(keys[first : first + PAGE], value))
    return keys


def _round(client: Client, workload: Workload, call: Callable[[list[str]], object], seconds: float) -> float:
    keys = _fill(client, workload)
    if workload.call == "delete_prefix":  # It uses up its keys, so a round is one call.
        begun_s = time.monotonic()
        call(keys)
        return 1 / (time.monotonic() - begun_s)

    def call_on_random_keys() -> None:
        call(random.sample(keys, workload.keys_per_call))

    calls_per_second(call_on_random_keys, workload.threads, WARM_UP_S)  # This opens the connections.
    return calls_per_second(call_on_random_keys, workload.threads, seconds)


def measure(tools: Tools, calls: Collection[str], seconds: float, rounds: int) -> Rates:
    """Measure the workloads of these calls on six synced nodes. Raises `RetinueError`."""
    rates: Rates = {workload: ([], []) for workload in WORKLOADS if workload.call in calls}
    system = Retinue(tools, synced=True, protocol="http")
    with system, Client(f"{HOST}:{system.port}") as client, Redis(HOST, resp_port(system.cluster)) as redis:
        for workload, (own, baseline) in rates.items():
            sides = [
                (own, partial(_WITH_CLIENT[workload.call], client)),
                (baseline, partial(_WITH_REDIS_PY[workload.call], redis)),
            ]
            for _ in range(rounds):
                for results, call in sides:
                    results.append(_round(client, workload, call, seconds))
                sides.reverse()
    return rates


def table(rates: Rates) -> Table:
    """A row for each workload, with the median rates and the ratio of `Client` to redis-py."""
    figures = ("keys per call", "stored keys", "threads", "value bytes", "Client calls/s", "redis-py calls/s")
    result = new_table("call", *figures, "ratio (min-max)", right=figures)
    for workload, (own, baseline) in rates.items():
        result.add_row(
            workload.call,
            f"{workload.keys_per_call:,}",
            f"{workload.stored_keys:,}",
            str(workload.threads),
            "" if workload.call == "incr" else f"{workload.value_bytes:,}",
            f"{statistics.median(own):,.1f}",
            f"{statistics.median(baseline):,.1f}",
            format_ratio(own, baseline),
        )
    return result
