"""Record a store with collections: `python -m tests.releases.record_collections COMMIT`, as `record.py` does.

It writes `tests/releases/COMMIT/collections.tar.xz`: the data of a single node that was killed, with every type in its
checkpoint and in its log, and `expected.json`.
"""

import json
import os
import signal
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path

import redis

from tests.releases.record import HERE, Release, pack, remove_boot_ids, stored_state
from tests.releases.workload import YEAR_2100_MS, connect, consecutive_ports, request
from tests.waiting import wait_until

Workload = Callable[[Release, int, Path], object]
"""Writes to the node with this port and cluster folder, and returns the content of `expected.json`."""

READS = {
    "string": ("GET",),
    "hash": ("HGETALL",),
    "set": ("SMEMBERS",),
    "zset": ("ZRANGE", 0, -1, "WITHSCORES"),
    "list": ("LRANGE", 0, -1),
    "stream": ("XRANGE", "-", "+"),
}


def add(client: redis.Redis, prefix: str, number: int) -> None:
    """Add an element to a collection of each type."""
    element = b"\xff\0 %d" % number
    client.hset(f"{prefix}/hash", element, "grüß")
    client.sadd(f"{prefix}/set", element)
    client.zadd(f"{prefix}/zset", {element: 50 - number / 4})
    (client.lpush if number % 2 else client.rpush)(f"{prefix}/list", element)
    client.xadd(f"{prefix}/stream", {"field": element}, id=f"{number + 1}-1")


def change(client: redis.Redis) -> None:
    """Patches of collections in the checkpoint, and fresh ones, in one batch and alone."""
    with client.pipeline() as batch:
        add(batch, "old", 1000)
        add(batch, "new", 0)
        batch.hdel("old/hash", b"\xff\0 1").srem("old/set", b"\xff\0 1").zrem("old/zset", b"\xff\0 1").execute()
    client.rpop("old/list")
    client.xdel("old/stream", "1-1")
    client.pexpireat("old/hash", YEAR_2100_MS)


def observe(client: redis.Redis) -> dict[str, str]:
    """The expiry time and the elements of each key."""
    client.response_callbacks.clear()
    found = {}
    for key in client.keys("*"):
        type_ = client.type(key).decode()
        command, *arguments = READS[type_]
        elements = client.execute_command(command, key, *arguments)
        if type_ in ("hash", "set"):
            elements = sorted(zip(elements[::2], elements[1::2], strict=True) if type_ == "hash" else elements)
        found[key.decode("latin-1")] = repr((type_, client.pexpiretime(key), elements))
    return found


def force_checkpoint(port: int, folder: Path) -> None:
    """Write until all earlier entries have left the log."""
    written = request(port, "GET", "/status").json_object["last_version"]
    with connect(port) as client:
        wait_until(lambda: client.set("pad", "x" * 5000) and stored_state(folder / "leader")["floor"] >= written)
        client.delete("pad")


def write_collections(_release: Release, port: int, folder: Path) -> dict[str, str]:
    with connect(port) as client:
        for number in range(100):
            add(client, "old", number)
        force_checkpoint(port, folder)
        change(client)
        return observe(client)


def record(release: Release, write: Workload) -> Path:
    folder, port = release.scratch / "cluster", consecutive_ports(1)
    release.environment["DATA_DIR"] = str(folder)
    settings = {"RETINUE_LOG_RETENTION": "60", "RETINUE_MIN_FREE_BYTES": "0"}
    started = release.retinue("start --json", PORT=str(port), FOLLOWER_COUNT="0", WRITE_QUORUM="0", **settings)
    try:
        expected = write(release, port, folder)
        os.kill(json.loads(started)["nodes"][0]["pid"], signal.SIGKILL)
    finally:
        release.retinue("stop")
    (folder / "expected.json").write_text(json.dumps(expected))
    remove_boot_ids(folder)
    return folder


def main(commit: str, name: str, write: Workload) -> None:
    (HERE / commit).mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory() as scratch:
        pack(record(Release(commit, Path(scratch)), write), HERE / commit / f"{name}.tar.xz")


if __name__ == "__main__":
    main(sys.argv[1], "collections", write_collections)
