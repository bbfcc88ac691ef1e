"""The program of a node in a held directory: `retinue serve`, in a process that ends with the holders.

In a temporary cluster, the process serves one node after another (`cluster/embedded/resets.py`).
"""

import asyncio
import gc
import os
import signal
import sys
from pathlib import Path
from typing import TYPE_CHECKING

import psutil

from retinue.cluster.embedded.resets import Resets
from retinue.cluster.local import holders, lifetime, network, owner
from retinue.cluster.local import state as cluster_state
from retinue.errors import EXIT_DONE, RetinueError
from retinue.plumbing.settings import load

if TYPE_CHECKING:
    from retinue.node.node import Node

_GARBAGE_BYTES = 16 << 20  # Collect only after this much growth: it takes as long as starting a node.


def _is_recorded(data_dir: Path) -> bool:
    state = cluster_state.read(data_dir)
    return state is not None and any(node.pid == os.getpid() for node in state.nodes)


def serve(data_dir: Path) -> int:
    """Run a node for as long as programs hold its directory (`cluster/local/lifetime.py`), and return the exit code."""
    own_lifetime = lifetime.Lifetime(data_dir, needs_holders=True)
    gc.disable()  # The imports leave no garbage.
    from retinue.server.process import run_node

    gc.enable()
    collected_bytes = psutil.Process().memory_info().rss
    resets = Resets()

    def prepare(node: Node) -> None:
        network.apply_to(node, data_dir)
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
