"""The entries above a node's trusted prefix that a recovery or a salvage keeps, as they may have been acknowledged."""

from collections.abc import Iterable, Mapping

from retinue.core.entries import Entry, HardState
from retinue.core.messages import Promise
from retinue.core.replica import Limits
from retinue.core.takeover import Merge


def taken_over(
    hard: HardState, epochs: dict[int, int], above: Iterable[Entry], requests: Mapping[str, tuple[int, int]]
) -> list[Entry]:
    """The entries above the trusted prefix that this node would commit if it took over with only its own promise.

    They follow `hard.trusted` without a hole.
    """
    own = Promise(hard.promised, hard.node_id, hard.voter, hard.trusted, hard.chain, 0, 0, epochs, None, list(above))
    return Merge(hard.promised, hard.trusted, [own], requests, Limits().retention).entries()
