"""The base version of a cluster that was restored from a backup: the version of all its initial keys.

It is above every version of the old cluster, so no old version is assigned again. The cluster id contains it, and so
every member knows it from its first seal on: the id is a UUID of version 8 that begins with the base version, in
thousands. The id of a cluster that began empty is a random UUID, of version 4.

A cluster that `retinue recover` made has such an id too. It ends with the same random digits as the id of the cluster
that it replaces, so any node or client can tell from two ids which cluster is the later one.
"""

import re
from functools import lru_cache

BASE_STEP = 1000
"""The unit of base versions, at which restored clusters begin: each is a multiple of this."""

_LINEAGE_DIGITS = 15
_RESTORED_ID = re.compile(r"([0-9a-f]{12})8[0-9a-f]{19}")


def restored_cluster_id(base: int, random_id: str) -> str:
    """The id of a cluster with this base version. `random_id` is a random UUID in hexadecimal."""
    assert base % BASE_STEP == 0
    return f"{base // BASE_STEP:012x}8{random_id[13:]}"


@lru_cache(maxsize=8)
def base_version(cluster_id: str) -> int:
    """The base version of a cluster; 0 if it began empty."""
    restored = _RESTORED_ID.fullmatch(cluster_id)
    return int(restored[1], 16) * BASE_STEP if restored else 0


def successor_id(cluster_id: str, base: int, random_id: str) -> str:
    """The id of the cluster that replaces `cluster_id`, with a higher base version."""
    assert base > base_version(cluster_id)
    return restored_cluster_id(base, random_id)[:-_LINEAGE_DIGITS] + cluster_id[-_LINEAGE_DIGITS:]


def are_different_clusters(cluster_id: str, other_id: str) -> bool:
    """Whether two nodes with these ids belong to different clusters. An empty id is that of no cluster."""
    return cluster_id != other_id and "" not in (cluster_id, other_id)


def supersedes(cluster_id: str, other_id: str) -> bool:
    """Whether the cluster `cluster_id` was recovered from `other_id`, directly or through further recoveries."""
    is_related = cluster_id[-_LINEAGE_DIGITS:] == other_id[-_LINEAGE_DIGITS:]
    return is_related and base_version(cluster_id) > base_version(other_id)
