"""The entries above a node's trusted prefix that a recovery or a salvage keeps, as they may have been acknowledged."""

from collections.abc import Iterable, Mapping

from retinue.core.entries import Entry, HardState
from retinue.core.messages import Promise
from retinue.core.replica import Limits
from retinue.core.takeover import Merge


def taken_over(
    hard: HardState, epochs: dict[int, int], above: Iterable[Entry], requests: Mapping[str, tuple[int, int]]
) -> list[Entry]:
    """The entries after `hard.trusted`, without a hole, that a take-over by this node alone would commit."""
    own = Promise(hard.promised, hard.node_id, hard.voter, hard.trusted, hard.chain, 0, 0, epochs, None, list(above))
    return Merge(hard.promised, hard.trusted, [own], requests, Limits().retention).entries()
