"""Admission control for the writes of one command, before they join a batch and get a version."""

from __future__ import annotations

from typing import TYPE_CHECKING

from retinue.core.events import Reason
from retinue.node.limits import JSON_BYTES_PER_BYTE, LONG_BYTES
from retinue.node.writes.batch import PatchContent, encoded_bytes
from retinue.node.writes.commands import Command, Lane, Writes

if TYPE_CHECKING:
    from retinue.node.writes.executor import Executor


def admit(executor: Executor, lane: Lane, command: Command, writes: Writes, size_bytes: int) -> Reason | None:
    """Announce the writes of a command if they are large. Returns the limit that refuses them, if any."""
    if command is executor.taken_jobs.saved:
        return None
    if size_bytes > LONG_BYTES:
        executor.host.announce_long_step()
    limit_bytes = executor.limits.entry_bytes
    may_exceed = JSON_BYTES_PER_BYTE * size_bytes > limit_bytes and command is not executor.pop_receipts
    is_too_large = may_exceed and encoded_bytes(writes) > limit_bytes
    if not is_too_large and executor.data_limit.admit(writes, size_bytes):
        return None
    if not is_too_large and command.reads and executor.reserve.admit(lane, writes, size_bytes):
        return None
    for _, content in writes:
        if isinstance(content, PatchContent):
            content.patch.base.open()  # Undo a large patch now, while the step is announced.
    return Reason.TOO_LARGE if is_too_large else Reason.DATA_LIMIT
