"""Distinguishing the application's exceptions from the client's own failures.

A signal handler, such as that of a job's time limit, may raise any exception at any line of the client. Even if that is
a `TimeoutError`, it is no failure of the node: it must not be retried, converted or suppressed. So each `except` clause
that does not raise again calls `reraise_interruption`, and `suppress_own` replaces `contextlib.suppress`.
"""

import inspect
import signal
import sys
import traceback
from types import FrameType, TracebackType

_SOCKET_PACKAGES = sys.stdlib_module_names | {"eventlet", "gevent", "socks"}
"""The packages that define the errors of sockets, also of patched ones."""


def is_interruption(error: BaseException) -> bool:
    """Whether the application has raised this exception in the middle of the client's code."""
    if isinstance(error, OSError) and type(error).__module__.partition(".")[0] not in _SOCKET_PACKAGES:
        return True
    # An exception that another thread injects is a class, so it has no arguments.
    if type(error) is TimeoutError and not error.args:
        return True
    return any(_is_handler(frame) for frame, _ in traceback.walk_tb(error.__traceback__))


def _is_handler(frame: FrameType) -> bool:
    """Whether this is a call of a signal handler or a trace function. Both get the interrupted frame as an argument."""
    if frame.f_globals.get("__name__", "").startswith("retinue.client."):
        return False
    names, rest, _, values = inspect.getargvalues(frame)
    arguments = [values.get(name) for name in names]
    if rest is not None and isinstance(values.get(rest), tuple):
        arguments += values[rest]
    if any(type(argument) is FrameType for argument in arguments):
        return True
    # A handler may have deleted its unused arguments.
    is_missing = any(name not in values for name in (*names, rest) if name)
    handlers = map(signal.getsignal, signal.valid_signals())
    return is_missing and frame.f_code in [getattr(handler, "__code__", None) for handler in handlers]


def reraise_interruption(error: BaseException) -> None:
    """Raise `error` again if it is the application's."""
    if is_interruption(error):
        raise error


class suppress_own:  # noqa: N801 - as in contextlib
    """Suppresses exceptions of these kinds, as `contextlib.suppress` does, unless the application raised them."""

    def __init__(self, *kinds: type[BaseException]) -> None:
        self._kinds = kinds

    def __enter__(self) -> None:
        pass

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> bool:
        return isinstance(error, self._kinds) and not is_interruption(error)
