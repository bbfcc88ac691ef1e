"""The thread for slow work on the store.

On a slow disk every commit passes through it. A `ThreadPoolExecutor`, with its two kinds of futures, would add a tenth
to the CPU time of such a commit.
"""

import asyncio
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from queue import SimpleQueue


class Work[T]:
    """One call of a function in the commit thread, with its outcome."""

    def __init__(self, function: Callable[[], T]) -> None:
        self.is_done = False
        self._function = function
        self._error: BaseException | None = None
        self._unfinished = threading.Lock()
        self._unfinished.acquire()

    def run(self) -> None:
        """Call the function, and keep its outcome."""
        try:
            self._result = self._function()
        except BaseException as error:
            self._error = error
        del self._function  # It may hold large saves.
        self.is_done = True
        self._unfinished.release()

    def wait(self, timeout_s: float) -> bool:
        """Block until the call has ended, for at most `timeout_s`. Returns whether it has."""
        return self.is_done or self._unfinished.acquire(timeout=timeout_s)

    def result(self) -> T:
        """Return the result of the finished call, or raise its exception."""
        if self._error is not None:
            raise self._error
        return self._result


class CommitThread:
    """Runs work in order, in a thread that starts on demand.

    If the process exits without `stop`, work in progress is cut off as in a crash.
    """

    def __init__(self) -> None:
        self._queue: SimpleQueue[tuple[Work[object], Callable[[], None]] | None] = SimpleQueue()
        self._thread: threading.Thread | None = None
        self._is_stopped = False

    @property
    def cpu_s(self) -> float:
        """The CPU time of the thread. Call this in the event loop.

        Only Linux lets one thread read the clock of another. Elsewhere, all threads but the loop's count.
        """
        if sys.platform == "linux" and self._thread is not None and self._thread.native_id is not None:
            with suppress(OSError):  # `pthread_getcpuclockid` returns this too, but crashes if given a greenlet's id.
                return time.clock_gettime(~self._thread.native_id << 3 | 6)
        return time.process_time() - time.thread_time()

    def submit(self, work: Work[object], then: Callable[[], None]) -> None:
        """Run `work` in the thread, and afterwards `then` in the event loop. Raises `RuntimeError` after `stop`."""
        if self._is_stopped:
            raise RuntimeError("the commit thread is stopped")
        if self._thread is None:
            self._loop = asyncio.get_running_loop()
            thread = threading.Thread(target=self._serve, name="commit", daemon=True)
            thread.start()
            self._thread = thread
        self._queue.put((work, then))

    def stop(self) -> None:
        """Block until all work is done, and end the thread."""
        self._is_stopped = True
        if self._thread is not None:
            self._queue.put(None)
            self._thread.join()

    def _serve(self) -> None:
        while (submitted := self._queue.get()) is not None:
            self._run(*submitted)
            del submitted  # An idle thread must not keep the saves of the last commit.

    def _run(self, work: Work[object], then: Callable[[], None]) -> None:
        work.run()
        with suppress(RuntimeError):  # The event loop is closed.
            self._loop.call_soon_threadsafe(then)
