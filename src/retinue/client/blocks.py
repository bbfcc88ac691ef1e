"""The `with` blocks of locks: which ones a caller is in, and whether one has ended without its `__exit__`.

Python may run a signal handler between the end of a block and the first line of `__exit__`, so no code there is sure to
run. But the statement keeps the bound `__exit__` on its stack for exactly as long as it lasts. A weak reference to that
shows its end, even if the program or a traceback still refers to the lock.
"""

import contextlib
import dis
import inspect
import sys
import weakref
from collections.abc import Callable
from contextvars import ContextVar
from functools import partial
from types import FrameType, MethodType
from typing import Any, cast

_LOAD_SPECIAL = dis.opmap["LOAD_SPECIAL"]  # Only a `with` statement has this instruction.
_AWAIT_ENTER = bytes([dis.opmap["GET_AWAITABLE"], 1])


def _is_beginning_with(frame: FrameType) -> bool:
    """Whether a `with` statement in this frame is calling `__enter__`, or awaiting `__aenter__`.

    In the bytecode, the call directly follows the instruction that looks the method up.
    """
    code, at = frame.f_code.co_code, frame.f_lasti
    # Python 3.15 and later have the second offset.
    is_awaiting = _AWAIT_ENTER in (code[at - 4 : at - 2], code[at - 6 : at - 4])
    return is_awaiting or code[at - 2] == _LOAD_SPECIAL


def _is_bound_to_caller(frame: FrameType) -> bool:
    """Whether only the current thread or task can run this frame.

    That is false for a generator, which any thread may resume, unless a `with` statement drives it by `contextlib`.
    """
    if not frame.f_code.co_flags & (inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR):
        return True
    driver = frame.f_back.f_back if frame.f_back and frame.f_back.f_globals is vars(contextlib) else None
    return driver is not None and _is_beginning_with(driver) and _is_bound_to_caller(driver)


class _Statement:
    """One execution of a `with` statement on `manager`, which shows whether that statement is still running.

    It is created when `frame` is about to run the statement.
    """

    def __init__(self, manager: object, frame: FrameType) -> None:
        self.manager_id = id(manager)
        self.is_bound = _is_bound_to_caller(frame)
        self._on_stack: weakref.ref[Any] | None = None

    @property
    def is_running(self) -> bool:
        return (on_stack := self._on_stack) is not None and on_stack() is not None

    def track(self, exit_method: MethodType) -> Callable[..., Any]:
        """Wrap `__exit__` or `__aexit__`, so that `is_running` can tell when the `with` statement has ended.

        The statement keeps the returned wrapper on its stack while it runs, and this object holds a weak reference to
        it. The wrapper is a `partial`, because a bound method would leave the stack while it is called.
        """
        is_async = inspect.iscoroutinefunction(exit_method)
        tracked = partial(self._begin_async_exit, exit_method) if is_async else partial(exit_method)
        self._on_stack = weakref.ref(tracked)
        return tracked

    def _begin_async_exit(self, exit_method: MethodType, *arguments: object) -> object:
        """Call `__aexit__`, and track its coroutine, which takes the place of the method on the stack."""
        try:
            self._on_stack = weakref.ref(coroutine := exit_method(*arguments))
            return coroutine
        except BaseException:
            self._on_stack = None
            raise


_beginning: ContextVar[_Statement | None] = ContextVar("the with statement that is beginning", default=None)


class _TrackedExit:
    def __init__(self, method: Callable[..., Any]) -> None:
        self._method = method

    def __get__(self, manager: object, owner: type | None = None) -> Callable[..., Any]:
        """Bind the exit method, and track the `with` statement that looks it up, just before it calls `__enter__`."""
        if manager is None:
            return self._method
        bound, frame = MethodType(self._method, manager), sys._getframe(1)
        if frame.f_code.co_code[frame.f_lasti] != _LOAD_SPECIAL:
            return bound
        _beginning.set(statement := _Statement(manager, frame))
        return statement.track(bound)


def tracked_exit[Method: Callable[..., Any]](method: Method) -> Method:
    """Decorates `__exit__` or `__aexit__`, so that a `Block` knows its statement."""
    return cast(Method, _TrackedExit(method))


class Block:
    """One `with` block, created in `__enter__`. It keeps neither the manager nor the calling thread or task alive.

    Entered without a statement, as by `ExitStack`, it is open until `close`.
    """

    def __init__(self, manager: object, caller: object) -> None:
        self.manager, self.caller = weakref.ref(manager), weakref.ref(caller)
        self._is_closed = False
        statement = _beginning.get()
        _beginning.set(None)
        is_own = statement is not None and statement.manager_id == id(manager) and statement.is_running
        self._statement = statement if is_own else None

    @property
    def is_open(self) -> bool:
        """Whether the block has not ended."""
        return not self._is_closed and (self._statement is None or self._statement.is_running)

    def encloses(self, caller: object) -> bool:
        """Whether the block cannot end while `caller` waits."""
        is_bound = self._statement is not None and self._statement.is_bound
        return is_bound and self.is_open and self.caller() is caller

    def close(self) -> None:
        """End the block."""
        self._is_closed = True
