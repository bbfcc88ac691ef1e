"""Temporary Redis and Valkey servers, and their contents."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
import redis

from retinue.lab.targets.engines.programs import ProgramMissing, program
from retinue.lab.targets.engines.valkey import ValkeyServers

VALKEY, REDIS = "valkey-server", "redis-server"


def path_of(name: str) -> Path:
    """The path of a program. Skips the test if it is not available."""
    try:
        return asyncio.run(program(name))
    except ProgramMissing as error:
        pytest.skip(error.detail)


@contextmanager
def external_server(name: str, folder: Path, **options: str) -> Iterator[redis.Redis]:
    """A client of a new server with its data below `folder`. Skips the test if the program is not available."""
    servers = ValkeyServers(0, server=name, options=options, parent=folder)
    try:
        asyncio.run(servers.__aenter__())
    except ProgramMissing as error:
        pytest.skip(error.detail)
    try:
        with redis.Redis(port=servers.ports[0]) as client:
            yield client
    finally:
        asyncio.run(servers.__aexit__(None, None, None))


def port_of(client: redis.Redis) -> int:
    """Where a server listens."""
    return int(client.connection_pool.connection_kwargs["port"])


def everything(client: redis.Redis) -> dict[bytes, tuple[object, int]]:
    """Every key with its value, and when that expires in ms since 1970 (-1: never). A collection has its type too."""
    keys = list(client.scan_iter(count=1000))
    with client.pipeline(transaction=False) as pipeline:
        for key in keys:
            pipeline.get(key)
            pipeline.pexpiretime(key)
        found = pipeline.execute(raise_on_error=False)
    return {
        key: (_collection(client, key) if isinstance(value, redis.ResponseError) else value, expires_ms)
        for key, value, expires_ms in zip(keys, found[::2], found[1::2], strict=True)
    }


def _collection(client: redis.Redis, key: bytes) -> tuple[bytes, object]:
    type_ = client.type(key)
    read = {
        b"hash": lambda: client.hgetall(key),
        b"set": lambda: client.smembers(key),
        b"zset": lambda: client.zrange(key, 0, -1, withscores=True),
        b"list": lambda: client.lrange(key, 0, -1),
        b"stream": lambda: (client.xrange(key), client.xrevrange(key)),
    }
    return type_, read[type_]()
