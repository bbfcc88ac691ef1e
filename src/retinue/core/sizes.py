"""The size from which an entry counts as large."""

LARGE_BYTES = 6 << 20
"""An entry of this size gets a frame of its own, and does not count towards the limits of queues."""
