"""Estimating the size of a command's reply before the command joins a lane, for `reply_budget.py`.

A reply is expected to be as large as it would be now, or as the largest write in flight, whose value it may contain. A
read of a large value is run once beforehand, only to measure its reply: that is a *trial*. A command that must wait for
the earlier replies gets the estimate `BUDGET_BYTES`.
"""

from collections.abc import Iterable
from itertools import product
from typing import TYPE_CHECKING

from retinue.core.entries import CollectionRow, Row
from retinue.node.limits import StepLimits
from retinue.node.tasks import SLICE_S
from retinue.node.work import ARGUMENTS_PER_ITEM, BYTES_PER_ITEM, COPIES_PER_ITEM, ITEM_S
from retinue.node.writes.circuits import SMALL_RECORD_BYTES
from retinue.plumbing import clock
from retinue.server.resp.commands import WRITE_NAMES
from retinue.server.resp.commands.table import COMMANDS, WRITE, CommandSpec
from retinue.server.resp.connections.reply_budget import BUDGET_BYTES
from retinue.server.resp.execution.draft import Aborted, Draft
from retinue.server.resp.execution.step_clock import StepClock
from retinue.server.resp.keys import PASSED_KEYS, Pattern, View
from retinue.server.resp.protocol.replies import CommandError

if TYPE_CHECKING:
    from retinue.server.resp.connections.connection import RespConnection

_GET = frozenset(map(bytes, product(b"Gg", b"Ee", b"Tt")))

_NEEDS_TRIAL = ("eval_ro", "evalsha_ro", "xread", "hrandfield", "srandmember", "zrandmember")
"""The reads whose reply is always measured by a trial run (`_Trial`).

Even on a small value they may take long, block, or repeat its elements.
"""

_FEW_ARGUMENTS = 32
"""The most arguments of a read whose reply is estimated without a trial run (`_Trial`).

A read with more may name one element many times.
"""


def write_estimate(connection: RespConnection, write: CommandSpec, arguments: list[bytes]) -> int:
    """The expected size of the reply to a write: 0, unless the reply is the value of the key."""
    returns_value = not _GET.isdisjoint(arguments[3:]) if write.name == "set" else write.returns_value
    if not returns_value:
        return 0
    return max(_value_bytes(connection.view, arguments[1]), connection.reply_budget.largest_write_bytes)


def read_estimate(connection: RespConnection, read: CommandSpec, arguments: list[bytes], keys: list[str]) -> int:
    """The expected size of the reply to a read of these keys.

    Measuring it by a trial run doubles the work, so for small values their size serves as the estimate. That is far too
    much for a reply such as a rank, so this estimate is used only while half of the connection's budget is free.
    """
    budget, rows = connection.reply_budget, connection.view.stored_rows(keys)
    reply_bytes = sum([row.size_bytes for _, row in rows])
    is_bounded = keys and len(arguments) <= _FEW_ARGUMENTS and read.name not in _NEEDS_TRIAL
    if not is_bounded or reply_bytes > BYTES_PER_ITEM or not budget.has_room_for(BUDGET_BYTES // 2):
        trial = _Trial(connection)
        reply_bytes, rows = trial.reply_bytes(read, arguments), trial.found
    for key, row in rows:
        if row.expires_ms and _would_delay_expiry(connection, key, row):
            return BUDGET_BYTES
    if connection.proxied is not None and reply_bytes > SMALL_RECORD_BYTES:
        return BUDGET_BYTES  # A circuit records the replies of its lane, so every node would store this one.
    return max(reply_bytes, budget.largest_write_bytes)


def transaction_estimate(connection: RespConnection) -> int:
    """The expected size of the reply to `EXEC`. The counting stops at `BUDGET_BYTES`."""
    total_bytes, largest_write_bytes = 0, connection.reply_budget.largest_write_bytes
    for command, arguments in connection.transaction.commands:
        if command.role is WRITE:
            total_bytes += write_estimate(connection, command, arguments)
        else:
            total_bytes += max(_Trial(connection).reply_bytes(command, arguments), largest_write_bytes)
        if total_bytes >= BUDGET_BYTES:
            break
    return total_bytes


def _would_delay_expiry(connection: RespConnection, key: str, row: Row) -> bool:
    """Whether a read of `key` in the lane could delay the expiry of its row.

    A key that a command in the lane uses does not expire before the commit, and a mere read should not prolong a lock.
    The risk exists if the row expires within the write timeout, and no write around the read uses the key.
    """
    view = connection.view
    if row.expires_ms > view.now_ms() + connection.node.settings.write_timeout_ms:
        return False
    is_in_lane = any(key in command.keys for command in reversed(connection.lane.commands))
    return not (is_in_lane or _has_write_of(view.key_of(key), connection.requests.backlog))


def _has_write_of(raw_key: bytes, requests: Iterable[list[bytes]]) -> bool:
    """Whether a write among these requests names `raw_key`. The search ends at the first `SELECT`."""
    for request in requests:
        if (name := request[0].lower()) == b"select":
            return False
        if name in WRITE_NAMES and COMMANDS[name].takes(request) and raw_key in COMMANDS[name].keys_in(request):
            return True
    return False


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
    """The clock of a script that runs only to measure its reply. It stops the script at the CPU time `ends_cpu_s`."""

    def __init__(self, limits: StepLimits, ends_cpu_s: float) -> None:
        super().__init__(limits, on_progress=lambda: None)
        self._ends_cpu_s = ends_cpu_s

    def is_over(self) -> bool:
        return clock.cpu_s() > self._ends_cpu_s


class _Trial(Draft):
    """A draft on which a read runs only to measure its reply.

    It raises `Aborted` when the read needs more than one slice of a task.
    """

    def __init__(self, connection: RespConnection) -> None:
        super().__init__(connection)
        self.found: list[tuple[str, Row]] = []
        """The name and the row of each key that the measured read has found."""
        self._connection = connection
        self._begun_cpu_s = clock.cpu_s()
        """The CPU time at the start of the trial.

        On a busy machine, the wall clock would make a short read look long.
        """

    def reply_bytes(self, read: CommandSpec, arguments: list[bytes]) -> int:
        """The size that the reply to a read has now, or `BUDGET_BYTES` if the read must wait.

        A long read must wait, so that it can run in slices. So must any read once the turn has no time left for trials.
        """
        connection, view = self._connection, self._connection.view
        may_block = read.name == "xread" and b"BLOCK" in map(bytes.upper, arguments)
        if may_block or not read.reads_keyspace or connection.scheduler.trials_left_s <= 0:
            return BUDGET_BYTES
        connection.view = self
        try:
            self.expect(len(arguments) // ARGUMENTS_PER_ITEM)
            return len(self.reply(read, arguments))
        except Aborted:
            return BUDGET_BYTES
        finally:
            connection.view = view
            connection.scheduler.trials_left_s -= clock.cpu_s() - self._begun_cpu_s

    def matching(self, pattern: Pattern) -> list[bytes]:
        self.expect(self._listing_items())
        return super().matching(pattern)

    def page(self, cursor: int, count: int, most_passed: int = PASSED_KEYS) -> tuple[int, list[str]]:
        self.expect(self._listing_items())
        return super().page(cursor, count, most_passed)

    def _listing_items(self) -> int:
        """Estimate the work, in items (`node/work.py`), that a listing of keys does without checking its limits.

        That work is on the keys of the lane's commands and, while the ordered index is not built, on the keys of other
        databases.
        """
        rows = self._replica.log.rows
        passed = 0 if rows.is_sorted else len(rows) - rows.count_of(self.database)
        return passed // COPIES_PER_ITEM + sum([len(command.keys) for command in self._connection.lane.commands])

    @property
    def clock(self) -> StepClock:
        return _TrialClock(self.limits, self._begun_cpu_s + SLICE_S)

    def find(self, key: str) -> Row | None:
        """The newest row of a key, even if it is not committed.

        To give the committed row of a collection, the entry in flight would have to be undone.
        """
        if (row := self._replica.read_local(key)) is not None:
            self.found.append((key, row))
        return row

    def expect(self, count: int, size_bytes: int = 0) -> None:
        if count * ITEM_S > SLICE_S:
            raise Aborted

    def check(self) -> None:
        if clock.cpu_s() > self._begun_cpu_s + SLICE_S:
            raise Aborted
