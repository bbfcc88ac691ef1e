"""The one unit of work, the *item*: what it takes to change one key or element. Here are its prices and its budgets.

Items decide how work is shared out. What refuses a step is its memory and CPU time (`limits.py`).
"""

# --- what counts as one item, beside a key or an element ---

ITEM_S = 1e-5
"""The running time of a command, transaction or script that counts as one item."""

BYTES_PER_ITEM = 8192
"""The bytes of a request or a reply that count as one item."""

ARGUMENTS_PER_ITEM, COPIES_PER_ITEM, COMPARISONS_PER_ITEM = 10, 100, 1000
"""What counts as one item in a read: arguments looked up, references copied, and bytes compared with a pattern."""

# --- budgets ---

PASS_ITEMS = 8192
"""A pass of the executor starts no further command after this many items, so that it does not block the event loop."""

LONG_ITEMS = 10_000
"""Work on more items than this is checked against the memory of a step beforehand."""

WINDOW_ITEMS = 2048
"""No pipeline starts a write while this many items are in flight (`server/resp/connections/scheduler.py`)."""
