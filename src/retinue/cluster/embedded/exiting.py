"""Running a function after all exit handlers of the program, which may still write to the store."""

import atexit
from collections.abc import Callable


class AfterExitHandlers:
    """Calls `function` when the program exits, unless it is cancelled.

    Handlers run in the reverse order of their registration, so no handler can be the last one. But `atexit` drops their
    arguments only when all have run, and the destructor of an argument comes after that.
    """

    def __init__(self, function: Callable[[], None]) -> None:
        self.function = function
        self.is_exiting = False
        atexit.register(self._note_exit, _Argument(self))

    def _note_exit(self, argument: _Argument) -> None:
        self.is_exiting = True

    def cancel(self) -> None:
        """Remove the handler, unless it has run."""
        if not self.is_exiting:
            atexit.unregister(self._note_exit)


class _Argument:
    def __init__(self, handler: AfterExitHandlers) -> None:
        self._handler = handler

    def __del__(self) -> None:
        if self._handler.is_exiting:
            self._handler.function()
