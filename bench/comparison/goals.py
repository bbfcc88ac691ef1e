"""Performance goals: which metric is compared with which system, and the target ratio.

Every goal is a ratio of two measurements from the same run, because machines differ and are shared. For retinue,
"quorum 3 of 5" is the leader and three of five followers, so four replicas; etcd and PySyncObj commit with three of
five.
"""

from collections.abc import Callable, Sequence

import msgspec

from bench.systems.contract import System, Tools
from bench.systems.encrypted import EncryptedRedis, EncryptedRetinue
from bench.systems.etcd import Etcd
from bench.systems.haproxy import DIRECT, HAPROXY, PROXY, BothProxies
from bench.systems.postgres import Postgres
from bench.systems.pysyncobj_cluster import PySyncObj
from bench.systems.redis import Redis, Valkey
from bench.systems.retinue import Retinue
from bench.systems.three_nodes import ProxiedRetinues, ThreeRetinues, ThreeValkeys

OURS_MEMORY, OURS_SYNCED, OURS_HTTP = "retinue memory resp", "retinue synced resp", "retinue synced http"
OURS_THREE, VALKEY_THREE = "retinue, three nodes", "Valkey, three nodes"
OURS_PROXIED = "retinue, three nodes and a proxy"
BOTH_PROXIES = "retinue, three nodes, a proxy and HAProxy"

SYSTEMS: dict[str, Callable[[Tools], System]] = {
    OURS_MEMORY: lambda tools: Retinue(tools, synced=False),
    OURS_SYNCED: lambda tools: Retinue(tools, synced=True),
    OURS_HTTP: lambda tools: Retinue(tools, synced=True, protocol="http"),
    "Redis memory": lambda tools: Redis(tools, synced=False),
    "Redis always": lambda tools: Redis(tools, synced=True),
    "Valkey WAITAOF": Valkey,
    OURS_THREE: ThreeRetinues,
    OURS_PROXIED: ProxiedRetinues,
    BOTH_PROXIES: BothProxies,
    VALKEY_THREE: ThreeValkeys,
    "retinue TLS": EncryptedRetinue,
    "Redis TLS": EncryptedRedis,
    "etcd": Etcd,
    "PostgreSQL ANY 2": Postgres,
    "PySyncObj in-process": lambda tools: PySyncObj(tools, resp=False),
    "PySyncObj server": lambda tools: PySyncObj(tools, resp=True),
}
"""A factory for each system that a goal names."""

PER_SECOND, P50, P99 = "per_second", "p50_us", "p99_us"


class Side(msgspec.Struct, frozen=True):
    """One side of a comparison: a system and its workload."""

    system: str
    connections: int
    what: str = "write"
    pipeline: int = 1
    route: str = ""


class Goal(msgspec.Struct, frozen=True, kw_only=True):
    """One goal: a bound on the ratio of retinue's `metric` to the peer's."""

    number: int
    what: str
    ours: Side
    peer: Side
    bound: float
    metric: str = PER_SECOND

    @property
    def at_least(self) -> bool:
        """Whether the bound is a minimum (throughput) rather than a maximum (latency)."""
        return self.metric == PER_SECOND

    @property
    def systems(self) -> tuple[str, str]:
        """The names of both systems: ours, then the peer."""
        return self.ours.system, self.peer.system

    def met(self, ratio: float) -> bool:
        """Whether this ratio reaches the goal."""
        return ratio >= self.bound if self.at_least else ratio <= self.bound


def _connections(count: int) -> str:
    return f"{count} connection{'s' if count > 1 else ''}"


def _against(
    number: int, what: str, ours: str, peer: str, bounds: dict[int, float], metric: str = PER_SECOND
) -> list[Goal]:
    """The same comparison at several numbers of connections, each with its bound."""
    return [
        Goal(
            number=number,
            what=f"{what}, {_connections(connections)}",
            ours=Side(ours, connections),
            peer=Side(peer, connections),
            bound=bound,
            metric=metric,
        )
        for connections, bound in bounds.items()
    ]


def _queue_goals() -> list[Goal]:
    """The commands of job queues (17) and whole jobs (18), on three synced nodes."""
    rows = (
        (17, "LPUSH and RPOP in one packet / Valkey WAITAOF 1 1, 64 connections", "push-pop", 64, 0.8),
        (17, "HSET / Valkey WAITAOF 1 1, 64 connections", "hash", 64, 1.0),
        (17, "ZINCRBY / Valkey WAITAOF 1 1, 64 connections", "zincrby", 64, 0.8),
        (18, "Celery jobs with results / Valkey, one worker", "celery", 1, 0.65),
        (18, "RQ jobs / Valkey, one worker", "rq", 1, 0.6),
    )
    return [
        Goal(
            number=number,
            what=f"three nodes, {title}",
            ours=Side(OURS_THREE, connections, what),
            peer=Side(VALKEY_THREE, connections, what),
            bound=bound,
        )
        for number, title, what, connections, bound in rows
    ]


def _proxy_goals() -> list[Goal]:
    """Whole jobs and reads through `retinue proxy`, against a direct connection to the leader (19)."""
    rows = (
        ("Celery jobs with results through the proxy / direct, one worker", "celery", 1, 0.7),
        ("RQ jobs through the proxy / direct, one worker", "rq", 1, 0.7),
        ("GET through the proxy / direct, 64 connections", "read", 64, 0.3),
    )
    return [
        Goal(
            number=19,
            what=f"three nodes, {title}",
            ours=Side(OURS_PROXIED, connections, what),
            peer=Side(OURS_THREE, connections, what),
            bound=bound,
        )
        for title, what, connections, bound in rows
    ]


def _haproxy_goals() -> list[Goal]:
    """Reads through `retinue proxy`, against HAProxy and a direct connection to the same leader (20)."""
    loads = (("GET", 1, 1), ("GET", 64, 1), ("pipelines of 100 GETs", 64, 100))
    return [
        Goal(
            number=20,
            what=f"three nodes, {title} through the proxy / {peer}, {_connections(connections)}",
            ours=Side(BOTH_PROXIES, connections, "read", pipeline, PROXY),
            peer=Side(BOTH_PROXIES, connections, "read", pipeline, peer),
            bound=bound,
        )
        for title, connections, pipeline in loads
        for peer, bound in ((HAPROXY, 0.6), (DIRECT, 0.3))
    ]


def all_goals() -> Sequence[Goal]:
    """Goals 1 to 9 and 14 to 20, in the order of their numbers."""
    goals = _against(1, "write in memory / Redis SET, WAIT 3", OURS_MEMORY, "Redis memory", {64: 1.3, 256: 1.5})
    goals += _against(2, "synced write / Redis always, WAIT 3", OURS_SYNCED, "Redis always", {64: 1.3, 256: 1.5})
    for number, ours, peer in ((1, OURS_MEMORY, "Redis memory"), (2, OURS_SYNCED, "Redis always")):
        goals += _against(number, f"p99 of writes / {peer}", ours, peer, {64: 2.0, 256: 2.0}, P99)
    goals += _against(3, "synced write / Valkey WAITAOF 1 3", OURS_SYNCED, "Valkey WAITAOF", {64: 1.2, 256: 1.2})
    for connections in (64, 256):
        goals += _against(4, "synced HTTP PUT / etcd gateway", OURS_HTTP, "etcd", {connections: 3.0})
        goals += _against(4, "the same, p99", OURS_HTTP, "etcd", {connections: 0.3}, P99)
    goals += [
        Goal(
            number=4,
            what=f"synced POST /set / etcd gateway, {_connections(connections)}",
            ours=Side(OURS_HTTP, connections, "post-set"),
            peer=Side("etcd", connections),
            bound=bound,
        )
        for connections, bound in ((1, 1.0), (64, 3.0))
    ]
    goals += _against(5, "synced write / PostgreSQL ANY 2", OURS_SYNCED, "PostgreSQL ANY 2", {64: 2.0, 256: 2.0})
    goals += _against(5, "synced HTTP PUT / PostgreSQL ANY 2", OURS_HTTP, "PostgreSQL ANY 2", {64: 1.3})
    for peer in ("PySyncObj server", "PySyncObj in-process"):
        goals += _against(6, f"write in memory / {peer}", OURS_MEMORY, peer, {64: 4.0, 256: 4.0})
    reads = [Side(system, 64, "read") for system in (OURS_MEMORY, "Redis memory")]
    goals.append(Goal(number=7, what="GET / Redis GET, 64 connections", ours=reads[0], peer=reads[1], bound=0.8))
    goals += [
        Goal(
            number=8,
            what=f"{how}, pipelines of 16 / single writes, {connections} connections",
            ours=Side(system, connections, pipeline=16),
            peer=Side(system, connections),
            bound=4.0,
        )
        for system, how in ((OURS_MEMORY, "in memory"), (OURS_SYNCED, "synced"))
        for connections in (16, 64)
    ]
    goals += _against(9, "p50 in memory / Redis WAIT 3", OURS_MEMORY, "Redis memory", {1: 1.5}, P50)
    goals += _against(9, "p50 synced / Redis always", OURS_SYNCED, "Redis always", {1: 1.2}, P50)
    goals += _against(9, "p99 in memory / Redis WAIT 3", OURS_MEMORY, "Redis memory", {1: 2.0}, P99)
    goals += _against(9, "p99 synced / Redis always", OURS_SYNCED, "Redis always", {1: 2.0}, P99)
    goals += [
        Goal(
            number=14 if what == "incr" else 16,
            what=f"synced {name} / Redis always, WAIT 3, {connections} connections",
            ours=Side(OURS_SYNCED, connections, what),
            peer=Side("Redis always", connections, what),
            bound=1.0,
        )
        for what, name in {"incr": "INCR", "list": "LPUSH and RPOP", "hash": "HSET", "zset": "ZADD"}.items()
        for connections in (64, 256)
    ]
    goals += _against(15, "synced write with TLS / Redis with TLS", "retinue TLS", "Redis TLS", {64: 1.0, 256: 1.0})
    return sorted(goals + _queue_goals() + _proxy_goals() + _haproxy_goals(), key=lambda goal: goal.number)
