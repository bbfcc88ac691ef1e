"""The data that a row begins with. A collection or a single value has the key `k`."""

from collections.abc import Iterable, Iterator, Sequence
from itertools import batched
from typing import Any

from bench.survey.trial import Trial

CHUNK, CONSUMERS = 1000, 10


def chunks[T](items: Iterable[T], size: int = CHUNK) -> Iterator[tuple[T, ...]]:
    """The items in tuples of at most this size."""
    return batched(items, size, strict=False)


def pipelined(client: Any, commands: Iterable[Sequence[object]]) -> list[Any]:
    """Send commands in one pipeline, and return their replies. An error reply is raised."""
    pipeline = client.pipeline(transaction=False)
    for command in commands:
        pipeline.execute_command(*command)
    return list(pipeline.execute())


def add(client: Any, command: str, words: Iterable[object]) -> None:
    """Repeat a command until it has had all these words."""
    for chunk in chunks(words, 10 * CHUNK):
        client.execute_command(*command.split(), *chunk)


def nothing(trial: Trial) -> None:
    """No data."""


def keys(trial: Trial) -> None:
    """Each item as a key."""
    add(trial.redis, "MSET", trial.data.pairs)


def counters(trial: Trial) -> None:
    """Each item as a key with the value 0."""
    add(trial.redis, "MSET", (word for name in trial.data.names for word in (name, 0)))


def text(trial: Trial) -> None:
    """One text."""
    trial.redis.set("k", trial.data.text)


def binary(trial: Trial) -> None:
    """One binary value."""
    trial.redis.set("k", trial.data.binary)


def hash_(trial: Trial) -> None:
    """A hash."""
    add(trial.redis, "HSET k", trial.data.pairs)


def list_(trial: Trial) -> None:
    """A list."""
    add(trial.redis, "RPUSH k", trial.data.names)


def sets(trial: Trial) -> None:
    """A set, and the set `few` with ten of its members."""
    add(trial.redis, "SADD k", trial.data.names)
    add(trial.redis, "SADD few", trial.data.names[:10])


def zset(trial: Trial) -> None:
    """A sorted set, whose scores are the numbers below its size."""
    add(trial.redis, "ZADD k", trial.data.scored)


def stream(trial: Trial) -> None:
    """A stream whose ids count from 1."""
    for chunk in chunks(enumerate(trial.data.names, 1)):
        pipelined(trial.redis, [("XADD", "k", number, "job", name) for number, name in chunk])


def group(trial: Trial) -> None:
    """A stream with the group `g`. All entries are pending, for the consumers from `c0` on."""
    stream(trial)
    trial.redis.xgroup_create("k", "g", 0)
    for number, chunk in enumerate(chunks(trial.data.names, min(CHUNK, trial.data.size // CONSUMERS + 1))):
        trial.redis.xreadgroup("g", f"c{number % CONSUMERS}", {"k": ">"}, count=len(chunk))


def consumers(trial: Trial) -> None:
    """A stream with the group `g`, in which each item is a consumer. Only one of them has a pending entry."""
    trial.redis.xadd("k", {"job": "first"}, id=1)
    trial.redis.xgroup_create("k", "g", 0)
    for chunk in chunks(trial.data.names):
        pipelined(trial.redis, [("XREADGROUP", "GROUP", "g", name, "STREAMS", "k", ">") for name in chunk])
