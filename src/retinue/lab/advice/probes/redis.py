"""Redis and Valkey probe: a message to a channel without subscribers, replicated like a write but not stored.

Each quorum is probed separately, with `PUBLISH` and `WAIT k` pipelined. Several `WAIT`s after one message would be
faster but wrong: up to Redis 7.0, each also waits for the acknowledgements that the previous one requested.
"""

import asyncio
import os
import re
import time
from collections.abc import Awaitable, Iterator, Sequence
from contextlib import closing, contextmanager
from urllib.parse import SplitResult, unquote

from retinue.client.redis_connection import RedisConnection, info
from retinue.errors import ClusterError, Unauthorized
from retinue.lab.advice.probes import (
    LIGHT_LOAD_AND_PROMOTION,
    NEVER_MS,
    RESPONSE_TIMEOUT_S,
    TIMEOUT_MS,
    Probed,
    probe_each,
)
from retinue.plumbing.redaction import redact

CHANNEL = "retinue-lab-advice"
DEFAULT_PORT = 6379

WAIT_LINE = ("Wait for {quorum}, sent after each write:", "WAIT {quorum} 1000")
MINIMUM_LINE = ("Refuse writes while fewer are connected:", "CONFIG SET min-replicas-to-write {quorum}")
SETTINGS = (WAIT_LINE, MINIMUM_LINE)

MINIMUM_UNKNOWN = (
    "min-replicas-to-write is set, and this user cannot read it with CONFIG GET. A new value might lower it, and "
    "writes may stop sooner than the table shows."
)


async def probe(url: SplitResult, probes: int) -> Probed:
    """Probe the primary at `url`. Raises `ClusterError`, and `Unauthorized` without the password or rights it needs."""
    connection = await _with_timeout(url, _connect(url))
    with closing(connection), _explained_refusals():
        fields = await _with_timeout(url, info(connection))
        replicas = list(_offsets(fields))
        _check(url, fields, replicas)
        minimum = await _with_timeout(url, _minimum(connection, fields))
        disk = await _with_timeout(url, _disk_warnings(connection, fields))
        choices, nearest = await probe_each(
            replicas, probes, lambda quorum: _with_timeout(url, _probe(connection, quorum))
        )
    name, version = ("Valkey", "valkey_version") if "valkey_version" in fields else ("Redis", "redis_version")
    return Probed(
        cluster=f"{name} {fields.get(version, '')} at {url.hostname}:{url.port or DEFAULT_PORT}",
        choices=[choice._replace(spare=len(replicas) - max(choice.quorum, minimum or 0)) for choice in choices],
        replicas=nearest,
        settings=(WAIT_LINE,) if minimum is None else SETTINGS,
        configured=minimum or 0,
        withheld=MINIMUM_UNKNOWN if minimum is None else "",
        warnings=disk + ([f"min-replicas-to-write is {minimum}: with fewer, writes are refused."] if minimum else []),
        lower_bound=bool(disk),
        note=LIGHT_LOAD_AND_PROMOTION,
    )


async def _setting(connection: RedisConnection, name: str) -> str | None:
    """Read a server setting; `None` if `CONFIG` is forbidden or renamed, as on most managed servers."""
    try:
        reply = await connection.execute("CONFIG", "GET", name)
    except ClusterError:
        return None
    return reply[1].decode(errors="replace") if isinstance(reply, list) and len(reply) == 2 else None


async def _minimum(connection: RedisConnection, fields: dict[str, str]) -> int | None:
    """The value of min-replicas-to-write; `None` if it is set but cannot be read."""
    if "min_slaves_good_slaves" not in fields:
        return 0
    value = await _setting(connection, "min-replicas-to-write")
    return None if value is None else int(value)


async def _disk_warnings(connection: RedisConnection, fields: dict[str, str]) -> list[str]:
    """Warnings for a server with an append-only file, which `PUBLISH` bypasses."""
    if fields.get("aof_enabled") != "1":
        return []
    policy = await _setting(connection, "appendfsync")
    if policy == "always":
        cost = "With appendfsync always, every real write also waits for an fsync on the primary and on such replicas."
    elif policy is None:
        cost = "If appendfsync is always, every real write also waits for an fsync."
    else:
        cost = f"With appendfsync {policy}, real writes take longer only while the disk is behind."
    return [f"These times leave out the disk, because probes are not written to the AOF. {cost}"]


@contextmanager
def _explained_refusals() -> Iterator[None]:
    """Convert NOAUTH and NOPERM replies into errors that name the missing password or permissions."""
    try:
        yield
    except ClusterError as error:
        if error.detail.startswith("NOAUTH"):
            raise Unauthorized(
                "The server needs a password: set REDISCLI_AUTH, or give it as redis://USER:PASSWORD@HOST."
            ) from None
        if error.detail.startswith("NOPERM"):
            raise Unauthorized(
                f"The server refuses a probe ({error.detail}). The user needs the ACL rules "
                f"+info +publish +wait &{CHANNEL}: add them with ACL SETUSER, or give another user."
            ) from None
        raise


async def _with_timeout[T](url: SplitResult, reply: Awaitable[T]) -> T:
    """Await a reply. Raises `ClusterError` on a timeout."""
    try:
        async with asyncio.timeout(TIMEOUT_MS / 1000 + RESPONSE_TIMEOUT_S):
            return await reply
    except TimeoutError:
        raise ClusterError(f"The server at {url.hostname} does not respond: check that it is a Redis server.") from None


async def _connect(url: SplitResult) -> RedisConnection:
    tls = url.scheme in ("rediss", "valkeys")
    connection = await RedisConnection.dial(url.hostname or "", url.port or DEFAULT_PORT, tls=tls)
    password = unquote(url.password or "") or os.environ.get("REDISCLI_AUTH", "")
    if password:
        try:
            await connection.execute("AUTH", *([unquote(url.username)] if url.username else []), password)
        except ClusterError as error:
            connection.close()
            # A server without AUTH quotes the arguments, and may shorten or change them.
            reason = redact(error.detail.partition(", with args")[0], secrets=[password])
            raise Unauthorized(f"{url.hostname} refuses the password: {reason}") from None
    return connection


def _offsets(fields: dict[str, str]) -> dict[str, int]:
    """The replication offset that each connected replica has acknowledged, by address."""
    found = {}
    for number in range(int(fields.get("connected_slaves", 0))):
        replica = dict(part.split("=", 1) for part in fields.get(f"slave{number}", "").split(",") if "=" in part)
        if replica.get("state") == "online":
            address = f"{replica['ip']}:{replica['port']}"  # Replicas behind one gateway share an address.
            found[f"{address} (replica {number + 1})" if address in found else address] = int(replica["offset"])
    return found


def _check(url: SplitResult, fields: dict[str, str], replicas: Sequence[str]) -> None:
    """Raise `ClusterError` for a server that cannot be probed."""
    if "retinue_version" in fields:
        raise ClusterError(
            f"The server at {url.hostname} is a retinue node: give its HTTP address, as http://HOST:PORT."
        )
    if "sentinel" in (fields.get("redis_mode"), fields.get("server_mode")):
        watched = [
            re.search(r"address=([^,]+)", text) for name, text in fields.items() if re.fullmatch(r"master\d+", name)
        ]
        primaries = " or ".join(f"redis://{found[1]}" for found in watched if found) or "of which it monitors none"
        raise ClusterError(f"The server at {url.hostname} is a Sentinel: give the address of a primary, {primaries}.")
    if fields.get("role") == "slave":
        primary = f"redis://{fields.get('master_host')}:{fields.get('master_port')}"
        raise ClusterError(f"The server at {url.hostname} is a replica: give the address of its primary, {primary}.")
    if fields.get("cluster_enabled") == "1":
        raise ClusterError(
            f"The server at {url.hostname} runs in cluster mode, where channel messages are not replicated like "
            "writes: it cannot be probed without leaving data."
        )
    if not replicas:
        raise ClusterError(f"The server at {url.hostname} has no connected replica: there is nothing to wait for.")


async def _probe(connection: RedisConnection, quorum: int) -> tuple[float, list[str]]:
    """Send one message; return the ms until `quorum` replicas had it, and those replicas."""
    begun_s = time.perf_counter()

    async def wait() -> float:
        message, wait_for = ("PUBLISH", CHANNEL, ""), ("WAIT", str(quorum), str(TIMEOUT_MS))
        _, confirmed = await connection.execute_many(message, wait_for)
        latency_ms = (time.perf_counter() - begun_s) * 1000
        return latency_ms if isinstance(confirmed, int) and confirmed >= quorum else NEVER_MS

    latency_ms, fields = await asyncio.gather(wait(), info(connection, "replication"))
    offsets = _offsets(fields)
    return latency_ms, sorted(offsets, key=offsets.__getitem__, reverse=True)[:quorum]
