"""Commands that remove a range of a sorted set."""

from __future__ import annotations

from bisect import bisect_right
from functools import partial
from itertools import accumulate
from typing import TYPE_CHECKING

from retinue.core.collection import ZSET
from retinue.node.limits import ITEM_BYTES, StepLimits
from retinue.node.writes.pop_receipts import MIN_JOB_BYTES
from retinue.node.writes.taken_jobs import TAKEN_AT_ONCE
from retinue.resp.commands.arguments import word_of
from retinue.resp.commands.elements import editing, run_editor
from retinue.resp.commands.sorted_sets_ranges import FINDERS, Finder
from retinue.resp.commands.table import ONE_KEY, WRITE, command
from retinue.resp.execution.draft import Atomic, Draft, Repeated
from retinue.resp.execution.edits import Edits
from retinue.resp.protocol.replies import integer

if TYPE_CHECKING:
    from retinue.resp.client_state import ClientState

_ENCODING_BYTES = 6
_REMOVALS_PER_S = 50_000
"""What a slow machine achieves."""


def _finder_of(arguments: list[bytes]) -> Finder:
    return FINDERS[word_of(arguments[0]).partition("BY")[2]](*arguments[2:])


@editing("zremrangebyrank", 4)
def zremrange(edits: Edits, arguments: list[bytes]) -> bytes:
    """ZREMRANGEBYRANK key start stop: removes a range of a sorted set."""
    ranks = _finder_of(arguments)(order := edits.of(arguments[1], ZSET).open().order)
    if ranks and len(order[ranks.start][1]) >= MIN_JOB_BYTES:  # A scheduler takes the jobs that are due.
        edits.draft.take([member for _, member in order[ranks.start : ranks[:TAKEN_AT_ONCE].stop]])
    edits.remove(arguments[1], ZSET, ranks)
    return integer(len(ranks))


def _room_bytes(limits: StepLimits) -> float:
    """The length of the members that one step surely removes."""
    return min(limits.entry_bytes / 2, limits.step_bytes / 2, limits.batch_bytes)


def _room_members(limits: StepLimits) -> int:
    return min(limits.step_bytes // (3 * ITEM_BYTES), int(limits.cpu_s * _REMOVALS_PER_S))


def _remove_what_fits(edits: Edits, arguments: list[bytes]) -> bytes:
    """Like `zremrange`, but leave for the next step what exceeds this one."""
    draft, edit = edits.draft, edits.of(arguments[1], ZSET)
    ranks = _finder_of(arguments)(order := edit.open().order)
    if len(ranks) < edit.count:
        most = ranks[: _room_members(draft.limits)]
        draft.expect(len(most))
        totals = list(accumulate(len(member) + _ENCODING_BYTES for _, member in order[most.start : most.stop]))
        count = bisect_right(totals, _room_bytes(draft.limits)) or 1
        ranks, draft.is_unfinished = ranks[:count], count < len(ranks)
    edits.remove(arguments[1], ZSET, ranks)
    return integer(len(ranks))


@command("zremrangebyscore zremrangebylex", 4, WRITE, ONE_KEY)
def zremrangebyscore(client: ClientState, arguments: list[bytes]) -> Atomic:
    """ZREMRANGEBYSCORE key min max: removes the members with these scores. ZREMRANGEBYLEX: those in this range."""
    keys = [client.view.name_of(arguments[1])]
    row = None if isinstance(client.view, Draft) else client.view.find(keys[0])
    # Queues clear their registries with this command, so no size may refuse it.
    if row is not None and row.size_bytes > min(_room_bytes(client.limits), ITEM_BYTES * _room_members(client.limits)):
        return Repeated(keys, partial(run_editor, _remove_what_fits, arguments))
    return Atomic(keys, partial(run_editor, zremrange, arguments))
