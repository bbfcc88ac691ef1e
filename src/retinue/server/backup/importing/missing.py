"""Warnings about features of Redis that an application has used on the source, and that the new cluster lacks."""

import re
from collections.abc import Sequence, Set

from retinue.server.backup.importing.obstacles import listing
from retinue.server.backup.importing.server import Server

HYPERLOGLOG_HEADERS = (b"HYLL\0", b"HYLL\1")

_ADMINISTRATIVE = re.compile(
    r"(acl|asking|bgrewriteaof|bgsave|cluster|command|commandlog|config|debug|failover|lastsave|latency|lolwut|memory"
    r"|migrate|module|monitor|pfdebug|pfselftest|replicaof|restore-asking|save|shutdown|slaveof)(\|.*)?"
    r"|client\|(capa|import-source|pause|unblock|unpause)|function\|(dump|list|stats)|script\|(debug|show)|.*\|help"
)
"""The commands of operators and their tools. `COMMAND` would flag them, but a read-only user may not call it."""

_OWN = {"hpttl"}
"""The commands that an import sends, and the cluster lacks."""


def missing_features(server: Server, hyperloglogs: Sequence[str], commands: Set[str]) -> list[str]:
    """Return a warning for each feature that the source uses and retinue lacks.

    `hyperloglogs` has the formatted keys of that type, and `commands` the full names of retinue's commands.
    """
    url, info, found = server.url, server.info, []
    if lacking := sorted(name for name in server.served - commands - _OWN if not _ADMINISTRATIVE.fullmatch(name)):
        found.append(
            f"{url} has served commands that retinue lacks: {', '.join(lacking).upper().replace('|', ' ')}. Keep the "
            "programs that need them on that server, or change those programs before you switch."
        )
    if "retinue_version" not in info and (not server.served or info.get("role") == "slave"):
        reason = "is a replica, which sees only some commands" if server.served else "does not show INFO commandstats"
        found.append(
            f"{url} {reason}, so the import cannot tell whether the application needs eviction or a command that "
            "retinue lacks: test the application before you switch."
        )
    if hyperloglogs:
        found.append(
            f"These keys are HyperLogLogs, which are imported as plain strings: {listing(hyperloglogs)}. retinue lacks "
            "PFADD, PFCOUNT and PFMERGE, so the application must count with sets instead."
        )
    if info.get("number_of_libraries", "0") != "0":
        found.append(
            f"The functions of {url} are not imported, because retinue lacks FCALL: the application must use EVAL."
        )
    if (policy := info.get("maxmemory_policy", "noeviction")) != "noeviction" and info.get("maxmemory") != "0":
        found.append(
            f"{url} evicts keys when it is full ({policy}). retinue never evicts, and refuses writes at "
            "max_data_bytes: give cache entries in the new cluster a TTL that keeps the data below that limit."
        )
    if server.mode == "cluster":
        found.append(f"{url} is in cluster mode, which retinue lacks: connect with a client for a single server.")
    return found
