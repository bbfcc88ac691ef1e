"""The calls of `Client` and `AsyncClient` on retinue, beside the same work with redis-py on Valkey."""

import asyncio
import json
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from itertools import islice
from typing import Any

import msgspec
import redis.asyncio

from bench.survey import fills
from bench.survey.calls import Call, Connect, redis_py, repeating
from bench.survey.data import Operation, Product
from bench.survey.row import BATCH, BYTES, CLIENT, CLIENTS, FEW_KEYS, KEYS, SERVER, Row, Sizes, Work
from bench.survey.rows.http import read_all
from bench.survey.servers import TIMEOUT_S, connect
from bench.survey.trial import Trial
from retinue import AsyncClient, Client

AsyncCall = Callable[[Any, Operation], Awaitable[Any]]


def _client(trial: Trial) -> Client:
    return trial.enter_context(Client(trial.url, timeout_s=TIMEOUT_S))


def _row(name: str, sizes: Sizes, ours: Work, theirs: Work, *, is_single: bool = False) -> Row:
    return Row(name, sizes, "redis-py", ours, theirs, (SERVER, CLIENT), is_single)


def _calls(name: str, sizes: Sizes, fill: Work, ours: Call, theirs: Call, *, uses_up: bool = False) -> Row:
    sides = repeating(fill, _client, ours, refills=uses_up), repeating(fill, redis_py, theirs, refills=uses_up)
    return _row(f"client: {name}", sizes, *sides, is_single=uses_up)


def _writes(
    name: str,
    sizes: Sizes,
    ours: Call,
    theirs: Call,
    *,
    key: Callable[[Operation], str] = lambda operation: "k",
    decode: Callable[[bytes], object] = bytes,
) -> Row:
    """A row whose result is the value that its writes have left under a key. `decode` converts that of redis-py."""
    our_side = repeating(fills.nothing, _client, ours, lambda c, op: c.get(key(op)).value)
    their_side = repeating(fills.nothing, redis_py, theirs, lambda r, op: decode(r.get(key(op))))
    return _row(f"client: {name}", sizes, our_side, their_side)


def _contending(name: str, ours: Call, theirs: Call) -> Row:
    """A row in which each thread has its own client, and does all operations."""

    def side(new_client: Connect, call: Call) -> Work:
        def work(trial: Trial) -> None:
            clients = [new_client(trial) for _ in range(trial.data.size)]
            threads = ThreadPoolExecutor(len(clients))
            trial.callback(threads.shutdown, wait=False)
            for operations in trial.rounds():
                with trial.timed(len(clients)) as sample:
                    calls = [threads.submit(list, map(partial(call, each), operations)) for each in clients]
                    results: list[Any] = [result for each in calls for result in each.result()]
                sample.results = sorted(results)

        return work

    new_redis_py: Connect = lambda trial: trial.enter_context(connect(trial.redis_url))  # noqa: E731
    return _row(f"client: {name}", CLIENTS, side(_client, ours), side(new_redis_py, theirs))


def _tasks(name: str, ours: AsyncCall, result: Callable[[Any], object], theirs: AsyncCall) -> Row:
    """A row in which tasks share one client, and each does all operations. `result` converts what `ours` returns."""

    def side(new_client: Connect, call: AsyncCall, convert: Callable[[Any], object]) -> Work:
        async def task(client: Any, operations: list[Operation]) -> list[object]:
            return [convert(await call(client, operation)) for operation in operations]

        async def work(trial: Trial) -> None:
            fills.keys(trial)
            async with new_client(trial) as client:
                for operations in trial.rounds():
                    with trial.timed(trial.data.size) as sample:
                        sample.results = await asyncio.gather(*[task(client, operations) for _ in trial.data.names])
                    sample.results.append(trial.redis.get(operations[-1].name))

        return lambda trial: asyncio.run(work(trial))

    return _row(
        f"async client: {name}",
        CLIENTS._replace(unit="tasks"),
        side(lambda trial: AsyncClient(trial.url), ours, result),
        side(lambda trial: redis.asyncio.Redis.from_url(trial.redis_url), theirs, lambda reply: reply),
    )


def _fill_document(trial: Trial) -> None:
    if trial.server.is_peer:
        trial.redis.set("k", json.dumps(trial.data.document))
    else:
        _client(trial).put("k", trial.data.document)


def _rotated(value: Any) -> Any:
    return value[1:] + value[:1]


def _incremented(value: Any) -> int:
    return int(value or 0) + 1


def _update_with_batch(client: Client, operation: Operation) -> list[object]:
    items = [item for item in client.get_many(operation.data.names) if item]
    values = {item.key: _rotated(item.value) for item in items}
    client.batch(values, if_versions={item.key: item.version for item in items})
    return [*values.values()]


def _update_with_multi(client: Any, keys: list[str], function: Callable[[Any], object]) -> Any:
    def update(pipeline: Any) -> list[object]:
        values = [function(value) for value in pipeline.mget(keys)]
        pipeline.multi()
        pipeline.mset(dict(zip(keys, values, strict=True)))
        return values

    return client.transaction(update, *keys, value_from_callable=True)


def _update_products_with_multi(client: Any, operation: Operation) -> str:
    def update(pipeline: Any) -> list[Product]:
        products: list[Product] = _rotated(msgspec.json.decode(pipeline.get("k"), type=list[Product]))
        pipeline.multi()
        pipeline.set("k", msgspec.json.encode(products))
        return products

    return str(client.transaction(update, "k", value_from_callable=True)[0].name)


def _scan_and_unlink(client: Any, operation: Operation) -> object:
    pages = fills.chunks(client.scan_iter(match=operation.data.pattern, count=fills.CHUNK))
    return sum(client.unlink(*page) for page in pages)


def _lock(client: Any, operation: Operation) -> bool:
    with client.lock("lock", 60):
        return True


def _list_with_watch(client: Client, operation: Operation) -> object:
    changes = islice(client.watch(operation.data.prefix), operation.data.size)
    return sorted((change.key, change.value) for change in changes)


def _watch(trial: Trial) -> None:
    client = _client(trial)
    client.put("k", "first")
    watches = [client.watch("k") for _ in range(trial.data.size)]
    for watch in watches:
        next(watch)

    def change(client: Client, operation: Operation) -> object:
        client.put("k", operation.new_name)
        return [next(watch).value for watch in watches]

    repeating(fills.nothing, lambda trial: client, change)(trial)


def _subscribe(trial: Trial) -> None:
    subscribers = [trial.enter_context(closing(trial.redis.pubsub())) for _ in range(trial.data.size)]
    for subscriber in subscribers:
        subscriber.subscribe("k")
        subscriber.get_message(timeout=TIMEOUT_S)

    def change(client: Any, operation: Operation) -> object:
        fills.pipelined(client, [("SET", "k", operation.new_name), ("PUBLISH", "k", operation.new_name)])
        return [subscriber.get_message(timeout=TIMEOUT_S)["data"] for subscriber in subscribers]

    repeating(fills.nothing, redis_py, change)(trial)


ROWS = [
    _calls("get", KEYS, fills.keys, lambda c, op: c.get(op.name).value, lambda r, op: r.get(op.name)),
    _calls("get of a missing key", FEW_KEYS, fills.keys, lambda c, op: c.get("none"), lambda r, op: r.get("none")),
    _calls("get of bytes", BYTES, fills.binary, lambda c, op: c.get("k").value, lambda r, op: r.get("k")),
    _calls("get of JSON", BYTES, _fill_document, lambda c, op: c.get("k").value, lambda r, op: json.loads(r.get("k"))),
    _calls(
        "get of dataclasses",
        BYTES,
        _fill_document,
        lambda c, op: c.get("k", type=list[Product]).value[-1].name,
        lambda r, op: msgspec.json.decode(r.get("k"), type=list[Product])[-1].name,
    ),
    _writes("put of text", BYTES, lambda c, op: c.put("k", op.data.text), lambda r, op: r.set("k", op.data.text)),
    _writes("put of bytes", BYTES, lambda c, op: c.put("k", op.data.binary), lambda r, op: r.set("k", op.data.binary)),
    _writes(
        "put with a TTL",
        BYTES,
        lambda c, op: c.put("k", op.data.text, ttl=999),
        lambda r, op: r.set("k", op.data.text, ex=999),
    ),
    _writes(
        "put of JSON",
        BYTES,
        lambda c, op: c.put("k", op.data.document),
        lambda r, op: r.set("k", json.dumps(op.data.document)),
        decode=json.loads,
    ),
    _writes(
        "put of dataclasses",
        BYTES,
        lambda c, op: c.put("k", op.data.products),
        lambda r, op: r.set("k", msgspec.json.encode(op.data.products)),
        decode=json.loads,
    ),
    _writes(
        "batch",
        BATCH,
        lambda c, op: c.batch(op.data.items),
        lambda r, op: r.mset(op.data.items),
        key=lambda op: op.name,
    ),
    _calls(
        "put and delete",
        KEYS,
        fills.keys,
        lambda c, op: c.put(op.new_name, op.data.value).committed and c.delete(op.new_name).committed,
        lambda r, op: r.set(op.new_name, op.data.value) and r.delete(op.new_name) == 1,
    ),
    _calls("incr", KEYS, fills.counters, lambda c, op: c.incr(op.name), lambda r, op: r.incr(op.name)),
    _calls(
        "update",
        BYTES,
        fills.text,
        lambda c, op: [c.update("k", _rotated)],
        lambda r, op: _update_with_multi(r, ["k"], _rotated),
    ),
    _calls(
        "update of dataclasses",
        BYTES,
        _fill_document,
        lambda c, op: c.update("k", _rotated, type=list[Product])[0].name,
        _update_products_with_multi,
    ),
    _calls(
        "get_many",
        BATCH,
        fills.keys,
        lambda c, op: [item.value for item in c.get_many(op.data.names)],
        lambda r, op: r.mget(op.data.names),
    ),
    _calls(
        "get_many and a conditional batch",
        BATCH,
        fills.keys,
        _update_with_batch,
        lambda r, op: _update_with_multi(r, op.data.names, _rotated),
    ),
    _calls(
        "delete_prefix", KEYS, fills.keys, lambda c, op: c.delete_prefix(op.data.prefix), _scan_and_unlink, uses_up=True
    ),
    _calls("scan", KEYS, fills.keys, lambda c, op: [(i.key, i.value) for i in c.scan(op.data.prefix).items], read_all),
    _calls("first listing of a watch", KEYS, fills.keys, _list_with_watch, read_all),
    _row("client: put, and its change in each watch", CLIENTS._replace(unit="watches"), _watch, _subscribe),
    _contending("lock", _lock, _lock),
    _contending("incr of one key", lambda c, op: c.incr("k"), lambda r, op: r.incr("k")),
    _contending(
        "update of one key",
        lambda c, op: [c.update("k", _incremented)],
        lambda r, op: _update_with_multi(r, ["k"], _incremented),
    ),
    _tasks("get", lambda c, op: c.get(op.name), lambda item: item.value, lambda r, op: r.get(op.name)),
    _tasks(
        "put",
        lambda c, op: c.put(op.name, op.data.value),
        lambda receipt: receipt.committed,
        lambda r, op: r.set(op.name, op.data.value),
    ),
]
