"""Runs an action at each line of an operation in turn, as a signal handler may."""

import gc
import inspect
import sys
from collections import Counter
from contextlib import contextmanager


class Strikes:
    """Iterate over it, and run the operation in `with strikes.armed(action)`. It ends once no new place is reached.

    A place is the entry of a function of the client, or one of its lines. With `thorough`, each repetition of a line is
    a place too. With `libraries`, so are the lines of what the client calls. `only_calls` leaves out the lines.
    """

    def __init__(self, *, thorough=False, libraries=False, only_calls=False):
        self.place, self.count, self.places = None, 0, {}
        self._thorough, self._libraries, self._only_calls = thorough, libraries, only_calls
        self._struck = set()

    def __iter__(self):
        while self.count == 0 or self.place is not None:
            self.count += 1
            yield self.count

    @contextmanager
    def armed(self, action):
        self.place, passes = None, Counter()

        def trace(frame, event, _):
            if self.place is not None or not self._is_traced(frame):
                return None
            # Python runs no handler when it throws into a generator or closes it, though it reports a call.
            if event == "line" or (event == "call" and not frame.f_code.co_flags & _RESUMABLE):
                line = frame.f_code, frame.f_lineno, event
                passes[line] += self._thorough
                if (place := (line, min(passes[line], 3))) not in self._struck:
                    self._struck.add(place)
                    self.place = self.places[self.count] = f"{frame.f_code.co_qualname}, line {frame.f_lineno}"
                    action()
            return None if self._only_calls else trace

        previous = sys.gettrace()
        gc.disable()  # It would run the finalizers of other objects within the client.
        sys.settrace(trace)
        try:
            yield
        finally:
            sys.settrace(previous)
            gc.enable()
            action = None  # A suspended generator keeps `trace` where the garbage collector does not see it.

    def _is_traced(self, frame):
        while frame is not None:
            if frame.f_globals.get("__name__", "").startswith(("retinue.client.", "retinue.plumbing.resolver")):
                return True
            frame = frame.f_back if self._libraries else None
        return False


_RESUMABLE = inspect.CO_GENERATOR | inspect.CO_COROUTINE | inspect.CO_ASYNC_GENERATOR
