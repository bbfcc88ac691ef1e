"""Streams with consumer groups, on any server that speaks the Redis protocol."""

from typing import Any

import redis

TOP = (1 << 64) - 1


def add_groups(client: redis.Redis, key: str = "jobs", count: int = 30) -> None:
    """A stream whose groups have every kind of part, name and count. Some pending entries are gone."""
    with client.pipeline(transaction=False) as pipeline:
        send = pipeline.execute_command
        send("XGROUP", "CREATE", key, "workers", 0, "MKSTREAM")
        for number in range(1, count + 1):
            pipeline.xadd(key, {"n": number}, id=f"7-{number}")
        send("XGROUP", "CREATE", key, "", "7-1", "ENTRIESREAD", (1 << 53) + 1)
        send("XGROUP", "CREATE", key, b"\xff\0", f"{TOP}-9")
        send("XGROUP", "CREATECONSUMER", key, b"\xff\0", "never active")
        send("XREADGROUP", "GROUP", "workers", "ann", "COUNT", count - 10, "STREAMS", key, ">")
        send("XREADGROUP", "GROUP", "workers", b"\xfe", "COUNT", 3, "STREAMS", key, ">")
        send("XREADGROUP", "GROUP", "", "", "COUNT", 2, "STREAMS", key, ">")
        send("XCLAIM", key, "workers", "bob", 0, "7-5", "7-6", "IDLE", 3_600_000)
        send("XCLAIM", key, "workers", "", 0, "7-7", "RETRYCOUNT", (1 << 63) - 1)
        pipeline.xack(key, "workers", "7-4").xdel(key, "7-6").xtrim(key, minid="7-3", approximate=False)
        pipeline.xdel(key, "7-9").execute()


def _fields(reply: list[Any]) -> dict[str, Any]:
    return {name.decode(): value for name, value in zip(reply[::2], reply[1::2], strict=True)}


def stream_state(client: redis.Redis, key: str | bytes, *, has_times: bool = False) -> dict[str, Any]:
    """The entries, counters, cursors, owners and delivery counts of a stream; perhaps also the times of delivery."""
    with redis.Redis(port=client.get_connection_kwargs()["port"], protocol=2) as plain:
        plain.response_callbacks.clear()
        info = _fields(plain.execute_command("XINFO", "STREAM", key, "FULL", "COUNT", 0))
    state = {name: info[name] for name in ("entries", "last-generated-id", "max-deleted-entry-id", "entries-added")}
    state["groups"] = {
        group["name"]: (
            group["last-delivered-id"],
            group["entries-read"],
            [(id_, owner, time_ms * has_times, count) for id_, owner, time_ms, count in group["pending"]],
            {each["name"]: [id_ for id_, _, _ in each["pending"]] for each in map(_fields, group["consumers"])},
        )
        for group in map(_fields, info["groups"])
    }
    return state
