"""The expected size of a reply in a lane, for `reply_budget.py`.

A reply is expected to be as large as it would be now, or as the largest write in flight, which it may show. For a read
of a large value, a *trial* run gives the size. A command that must wait for the earlier replies gets `BUDGET_BYTES`.
"""

from itertools import product
from typing import TYPE_CHECKING

from retinue import clock
from retinue.core.entries import CollectionRow, Row
from retinue.node.limits import StepLimits
from retinue.node.tasks import SLICE_S
from retinue.node.work import BYTES_PER_ITEM, COPIES_PER_ITEM, ITEM_S
from retinue.node.writes.circuits import SMALL_RECORD_BYTES
from retinue.resp.commands.table import WRITE, CommandSpec
from retinue.resp.connections.reply_budget import BUDGET_BYTES
from retinue.resp.execution.draft import Aborted, Draft
from retinue.resp.execution.step_clock import StepClock
from retinue.resp.keys import Pattern, View
from retinue.resp.protocol.replies import CommandError

if TYPE_CHECKING:
    from retinue.resp.connections.connection import RespConnection

_GET = frozenset(map(bytes, product(b"Gg", b"Ee", b"Tt")))

_NEEDS_TRIAL = ("eval_ro", "evalsha_ro", "xread", "hrandfield", "srandmember", "zrandmember")
"""Even on a small value, these reads may take long, block, or repeat its elements any number of times."""

_FEW_ARGUMENTS = 32
"""More arguments may also repeat an element too often."""


def write_estimate(connection: RespConnection, write: CommandSpec, arguments: list[bytes]) -> int:
    """The expected size of the reply to a write. It counts only if it is the value of the key."""
    returns_value = not _GET.isdisjoint(arguments[3:]) if write.name == "set" else write.returns_value
    if not returns_value:
        return 0
    return max(_value_bytes(connection.view, arguments[1]), connection.reply_budget.largest_write_bytes)


def read_estimate(connection: RespConnection, read: CommandSpec, arguments: list[bytes], keys: list[str]) -> int:
    """The expected size of the reply to a read of these keys.

    A trial doubles the work, so the size of small values stands in for it. That is far too much for a reply such as a
    rank, so it may use up only half of the budget.
    """
    budget, reply_bytes = connection.reply_budget, 0
    for key, row in connection.view.stored_rows(keys):
        if row.expires_ms and _would_delay_expiry(connection, key, row):
            return BUDGET_BYTES
        reply_bytes += row.size_bytes
    is_bounded = keys and len(arguments) <= _FEW_ARGUMENTS and read.name not in _NEEDS_TRIAL
    if not is_bounded or reply_bytes > BYTES_PER_ITEM or not budget.has_room_for(BUDGET_BYTES // 2):
        reply_bytes = _trial_bytes(connection, read, arguments)
    if connection.proxied is not None and reply_bytes > SMALL_RECORD_BYTES:
        return BUDGET_BYTES  # A circuit records the replies of its lane, so every node would store this one.
    return max(reply_bytes, budget.largest_write_bytes)


def transaction_estimate(connection: RespConnection) -> int:
    """The expected size of the reply to `EXEC`. The count ends at `BUDGET_BYTES`."""
    total_bytes, largest_write_bytes = 0, connection.reply_budget.largest_write_bytes
    for command, arguments in connection.transaction.commands:
        if command.role is WRITE:
            total_bytes += write_estimate(connection, command, arguments)
        else:
            total_bytes += max(_trial_bytes(connection, command, arguments), largest_write_bytes)
        if total_bytes >= BUDGET_BYTES:
            break
    return total_bytes


def _would_delay_expiry(connection: RespConnection, key: str, row: Row) -> bool:
    """Whether a row expires within the write timeout, and no command of the lane uses its key.

    A read in the lane pins its keys until the commit, and a mere read should not prolong a lock.
    """
    is_due = row.expires_ms <= connection.view.now_ms() + connection.node.settings.write_timeout_ms
    return is_due and not any(key in command.keys for command in reversed(connection.lane.commands))


def _trial_bytes(connection: RespConnection, read: CommandSpec, arguments: list[bytes]) -> int:
    """The size that the reply to a read has now, or `BUDGET_BYTES` if the read must wait.

    A long read must wait, so that it can run in slices. So must any read once the turn has no time left for trials.
    """
    may_block = read.name == "xread" and b"BLOCK" in map(bytes.upper, arguments)
    if may_block or not read.reads_keyspace or connection.scheduler.trials_left_s <= 0:
        return BUDGET_BYTES
    view, trial = connection.view, _Trial(connection)
    connection.view = trial
    try:
        trial.expect(len(arguments))
        return len(trial.reply(read, arguments))
    except Aborted:
        return BUDGET_BYTES
    finally:
        connection.view = view
        connection.scheduler.trials_left_s -= clock.cpu_s() - trial.begun_cpu_s


def _value_bytes(view: View, raw_key: bytes) -> int:
    """The size of a key's value; for a collection, that of its average element."""
    try:
        row = view.row(raw_key)
    except CommandError:  # The command will reply with this error.
        return 0
    if row is None:
        return 0
    return row.size_bytes // row.collection.count if isinstance(row, CollectionRow) else len(row.value)


class _TrialClock(StepClock):
    """The clock of a script in a trial, which is over at this CPU time."""

    def __init__(self, limits: StepLimits, ends_cpu_s: float) -> None:
        super().__init__(limits, on_progress=lambda: None)
        self._ends_cpu_s = ends_cpu_s

    def is_over(self) -> bool:
        return clock.cpu_s() > self._ends_cpu_s


class _Trial(Draft):
    """A draft that raises `Aborted` when its read needs more than one slice of a task."""

    def __init__(self, connection: RespConnection) -> None:
        super().__init__(connection)
        self.begun_cpu_s = clock.cpu_s()
        """A trial counts CPU time, because on a busy machine the wall clock would make a short read look long."""

    @property
    def clock(self) -> StepClock:
        return _TrialClock(self.limits, self.begun_cpu_s + SLICE_S)

    def matching(self, pattern: Pattern) -> list[bytes]:
        if not self._rows.is_sorted:  # Without the index, a pass over the keys of other databases has no check.
            self.expect(len(self._rows) // COPIES_PER_ITEM)
        return super().matching(pattern)

    def find(self, key: str) -> Row | None:
        """The newest row. For the committed one, a collection would have to undo the entry that is in flight."""
        return self._replica.read_local(key)

    def expect(self, count: int, size_bytes: int = 0) -> None:
        if count * ITEM_S > SLICE_S:
            raise Aborted

    def check(self) -> None:
        if clock.cpu_s() > self.begun_cpu_s + SLICE_S:
            raise Aborted
