"""Resetting a node of a temporary cluster without a new process, because most of a start is spent on imports.

On `RESET_SIGNAL` the node closes its ports and files, and the process stops itself. Its parent removes the data and
continues it. It then serves as a new node, which keeps only the idle Redis connections of the old.
"""

import asyncio
import signal
from contextlib import suppress
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from retinue.server.resp import RespServer
    from retinue.server.resp.connections.idle import IdleConnection

RESET_SIGNAL = signal.SIGUSR1


class Resets:
    """Resets the node of this process on `RESET_SIGNAL`, so that a new node can run in the same process.

    The idle Redis connections of the old node are carried over to the new one.
    """

    def __init__(self) -> None:
        self._server: RespServer | None = None
        self._idle: list[IdleConnection] = []

    def prepare(self) -> None:
        """Make `RESET_SIGNAL` cancel the current task, which runs the node."""
        asyncio.get_running_loop().add_signal_handler(RESET_SIGNAL, self._reset, asyncio.current_task())

    async def attach(self, server: RespServer) -> None:
        """Give the idle connections of the previous node to the new node's Redis server."""
        while self._idle:
            with suppress(OSError):  # The client has left.
                await self._idle.pop().attach(server)
        self._server = server

    def _reset(self, task: asyncio.Task[object] | None) -> None:
        from retinue.server.resp.connections.idle import detach_idle

        server, self._server = self._server, None
        # Only the first node will lead. The clients of another leader must look for it, as after a failover.
        if server is not None and (server.settings.role == "leader" or not server.node.cluster.leads):
            self._idle = detach_idle(server)
        assert task is not None
        task.cancel()
