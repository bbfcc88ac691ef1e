"""The program of a node in a shared directory: `retinue serve`, which ends after the directory's last holder."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from pathlib import Path

from retinue.cluster import holders
from retinue.cluster import state as cluster_state
from retinue.errors import EXIT_DONE, RetinueError
from retinue.settings import load

_POLL_S = 2.0


def command(data_dir: Path) -> list[str]:
    """The command that runs this program. The subcommands recognise a node by the argument "retinue"."""
    return [sys.executable, "-Pm", __name__, "retinue", str(data_dir)]


def _is_recorded(data_dir: Path) -> bool:
    state = cluster_state.read(data_dir)
    return state is not None and any(node.pid == os.getpid() for node in state.nodes)


def _is_wanted(data_dir: Path) -> bool:
    """False if the program that has spawned it was killed before it wrote the record. Nothing could stop it then."""
    if _is_recorded(data_dir):
        return True
    with cluster_state.locked(data_dir):
        return _is_recorded(data_dir)


async def _end_after_holders(data_dir: Path) -> None:
    """The supervisor is quicker, but may have been killed too."""
    while True:
        await asyncio.sleep(_POLL_S)
        if not holders.is_held(data_dir):
            os.kill(os.getpid(), signal.SIGTERM)
            return


def _serve(data_dir: Path) -> int:
    from retinue import server

    try:
        if not (data_dir.is_dir() and _is_wanted(data_dir)):
            return EXIT_DONE
        return server.run(load({}, os.environ), lambda node: _end_after_holders(data_dir))
    except RetinueError as error:
        sys.stderr.write(f"retinue: {error.detail}\n")
        return error.exit_code


if __name__ == "__main__":
    sys.exit(_serve(Path(sys.argv[2])))
