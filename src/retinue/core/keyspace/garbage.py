"""Freeing large lists and dictionaries in slices: a million elements at once would block for a tenth of a second."""

import weakref
from collections import deque
from collections.abc import Generator, Iterable
from typing import Any

FREED_PER_SLICE = 1000

Parts = Iterable[list[Any] | dict[Any, Any]]


class Garbage:
    """The lists and dictionaries that one node has yet to free. The driver runs `free` as a task."""

    def __init__(self) -> None:
        self.unused: deque[Parts] = deque()
        """The parts that nothing reads any more. Clearing the queue frees all of them at once."""
        self._in_use: dict[weakref.ref[object], Parts] = {}

    def add(self, parts: Parts) -> None:
        """Queue lists and dictionaries that nothing reads any more."""
        self.unused.append(parts)

    def add_after(self, owner: object, parts: Parts) -> None:
        """Queue the parts of `owner` once it is gone.

        Rows, snapshots and tasks share it, and any may be its last user.
        """
        self._in_use[weakref.ref(owner, self._inherit)] = parts

    def _inherit(self, owner: weakref.ref[object]) -> None:
        self.add(self._in_use.pop(owner))

    def free(self) -> Generator[None]:
        """A task that empties the unused parts."""
        while self.unused:
            for part in self.unused.popleft():
                while part:
                    if isinstance(part, dict):
                        for _ in range(min(len(part), FREED_PER_SLICE)):
                            part.popitem()
                    else:
                        del part[-FREED_PER_SLICE:]
                    yield
