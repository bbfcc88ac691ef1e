"""The program of a node in a held directory: `retinue serve`, in a process that ends with the holders.

A temporary cluster reuses the process, because most of a start is spent on imports. On `RESET_SIGNAL` the node closes
its ports and files, and the process stops itself. Its parent removes the data and continues it. It then serves as a new
node, which keeps only the idle Redis connections of the old.
"""

import asyncio
import gc
import os
import signal
import sys
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec
import psutil

from retinue.cluster import holders, lifetime, owner
from retinue.cluster import state as cluster_state
from retinue.embedded import network
from retinue.errors import EXIT_DONE, RetinueError
from retinue.plumbing.settings import load

if TYPE_CHECKING:
    from retinue.node.node import Node
    from retinue.server.resp import RespServer
    from retinue.server.resp.connections.idle import IdleConnection

RESET_SIGNAL = signal.SIGUSR1
_GARBAGE_BYTES = 16 << 20  # Collecting the old nodes takes as long as starting a new one.


class _Resets:
    """Ends each node of this process on `RESET_SIGNAL`, and carries its idle connections over to the next."""

    def __init__(self) -> None:
        self._server: RespServer | None = None
        self._idle: list[IdleConnection] = []

    def prepare(self) -> None:
        asyncio.get_running_loop().add_signal_handler(RESET_SIGNAL, self._reset, asyncio.current_task())

    async def attach(self, server: RespServer) -> None:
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


def _apply_network(node: Node, data_dir: Path) -> None:
    from retinue.node.links.network import NetworkPatch

    state = cluster_state.read(data_dir)
    names = [each.name for each in state.nodes] if state else []
    if patch := network.read(data_dir).patch(node.settings.data_dir.name, names):
        node.driver.network.configure(msgspec.convert(patch, NetworkPatch), names)


def _is_recorded(data_dir: Path) -> bool:
    state = cluster_state.read(data_dir)
    return state is not None and any(node.pid == os.getpid() for node in state.nodes)


def serve(data_dir: Path) -> int:
    """Run the node for as long as the directory wants it, and return the exit code."""
    own_lifetime = lifetime.Lifetime(data_dir, needs_holders=True)
    gc.disable()  # The imports leave no garbage.
    from retinue.server.process import run_node

    gc.enable()
    collected_bytes = psutil.Process().memory_info().rss
    resets = _Resets()

    def prepare(node: Node) -> None:
        _apply_network(node, data_dir)
        if holders.is_temporary(data_dir):
            resets.prepare()

    own_lifetime.end_when_unwanted()
    while True:
        try:
            if not (lifetime.wait_for_record(data_dir, lambda: _is_recorded(data_dir)) and own_lifetime.is_wanted()):
                return EXIT_DONE
            return run_node(load({}, os.environ), prepare=prepare, on_redis=resets.attach)
        except asyncio.CancelledError:
            os.kill(os.getpid(), signal.SIGSTOP)
        except RetinueError as error:
            sys.stderr.write(f"retinue: {error.detail}\n")
            return error.exit_code
        finally:
            owner.hand_over_files(data_dir)
        if psutil.Process().memory_info().rss > collected_bytes + _GARBAGE_BYTES:
            gc.unfreeze()
            gc.collect()
            collected_bytes = psutil.Process().memory_info().rss


if __name__ == "__main__":
    sys.exit(serve(Path(sys.argv[2])))
