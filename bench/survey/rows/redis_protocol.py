"""Commands of the Redis protocol, directly and through the proxy, beside the same commands on Valkey."""

import shlex
from collections.abc import Callable, Iterator
from contextlib import closing
from typing import Any

from bench.survey import fills
from bench.survey.calls import redis_py, repeating
from bench.survey.data import Operation
from bench.survey.row import BATCH, BYTES, CLIENTS, FEW_KEYS, KEYS, SERVER, Row, Sizes, Work
from bench.survey.servers import TIMEOUT_S, connect, wait_until
from bench.survey.trial import Trial

PIPELINE = 100

ELEMENTS = Sizes("elements", 10, 100_000)
WHOLE = Sizes("elements", 10, 100_000, maximum=200_000)
"""For a command that takes or returns a whole collection, which must stay within the limits of a step."""
STEP = Sizes("keys", 10, 10_000, maximum=200_000)
ENTRIES = Sizes("entries", 100, 50_000)
CONSUMERS = Sizes("consumers", 10, 10_000)

RATE_LIMIT = "local n = redis.call('incr', KEYS[1]) if n == 1 then redis.call('expire', KEYS[1], 999) end return n"
MANY_SETS = "for n = 1, ARGV[1] do redis.call('set', 'key:' .. n, n) end return 1"
LARGE_TABLE = "return redis.call('lrange', KEYS[1], 0, -1)"


def _words(template: list[str], operation: Operation) -> Iterator[object]:
    for word in template:
        if word.startswith("$"):
            value = getattr(operation if hasattr(operation, word[1:]) else operation.data, word[1:])
            yield from value if isinstance(value, list) else [value]
        else:
            yield word


def commands(
    name: str,
    sizes: Sizes,
    fill: Work,
    script: str,
    compared: Callable[[Any], object] = lambda reply: reply,
    *,
    uses_up: bool = False,
    pipeline: int = PIPELINE,
) -> Row:
    """A row whose operation is the commands of `script`, which are separated by semicolons.

    `$name` in a command stands for that attribute of the `Operation` or of its `Data`. `compared` gives the part of a
    reply that must equal Valkey's. If the name begins with `proxy`, retinue gets the commands through its proxy.
    """
    templates = [shlex.split(command) for command in script.split(";")]

    def work(trial: Trial) -> None:
        fill(trial)
        url = trial.redis_url
        if name.startswith("proxy") and not trial.server.is_peer:
            url = trial.server.node.proxy_url
        client = trial.enter_context(connect(url))
        client.response_callbacks.clear()
        client.ping()
        for number, operations in enumerate(trial.rounds()):
            if uses_up and number:
                client.flushall()
                fill(trial)
            pipelines = [
                [[*_words(template, operation)] for operation in chunk for template in templates]
                for chunk in fills.chunks(operations, pipeline)
            ]
            with trial.timed() as sample:
                replies = [reply for requests in pipelines for reply in fills.pipelined(client, requests)]
            sample.results = [compared(reply) for reply in replies]

    return Row(name, sizes, "Valkey", work, work, (SERVER,), is_single=uses_up)


def _kind(reply: object) -> str:
    return type(reply).__name__


def _on_both(name: str, sizes: Sizes, work: Work, *, is_single: bool = False) -> Row:
    return Row(name, sizes, "Valkey", work, work, (SERVER,), is_single)


def _scan(name: str, count: int | None) -> Row:
    """A row that passes over all keys, of which a tenth match."""

    def scan(client: Any, operation: Operation) -> object:
        return sorted(set(client.scan_iter(match=f"{operation.data.prefix}*7", count=count)))

    return _on_both(name, KEYS, repeating(fills.keys, redis_py, scan), is_single=True)


def _publish(trial: Trial) -> None:
    subscribers = [trial.enter_context(closing(trial.redis.pubsub())) for _ in range(trial.data.size)]
    for subscriber in subscribers:
        subscriber.subscribe("news")
        subscriber.get_message(timeout=TIMEOUT_S)
    for operations in trial.rounds():
        results = []
        with trial.timed() as sample:
            for chunk in fills.chunks(operations, PIPELINE):
                results += fills.pipelined(trial.redis, [("PUBLISH", "news", each.new_name) for each in chunk])
                results += [each.get_message(timeout=TIMEOUT_S)["data"] for each in subscribers for _ in chunk]
        sample.results = results


def _expire(trial: Trial) -> None:
    for _ in trial.rounds():
        expected = trial.redis.info("stats")["expired_keys"] + trial.data.size
        with trial.timed() as sample:
            for chunk in fills.chunks(trial.data.items.items()):
                fills.pipelined(trial.redis, [("SET", *item, "PX", 100) for item in chunk])
            wait_until(lambda: trial.redis.info("stats")["expired_keys"] >= expected, poll_s=0.15)  # noqa: B023
        sample.results = trial.redis.dbsize()


ROWS = [
    commands("redis: GET", KEYS, fills.keys, "GET $name"),
    commands("redis: SET", KEYS, fills.keys, "SET $name $value"),
    commands("redis: GET, no pipeline", FEW_KEYS, fills.keys, "GET $name", pipeline=1),
    commands("redis: SET, no pipeline", FEW_KEYS, fills.keys, "SET $name $value", pipeline=1),
    commands("redis: INCR", KEYS, fills.keys, "INCR counter"),
    commands("redis: MULTI of SET and INCR", KEYS, fills.keys, "MULTI; SET $name $value; INCR counter; EXEC"),
    commands("redis: EXPIRE", KEYS, fills.keys, "EXPIRE $name 999"),
    commands("redis: SET and DBSIZE", KEYS, fills.keys, "SET $name $value; DBSIZE"),
    commands("redis: RANDOMKEY", KEYS, fills.keys, "RANDOMKEY", len),
    commands("redis: KEYS with a pattern", KEYS, fills.keys, "KEYS *:*007", sorted),
    _scan("redis: scan_iter", None),
    _scan("redis: scan_iter with COUNT 1000", 1000),
    _on_both("redis: SET of keys that expire at once", KEYS, _expire, is_single=True),
    commands("redis: MGET", BATCH, fills.keys, "MGET $names"),
    commands("redis: MSET and DEL", STEP, fills.nothing, "MSET $pairs; DEL $names"),
    commands("redis: GET of a value", BYTES, fills.text, "GET k"),
    commands("redis: SET of a value", BYTES, fills.nothing, "SET k $text"),
    commands("redis: APPEND", BYTES, fills.text, "APPEND k x"),
    commands("redis: SETRANGE", BYTES, fills.text, "SETRANGE k $number x"),
    commands("redis: EXPIRE of a value", BYTES, fills.text, "EXPIRE k 999"),
    commands("redis: HSET", ELEMENTS, fills.hash_, "HSET k $name $new_name"),
    commands("redis: HMGET", BATCH, fills.hash_, "HMGET k $names"),
    commands("redis: HSET and HSCAN", ELEMENTS, fills.hash_, "HSET k $name $new_name; HSCAN k 0", _kind),
    commands("redis: HGETALL", WHOLE, fills.hash_, "HGETALL k", sorted),
    commands("redis: RENAME of a hash, twice", WHOLE, fills.hash_, "RENAME k other; RENAME other k"),
    commands("redis: DEL of a hash", ELEMENTS, fills.hash_, "DEL k", uses_up=True),
    commands("redis: LPUSH and RPOP", ELEMENTS, fills.list_, "LPUSH k $new_name; RPOP k"),
    commands("redis: LPUSH and LTRIM", ELEMENTS, fills.list_, "LPUSH k $new_name; LTRIM k 0 $size"),
    commands("redis: LPUSH and LREM", ELEMENTS, fills.list_, "LPUSH k $new_name; LREM k 1 $new_name"),
    commands("redis: LRANGE of all", WHOLE, fills.list_, "LRANGE k 0 -1"),
    commands("redis: LPUSH of many, and DEL", WHOLE, fills.nothing, "LPUSH k $names; DEL k"),
    commands("redis: LTRIM to one element", ELEMENTS, fills.list_, "LTRIM k 0 0", uses_up=True),
    commands("redis: SINTER with a small set", ELEMENTS, fills.sets, "SINTER k few", sorted),
    commands("redis: SUNIONSTORE", WHOLE, fills.sets, "SUNIONSTORE union k few"),
    commands("redis: SRANDMEMBER", ELEMENTS, fills.sets, "SRANDMEMBER k", len),
    commands("redis: SMEMBERS", WHOLE, fills.sets, "SMEMBERS k", sorted),
    commands("redis: SADD of many, and DEL", WHOLE, fills.nothing, "SADD k $names; DEL k"),
    commands("redis: ZADD", ELEMENTS, fills.zset, "ZADD k $serial $name"),
    commands("redis: ZRANK", ELEMENTS, fills.zset, "ZRANK k $name"),
    commands("redis: ZRANGE of ten", ELEMENTS, fills.zset, "ZRANGE k 0 9 WITHSCORES"),
    commands("redis: ZINCRBY and ZREVRANK", ELEMENTS, fills.zset, "ZINCRBY k 1 $name; ZREVRANK k $name"),
    commands("redis: ZINCRBY and ZREVRANGE of ten", ELEMENTS, fills.zset, "ZINCRBY k 1 $name; ZREVRANGE k 0 9"),
    commands("redis: ZADD and ZPOPMIN", ELEMENTS, fills.zset, "ZADD k $new_number $new_name; ZPOPMIN k"),
    commands(
        "redis: ZADD and ZREMRANGEBYSCORE",
        ELEMENTS,
        fills.zset,
        "ZADD k $new_number $new_name; ZREMRANGEBYSCORE k -inf $serial",
    ),
    commands("redis: ZRANGEBYSCORE of all", WHOLE, fills.zset, "ZRANGEBYSCORE k -inf +inf"),
    commands("redis: ZADD of many, and DEL", WHOLE, fills.nothing, "ZADD k $scored; DEL k"),
    commands("redis: XADD", ENTRIES, fills.stream, "XADD k $new_number job $value"),
    commands("redis: XRANGE of ten", ENTRIES, fills.stream, "XRANGE k $number + COUNT 10"),
    commands(
        "redis: XADD, XREADGROUP and XACK",
        ENTRIES,
        fills.group,
        "XADD k $new_number job $value; XREADGROUP GROUP g c0 COUNT 1 STREAMS k >; XACK k g $new_number",
    ),
    commands("redis: XAUTOCLAIM", ENTRIES, fills.group, "XAUTOCLAIM k g c1 0 $number COUNT 1"),
    commands("redis: XPENDING with IDLE", ENTRIES, fills.group, "XPENDING k g IDLE 999999999 - + 10"),
    commands("redis: XPENDING, the summary", CONSUMERS, fills.consumers, "XPENDING k g"),
    commands("redis: XGROUP DESTROY", ENTRIES, fills.group, "XGROUP DESTROY k g", uses_up=True),
    commands("redis: script of a rate limit", KEYS, fills.counters, f'EVAL "{RATE_LIMIT}" 1 $name'),
    commands("redis: script of many SETs", STEP, fills.nothing, f'EVAL "{MANY_SETS}" 0 $size'),
    commands("redis: script that returns a list", WHOLE, fills.list_, f'EVAL "{LARGE_TABLE}" 1 k'),
    _on_both("redis: PUBLISH", CLIENTS, _publish),
    commands("proxy: GET", BYTES, fills.text, "GET k"),
    commands("proxy: SET", BYTES, fills.nothing, "SET k $text"),
    commands("proxy: GET, no pipeline", FEW_KEYS, fills.keys, "GET $name", pipeline=1),
    commands("proxy: SET, no pipeline", FEW_KEYS, fills.keys, "SET $name $value", pipeline=1),
    commands("proxy: LPUSH and BRPOP", ELEMENTS, fills.list_, "LPUSH k $new_name; BRPOP k 1", pipeline=1),
    commands("proxy: MULTI of SET and INCR", KEYS, fills.keys, "MULTI; SET $name $value; INCR counter; EXEC"),
    commands("proxy: script of a rate limit", KEYS, fills.counters, f'EVAL "{RATE_LIMIT}" 1 $name'),
]
