"""Quorum sizes: replicas for a write, promises for a new leader. Also the owners of epochs.

A write needs `W = k + 1` durable replicas, including the leader's. A take-over needs `P` promises, including the
candidate's, so that every promise quorum intersects every write quorum: `P + W > N` (flexible quorums, Howard, Malkhi,
Spiegelman 2016).
"""

import re

MAX_MEMBERS = 1000
WIDE_EPOCHS = 1_000_000_000
"""The first epoch of the wide numbering, in which each round of epochs has one for each of `MAX_MEMBERS` numbers.

Below it, a round has one epoch for each founder.

Only an added member jumps from the narrow numbering to the wide one. So all nodes agree on the owner of an epoch,
whichever roster they know.
"""

_NAME = re.compile(r"leader|follower[1-9][0-9]{0,3}")


def replicas_needed(write_quorum: int) -> int:
    """`W`: durable replicas of a committed write, for a write quorum of `write_quorum` followers."""
    return write_quorum + 1


def promises_needed(nodes: int, write_quorum: int) -> int:
    """`P = N - W + 1`: nodes, the candidate included, that must promise before it may lead."""
    return nodes - replicas_needed(write_quorum) + 1


def is_member_name(name: str) -> bool:
    """Whether a member can have this name."""
    return _NAME.fullmatch(name) is not None


def number_of(name: str) -> int:
    """The number of a member, which no other member of its cluster ever has."""
    return 0 if name == "leader" else int(name.removeprefix("follower"))


def founder_names(founders: int) -> tuple[str, ...]:
    """The names of the first members of a cluster."""
    return ("leader", *(f"follower{number}" for number in range(1, founders)))


def owner_of(epoch: int, founders: int) -> int:
    """Number of the only member that may lead in `epoch` (1, 2, ...); distinct owners make epochs unique."""
    return (epoch - 1) % founders if epoch < WIDE_EPOCHS else epoch % MAX_MEMBERS


def next_epoch(seen: int, number: int, founders: int) -> int:
    """The epoch in which member `number` takes over, if `seen` is the highest epoch that it knows of.

    Epochs come in rounds, with one epoch for each node. The result is the member's epoch in the round after that of
    `seen`. The first member usually leads. If it misses the promotion of another node, it requests the first epoch of
    the same round when it restarts. That is lower than the promoted node's, and rejected.
    """
    epoch = 1 + number if seen == 0 else ((seen - 1) // founders + 1) * founders + number + 1
    if number < founders and epoch < WIDE_EPOCHS:
        return epoch
    return max(WIDE_EPOCHS, (seen // MAX_MEMBERS + 1) * MAX_MEMBERS) + number
