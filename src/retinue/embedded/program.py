"""The program of a `LocalCluster`'s node: `retinue serve`, in a process that can be reused.

Most of a start is spent on imports. So on `RESET_SIGNAL` the node closes its ports and files, and the process stops
itself. Its parent removes the data and continues it. It then serves as a new node, which shares no state with the old.
"""

from __future__ import annotations

import asyncio
import gc
import os
import signal
import sys
from contextlib import suppress

import psutil

from retinue.errors import EXIT_DONE, RetinueError
from retinue.settings import load

RESET_SIGNAL = signal.SIGUSR1
_PARENT_POLL_S = 1.0
_GARBAGE_BYTES = 16 << 20  # Collecting the old nodes takes as long as starting a new one.


def command() -> list[str]:
    """The command that runs this program as a child. The subcommands recognise a node by the argument "retinue"."""
    return [sys.executable, "-Pm", __name__, "retinue", str(os.getpid())]


def is_orphan(process: psutil.Process) -> bool:
    """Whether a process runs this program, and its parent has ended."""
    with suppress(psutil.Error):
        arguments = process.cmdline()
        return __name__ in arguments and arguments[-1] != str(process.ppid())
    return False


def _serve(parent: int) -> int:
    gc.disable()  # The imports leave no garbage.
    from retinue import server

    gc.enable()
    collected_bytes = psutil.Process().memory_info().rss
    while os.getppid() == parent:
        try:
            return server.run(load({}, os.environ), prepare=lambda node: _prepare(parent))
        except asyncio.CancelledError:
            os.kill(os.getpid(), signal.SIGSTOP)
        except RetinueError as error:
            sys.stderr.write(f"retinue: {error.detail}\n")
            return error.exit_code
        if psutil.Process().memory_info().rss > collected_bytes + _GARBAGE_BYTES:
            gc.unfreeze()
            gc.collect()
            collected_bytes = psutil.Process().memory_info().rss
    return EXIT_DONE


def _prepare(parent: int) -> None:
    task = asyncio.current_task()
    assert task is not None
    asyncio.get_running_loop().add_signal_handler(RESET_SIGNAL, task.cancel)
    _end_without(parent)


def _end_without(parent: int) -> None:
    """The parent's `Keeper` is quicker, but may have been killed too."""
    if os.getppid() != parent:
        os.kill(os.getpid(), signal.SIGTERM)
    asyncio.get_running_loop().call_later(_PARENT_POLL_S, _end_without, parent)


if __name__ == "__main__":
    sys.exit(_serve(int(sys.argv[2])))
