"""Rewinding a pipeline: the requests behind a read or a transaction go back to the backlog, and start again later.

They joined the lane on an estimate of the replies (`reply_budget.py`), which another client's write can make far too
low. They must not wait in the lane until the client reads: they would occupy the write window, and their TTLs would
run out. None of them has run, so there is little to undo. Behind such a command no key is watched. The statistics
count each start of a command.
"""

from __future__ import annotations

from retinue.resp.connections.reply_budget import BUDGET_BYTES
from retinue.resp.connections.slots import Slot


def rewind_if_over_budget(last: Slot) -> None:
    """Take back the requests behind `last`. It is the first command of its lane, or the whole lane was refused."""
    connection = last.connection
    if connection.closed or connection.reply_budget.held_bytes < BUDGET_BYTES:
        return
    messages = []
    while connection.slots[-1] is not last:
        slot = connection.slots.pop()
        if hasattr(slot, "request"):
            connection.requests.backlog.appendleft(slot.request)
            slot.withdraw()
        else:
            messages.append(slot)
    connection.slots.extend(reversed(messages))
    connection.node.withdraw_later_commands(connection.lane)
    connection.discard()
    connection.has_barrier = True
