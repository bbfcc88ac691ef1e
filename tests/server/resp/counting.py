"""Counting the work of the nodes that a test serves."""

import sys
from collections import Counter
from contextlib import contextmanager


@contextmanager
def counting_calls(host):
    """Count the calls of Python functions in the thread of the nodes, by qualified name."""
    calls = Counter()

    def count(frame, event, _):
        calls[frame.f_code.co_qualname] += event == "call"

    async def profile(function):
        sys.setprofile(function)

    host.run(profile(count))
    try:
        yield calls
    finally:
        host.run(profile(None))
