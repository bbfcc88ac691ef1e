"""The program of a node in a temporary `LocalCluster`: `retinue serve`, in a process that can be reused.

Most of a start is spent on imports. So on `RESET_SIGNAL` the node closes its ports and files, and the process stops
itself. Its parent removes the data and continues it. It then serves as a new node, which keeps only the idle
Redis connections of the old.
"""

from __future__ import annotations

import asyncio
import gc
import os
import signal
import sys
from contextlib import suppress
from typing import TYPE_CHECKING

import psutil

from retinue.errors import EXIT_DONE, RetinueError
from retinue.settings import load

if TYPE_CHECKING:
    from retinue.resp import RespServer
    from retinue.resp.connections.idle import IdleConnection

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


class _Resets:
    """Ends each node of this process on `RESET_SIGNAL`, and carries its idle connections over to the next."""

    def __init__(self, parent: int) -> None:
        self._parent = parent
        self._server: RespServer | None = None
        self._idle: list[IdleConnection] = []

    def prepare(self, node: object) -> None:
        asyncio.get_running_loop().add_signal_handler(RESET_SIGNAL, self._reset, asyncio.current_task())
        _end_without(self._parent)

    async def attach(self, server: RespServer) -> None:
        while self._idle:
            with suppress(OSError):  # The client has left.
                await self._idle.pop().attach(server)
        self._server = server

    def _reset(self, task: asyncio.Task[object] | None) -> None:
        from retinue.resp.connections.idle import detach_idle

        server, self._server = self._server, None
        # Only the first node will lead. The clients of another leader must look for it, as after a failover.
        if server is not None and (server.settings.role == "leader" or not server.node.cluster.leads):
            self._idle = detach_idle(server)
        assert task is not None
        task.cancel()


def _serve(parent: int) -> int:
    gc.disable()  # The imports leave no garbage.
    from retinue import server

    gc.enable()
    collected_bytes = psutil.Process().memory_info().rss
    resets = _Resets(parent)
    while os.getppid() == parent:
        try:
            return server.run(load({}, os.environ), prepare=resets.prepare, on_redis=resets.attach)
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


def _end_without(parent: int) -> None:
    """The parent's `Keeper` is quicker, but may have been killed too."""
    if os.getppid() != parent:
        os.kill(os.getpid(), signal.SIGTERM)
    asyncio.get_running_loop().call_later(_PARENT_POLL_S, _end_without, parent)


if __name__ == "__main__":
    sys.exit(_serve(int(sys.argv[2])))
