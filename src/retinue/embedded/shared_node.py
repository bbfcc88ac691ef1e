"""The program of a node in a shared directory: `retinue serve`, which ends after the directory's last holder."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from pathlib import Path

from retinue.cluster import holders
from retinue.errors import RetinueError
from retinue.settings import load

_POLL_S = 2.0


def command(data_dir: Path) -> list[str]:
    """The command that runs this program. The subcommands recognise a node by the argument "retinue"."""
    return [sys.executable, "-Pm", __name__, "retinue", str(data_dir)]


async def _end_after_holders(data_dir: Path) -> None:
    """The supervisor is quicker, but may have been killed too."""
    while await asyncio.sleep(_POLL_S, True) and holders.is_held(data_dir):
        pass
    os.kill(os.getpid(), signal.SIGTERM)


if __name__ == "__main__":
    from retinue import server

    try:
        sys.exit(server.run(load({}, os.environ), lambda node: _end_after_holders(Path(sys.argv[2]))))
    except RetinueError as error:
        sys.stderr.write(f"retinue: {error.detail}\n")
        sys.exit(error.exit_code)
