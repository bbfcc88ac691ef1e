"""A node's end of its watcher process (`watcher_program.py`): it starts the process, and keeps it informed."""

import logging
import marshal
import os
import subprocess
import sys
from pathlib import Path
from typing import TYPE_CHECKING

import psutil

from retinue.node.links import watcher_program
from retinue.plumbing import clock
from retinue.plumbing.platforms import python_of

if TYPE_CHECKING:
    from retinue.core.messages import LongStep
    from retinue.node.links.peers import Peers
    from retinue.node.links.watcher_program import Target

RESTART_S = 5.0
"""The least time between two starts of the watcher process."""

log = logging.getLogger(__name__)


class Watcher:
    """Runs the watcher process, which announces long steps while the event loop is late, for up to `limit_s`.

    The process starts with the first link, so a single node has none.
    """

    def __init__(self, peers: Peers, limit_s: float) -> None:
        self._peers, self._limit_s = peers, limit_s
        self._process: subprocess.Popen[bytes] | None = None
        self._targets: list[Target] = []
        self._start_s = self._due_s = 0.0
        self._problem = ""

    def expect(self, due_s: float, step: LongStep | None) -> None:
        """Tell the watcher process that the event loop is due to call this again by `due_s`.

        If the loop has not, and the node is still at work, the watcher announces `step` to the peers.
        """
        targets = [] if step is None else self._peers.watcher_targets(step)
        if (due_s, targets) == (self._due_s, self._targets):
            return
        try:
            if self._process is None and targets and clock.node_s() >= self._start_s:
                self._start()
            self._write(marshal.dumps((due_s, None if targets == self._targets else targets)))
        except OSError as error:
            self.stop()
            if self._problem != str(error):
                self._problem = str(error)
                log.warning(
                    "The watcher process does not run (%s). The node starts it again, and until then a long step may "
                    "cause an election.",
                    error.strerror or error,
                )
        self._due_s, self._targets = due_s, targets

    def stop(self) -> None:
        """End the process, if it runs."""
        if self._process is not None:
            with self._process as process:
                process.kill()
            self._process = None

    def _start(self) -> None:
        self._start_s, self._targets = clock.node_s() + RESTART_S, []
        arguments = os.getpid(), self._limit_s, Path(psutil.__file__).parents[1]
        self._process = subprocess.Popen(
            [python_of(psutil.Process(), sys.executable), "-P", "-S", watcher_program.__file__, *map(str, arguments)],
            bufsize=0,
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            start_new_session=True,  # Ctrl-C is for the node, which may still have work to finish.
        )
        assert self._process.stdin is not None
        os.set_blocking(self._process.stdin.fileno(), False)

    def _write(self, message: bytes) -> None:
        pipe = self._process and self._process.stdin
        if pipe and pipe.write(len(message).to_bytes(4) + message) != 4 + len(message):
            raise OSError("it reads no input")
