"""Commands that remove a range of a sorted set.

Queues clear their registries with one such command. So a range of scores or members that no batch holds goes in parts.
"""

from __future__ import annotations

from bisect import bisect_right
from functools import partial
from itertools import accumulate
from typing import TYPE_CHECKING, Any

from retinue.core.collection import CONTAINER_BYTES, ELEMENT_BYTES, ZSET, Collection
from retinue.core.entries import CollectionRow
from retinue.resp.commands.arguments import word_of
from retinue.resp.commands.elements import editing, run_editor
from retinue.resp.commands.sorted_sets_ranges import FINDERS, Finder
from retinue.resp.commands.table import ONE_KEY, WRITE, command
from retinue.resp.draft import MAX_CHANGES, Atomic, Draft, InParts
from retinue.resp.edits import Edits, fits_batch
from retinue.resp.keys import key_to_find
from retinue.resp.replies import integer

if TYPE_CHECKING:
    from retinue.resp.client_state import ClientState

PART_MEMBERS = 2000

MAX_PARTS = 2000
"""All parts wait for the executor at once. More are needed only if `batch_limit_bytes` is small."""


def _finder_of(arguments: list[bytes]) -> Finder:
    return FINDERS[word_of(arguments[0]).partition("BY")[2]](*arguments[2:])


def _fitting(order: Any, ranks: range, limit_bytes: int) -> range:
    """The first of these ranks whose members have at most so many bytes together; at least one."""
    totals = list(accumulate(len(member) for _, member in order[ranks.start : ranks.stop]))
    return ranks[: bisect_right(totals, limit_bytes) or 1]


@editing("zremrangebyrank", 4)
def zremrange(edits: Edits, arguments: list[bytes]) -> bytes:
    """ZREMRANGEBYRANK key start stop: removes a range of a sorted set."""
    ranks = _finder_of(arguments)(edits.of(arguments[1], ZSET).open().order)
    edits.remove(arguments[1], ZSET, ranks)
    return integer(len(ranks))


def _remove_part(limit_bytes: int, edits: Edits, arguments: list[bytes]) -> bytes:
    order = (edit := edits.of(arguments[1], ZSET)).open().order
    ranks = _fitting(order, _finder_of(arguments)(order)[:PART_MEMBERS], limit_bytes)
    edit.update({member: None for _, member in order[ranks.start : ranks.stop]})
    return integer(len(ranks))


def _count_parts(found: Collection, arguments: list[bytes], limit_bytes: int) -> int:
    """Enough parts for the removal; 0 if it needs none."""
    members_bytes = found.size_bytes - ELEMENT_BYTES[ZSET] * found.count
    if found.type != ZSET or (found.count <= MAX_CHANGES and members_bytes <= limit_bytes):
        return 0
    ranks = _finder_of(arguments)(order := found.open().order)
    rest = range(ranks.start), range(ranks.stop, found.count)
    if fits_batch(order, [ranks], limit_bytes) or fits_batch(order, rest, limit_bytes - CONTAINER_BYTES):
        return 0
    # A part that ends at the limit exceeds it together with the next one.
    return min(len(ranks) // PART_MEMBERS + 2 * members_bytes // limit_bytes + 1, len(ranks), MAX_PARTS)


@command("zremrangebyscore zremrangebylex", 4, WRITE, ONE_KEY)
def zremrangebyscore(client: ClientState, arguments: list[bytes]) -> Atomic:
    """ZREMRANGEBYSCORE key min max: removes the members with these scores. ZREMRANGEBYLEX: those in this range."""
    keys, work = [key_to_find(arguments[1])], partial(run_editor, zremrange, arguments)
    row = None if isinstance(client.view, Draft) else client.view.find(keys[0])
    limit_bytes = client.node.settings.batch_limit_bytes
    if times := _count_parts(row.collection, arguments, limit_bytes) if isinstance(row, CollectionRow) else 0:
        return InParts(keys, work, partial(run_editor, partial(_remove_part, limit_bytes), arguments), times)
    return Atomic(keys, work)
