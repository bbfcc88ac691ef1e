"""The messages between the benchmark and a worker.

The benchmark sends a `Case`, then the number of operations of each round, and then 0. The worker responds with a
`Sample` to a round, and with `None` to the other two. A `Failure` may take the place of any response. It ends the
case.
"""

from typing import NamedTuple


class Case(NamedTuple):
    """A row at one size."""

    name: str
    size: int
    seed: int


class Failure(NamedTuple):
    """The traceback of an exception in a row."""

    text: str
    is_missing: bool
    """Whether the error is what a missing method, argument, type of value or subcommand causes."""
