"""The one unit of work, the *item*: what it takes to change one key or element. Here are its prices and its budgets.

Items decide how work is shared out. What refuses a step is its memory and CPU time (`limits.py`).
"""

# --- what counts as one item, beside a key or an element ---

ITEM_S = 1e-5
"""The running time of a command, transaction or script."""

BYTES_PER_ITEM = 8192
"""The bytes of a request or a reply."""

ARGUMENTS_PER_ITEM, COPIES_PER_ITEM, COMPARISONS_PER_ITEM = 10, 100, 1000
"""The arguments that a read looks up, the references that it copies, and the bytes that it compares with a pattern."""

# --- budgets ---

PASS_ITEMS = 8192
"""A step of the executor starts no further command after so much, so that it does not block the event loop."""

LONG_ITEMS = 10_000
"""More work at once is checked against the memory of a step beforehand."""

WINDOW_ITEMS = 2048
"""No pipeline starts a write while so much is in flight (`server/resp/connections/scheduler.py`)."""
