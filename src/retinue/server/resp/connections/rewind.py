"""Rewinding a pipeline: requests that have started but not run go back to the backlog, and start again later.

Commands join the lane on an estimate of their replies (`reply_estimates.py`). It can be far too low: for a pop with a
count, or after a `COPY` or another client's write. The rest of the pipeline must not wait in the lane until the client
reads: it would occupy the write window, and its TTLs would run out.

A rewind goes back to the next read or `MULTI`. The writes before it run, since their client may never read. While keys
are watched, which no rewind could restore, and after a rewind, a read or `MULTI` waits for the earlier replies instead.
"""

from retinue.server.resp.connections.reply_budget import BUDGET_BYTES
from retinue.server.resp.connections.slots import Slot


def rewind_if_over_budget(current: Slot) -> None:
    """If a connection's pending replies exceed their budget, take back commands behind `current`, to start them later.

    `current` is the first command of its lane, or any command of a lane that was refused.
    """
    connection, slots, budget = current.connection, current.connection.slots, current.connection.reply_budget
    if connection.closed or not budget.can_rewind or budget.held_bytes < BUDGET_BYTES:
        return
    budget.can_rewind = False
    later = list(slots)[slots.index(current) + 1 :]
    first = next((index for index, slot in enumerate(later) if _is_read_or_multi(slot)), None)
    if first is None:
        return
    rewound = [slots.pop() for _ in later[first:]]
    connection.node.withdraw(connection.lane, sum(slot.reply is None for slot in rewound))
    for slot in rewound:
        if hasattr(slot, "request"):
            connection.requests.backlog.appendleft(slot.request)
            slot.withdraw()
            if connection.proxied is not None:
                connection.proxied.circuit.correct(slot, None)
    slots.extend(slot for slot in later[first:] if not hasattr(slot, "request"))  # Messages to a subscriber stay.
    connection.discard()
    connection.has_barrier = connection.requests.is_rewound = True


def _is_read_or_multi(slot: Slot) -> bool:
    return hasattr(slot, "request") and (slot.is_rewindable or slot.request[0].lower() == b"multi")
