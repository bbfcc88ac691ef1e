"""Replies to INFO, ROLE and CONFIG GET, with the fields that Redis tools read."""

import os
import resource
import sys
import time
from collections.abc import Callable, Collection
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

import psutil

from retinue._version import __version__
from retinue.core.keyspace.names import DATABASES
from retinue.plumbing import clock
from retinue.plumbing.platforms import IS_MACOS
from retinue.server.resp.protocol.replies import array, integer, leader_address, strings, text

if TYPE_CHECKING:
    from retinue.node.node import Node
    from retinue.server.resp.server import RespServer

# The Redis version that this node reports; clients choose their commands by it.
REDIS_VERSION = "7.2.0"

# The longest that a take-over takes if no node is missing. ioredis retries after this time, by default after 1 s.
TAKEOVER_S = 0.1

_MAXRSS_UNIT_BYTES = 1 if IS_MACOS else 1024
_REPLICA_STATES = {"live": "online", "snapshot": "wait_bgsave", "catching_up": "send_bulk"}

Section = dict[str, object]


def _replicas(node: Node) -> list[tuple[str, int, int, str]]:
    """Host, port, offset and state of each follower that responds. It has every version up to its offset.

    A follower that does not serve the Redis protocol, or has not caught up yet, has port 0.
    """
    addresses = node.redis_addresses()
    found = []
    for member in node.members:
        follower = node.cluster.follower(member.name)
        if follower is not None and follower.responds:
            host, port = addresses.get(member.name, (urlsplit(member.http_url).hostname or "", 0))
            found.append((host, port, follower.contiguous, _REPLICA_STATES[follower.mode]))
    return found


def role(node: Node) -> bytes:
    """The reply to ROLE."""
    cluster = node.cluster
    if cluster.leads:
        followers = [strings([host, str(port), str(offset)]) for host, port, offset, _ in _replicas(node)]
        return array([text("master"), integer(cluster.trusted), array(followers)])
    host, port = leader_address(node) or ("", 0)
    state = "connect" if cluster.leader is None else "connected" if cluster.caught_up else "sync"
    return array([text("slave"), text(host), integer(port), text(state), integer(cluster.trusted)])


def _server(server: RespServer) -> Section:
    uptime_s = int(clock.node_s() - server.node.started_s)
    system = os.uname()
    return {
        "redis_version": REDIS_VERSION,
        "redis_mode": "standalone",
        "retinue_version": __version__,
        "os": f"{system.sysname} {system.release} {system.machine}",
        "arch_bits": sys.maxsize.bit_length() + 1,
        "process_id": os.getpid(),
        "run_id": server.node.cluster.node_id,
        "tcp_port": server.port,
        "server_time_usec": time.time_ns() // 1000,
        "uptime_in_seconds": uptime_s,
        "uptime_in_days": uptime_s // 86_400,
    }


def _clients(server: RespServer) -> Section:
    return {
        "connected_clients": len(server.connections),
        "maxclients": server.settings.max_connections,
        "pubsub_clients": sum([bool(client.subscriptions) for client in server.connections.values()]),
        "tracking_clients": 0,
        "blocked_clients": sum([bool(each.follower_wait or each.blocked) for each in server.connections.values()]),
    }


def _memory(server: RespServer) -> Section:
    used = psutil.Process().memory_info().rss
    peak = max(resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * _MAXRSS_UNIT_BYTES, used)
    limit = server.node.memory.max_data_bytes
    return {
        "used_memory": used,
        "used_memory_human": f"{used / 1_048_576:.2f}M",
        "used_memory_rss": used,
        "used_memory_rss_human": f"{used / 1_048_576:.2f}M",
        "used_memory_peak": peak,
        "used_memory_peak_human": f"{peak / 1_048_576:.2f}M",
        "mem_fragmentation_ratio": "1.00",  # By definition `used_memory_rss` over `used_memory`.
        "used_memory_dataset": server.node.memory.data_bytes,
        "maxmemory": limit,
        "maxmemory_human": f"{limit / 1_048_576:.2f}M" if limit else "0B",
        "maxmemory_policy": "noeviction",
    }


def _knows_keys(server: RespServer) -> bool:
    """Whether this node can serve reads: a new leader does not know immediately what is committed."""
    node = server.node
    return node.cluster.serving if node.cluster.leads else not node.is_loading


def _persistence(server: RespServer) -> Section:
    # A node that takes over the leadership refuses writes, or reads too, with LOADING.
    loading = server.node.cluster.is_candidate or not _knows_keys(server)
    return {
        "loading": int(loading),
        **({"loading_eta_seconds": TAKEOVER_S} if loading else {}),
        "async_loading": 0,
        "rdb_bgsave_in_progress": 0,
        "aof_enabled": int(not server.settings.memory),
        "aof_rewrite_in_progress": 0,
        "aof_last_write_status": "err" if server.node.disk_full else "ok",
    }


def _stats(server: RespServer) -> Section:
    return {
        "total_connections_received": server.accepted,
        "total_commands_processed": server.commands_processed,
        "instantaneous_ops_per_sec": round(server.commands_per_s),
        "rejected_connections": server.refused,
        "total_error_replies": sum(server.errors.values()),
        "expired_keys": server.node.expiry.deleted,
        "evicted_keys": 0,
        "pubsub_channels": len(server.pubsub.channels),
        "pubsub_patterns": len(server.pubsub.patterns),
    }


def _replication(server: RespServer) -> Section:
    node, cluster = server.node, server.node.cluster
    if cluster.leads:
        replicas = _replicas(node)
        fields: Section = {"role": "master", "connected_slaves": len(replicas)}
        for number, (host, port, offset, state) in enumerate(replicas):
            fields[f"slave{number}"] = f"ip={host},port={port},state={state},offset={offset},lag=0"
    else:
        host, port = leader_address(node) or ("", 0)
        fields = {
            "role": "slave",
            "master_host": host,
            "master_port": port,
            "master_link_status": "up" if cluster.leader is not None and cluster.caught_up else "down",
            "slave_repl_offset": cluster.trusted,
            "master_sync_in_progress": int(cluster.leader is not None and not cluster.caught_up),
            "slave_read_only": 1,
            "connected_slaves": 0,
        }
    return fields | {
        "master_replid": cluster.cluster_id,
        "master_repl_offset": cluster.trusted,
        "retinue_node": node.name,
        "retinue_epoch": cluster.epoch,
        "retinue_write_quorum": node.write_quorum,
    }


def _cpu(server: RespServer) -> Section:
    usage = resource.getrusage(resource.RUSAGE_SELF)
    return {"used_cpu_sys": f"{usage.ru_stime:.6f}", "used_cpu_user": f"{usage.ru_utime:.6f}"}


def _error_counts(server: RespServer) -> Section:
    return {f"errorstat_{code}": f"count={count}" for code, count in server.errors.items() if count}


def _keyspace(server: RespServer) -> Section:
    return {
        f"db{number}": f"keys={keys},expires={server.views[number].ttl_count()},avg_ttl=0"
        for number in (server.view.numbers_in_use() if _knows_keys(server) else ())
        if (keys := server.views[number].count())
    }


_SECTIONS: dict[str, Callable[[RespServer], Section]] = {
    "Server": _server,
    "Clients": _clients,
    "Memory": _memory,
    "Persistence": _persistence,
    "Stats": _stats,
    "Replication": _replication,
    "CPU": _cpu,
    "Modules": lambda _: {},
    "Errorstats": _error_counts,
    "Cluster": lambda _: {"cluster_enabled": 0},
    "Keyspace": _keyspace,
}


def sections(server: RespServer, wanted: Collection[str]) -> str:
    """The reply to INFO: the sections with these lower-case names, or all."""
    if not wanted or {"all", "default", "everything"} & set(wanted):
        wanted = [title.lower() for title in _SECTIONS]
    return "\r\n".join(
        f"# {title}\r\n" + "".join([f"{field}:{value}\r\n" for field, value in section(server).items()])
        for title, section in _SECTIONS.items()
        if title.lower() in wanted
    )


def redis_settings(server: RespServer) -> dict[str, str]:
    """This node's settings under their Redis names."""
    settings = server.settings
    return {
        "appendfsync": {"FULL": "always", "NORMAL": "everysec", "OFF": "no"}[settings.synchronous],
        "appendonly": "no" if settings.memory else "yes",
        "bind": settings.host,
        "cluster-enabled": "no",
        "databases": str(DATABASES),
        "dir": "" if settings.memory else str(settings.data_dir),
        "maxclients": str(settings.max_connections),
        "maxmemory": str(server.node.memory.max_data_bytes),
        "maxmemory-policy": "noeviction",
        "min-replicas-to-write": str(server.node.write_quorum),
        "notify-keyspace-events": "",
        "port": str(server.port),
        "proto-max-bulk-len": str(server.node.limits.value_bytes),
        "save": "",
        "slave-read-only": "yes",
        "replica-read-only": "yes",
        "slowlog-log-slower-than": str(round(settings.slowlog_threshold_ms * 1000)),
        "slowlog-max-len": str(settings.slowlog_max_len),
        "timeout": "0",
    }
