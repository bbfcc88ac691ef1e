"""Quorum sizes: replicas for a write, promises for a new leader. `Leadership._count` counts the replicas.

A write needs `W = k + 1` durable replicas, including the leader's. A take-over needs `P` promises, including the
candidate's, so that every promise quorum intersects every write quorum: `P + W > N` (flexible quorums, Howard, Malkhi,
Spiegelman 2016).
"""

from __future__ import annotations


def replicas_needed(write_quorum: int) -> int:
    """`W`: durable replicas of a committed write, for a write quorum of `write_quorum` followers."""
    return write_quorum + 1


def promises_needed(nodes: int, write_quorum: int) -> int:
    """`P = N - W + 1`: nodes, the candidate included, that must promise before it may lead."""
    return nodes - replicas_needed(write_quorum) + 1


def owner_of(epoch: int, nodes: int) -> int:
    """Index of the only node that may lead in `epoch` (1, 2, ...); distinct owners make epochs unique."""
    return (epoch - 1) % nodes


def next_epoch(seen: int, index: int, nodes: int) -> int:
    """The lowest epoch of node `index` in the first round of epochs after the one that `seen` belongs to.

    A round has one epoch for each node. The first member usually leads. If it misses the promotion of another node, it
    requests the first epoch of the same round when it restarts. That is lower than the promoted node's, and rejected.
    """
    return 1 + index if seen == 0 else ((seen - 1) // nodes + 1) * nodes + index + 1
