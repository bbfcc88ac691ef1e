"""The program that supervises a shared directory: it restarts what has died, and ends the store after the last holder.

All that it knows is in the directory, so a holder can replace it at any time. A node or proxy has died if its record
names a process that is gone. A program that stops or kills one on purpose clears that record.
"""

from __future__ import annotations

import logging
import os
import sys
import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import psutil

from retinue.clock import now_s
from retinue.cluster import holders, processes
from retinue.cluster.proxy import PROXY
from retinue.cluster.sidecars import SUPERVISOR, ProcessRecord
from retinue.embedded.leftovers import dead_processes, stop_store
from retinue.embedded.shared import SharedCluster
from retinue.errors import RetinueError
from retinue.log_output import log_to_stderr

log = logging.getLogger("retinue.supervisor")

POLL_S = 0.25
MAX_PAUSE_S = 15.0
"""The pause between two restarts of a process doubles up to this. It starts over after twice as long without one."""


@dataclass
class _Backoff:
    restarted_s: float = float("-inf")
    pause_s: float = 0.0

    @property
    def is_due(self) -> bool:
        return now_s() >= self.restarted_s + self.pause_s

    def note_restart(self) -> None:
        has_lasted = now_s() > self.restarted_s + 2 * MAX_PAUSE_S
        self.restarted_s, self.pause_s = now_s(), POLL_S if has_lasted else min(2 * self.pause_s, MAX_PAUSE_S)


def supervise(data_dir: Path) -> None:
    """Run until the store has ended, or the directory is gone or has another supervisor."""
    own = psutil.Process()
    SUPERVISOR.write(data_dir, record := ProcessRecord(own.pid, processes.started_s(own)))
    backoffs: dict[str, _Backoff] = {}
    problem = ""
    while SUPERVISOR.read(data_dir) == record:
        try:
            if not holders.is_held(data_dir) and _end_unless_held(data_dir):
                return
            for name in dead_processes(data_dir):
                if (backoff := backoffs.setdefault(name, _Backoff())).is_due:
                    backoff.note_restart()
                    _restart(data_dir, name)
            problem = ""
        except (RetinueError, OSError) as error:
            if problem != str(error):
                log.error("%s", problem := str(error))
        _reap_children()
        time.sleep(POLL_S)


def _reap_children() -> None:
    with suppress(ChildProcessError):
        while os.waitpid(-1, os.WNOHANG)[0]:
            pass


def _end_unless_held(data_dir: Path) -> bool:
    with holders.locked(data_dir):
        if holders.remaining(data_dir):
            return False
        log.info("The last program has ended without closing the directory: stopping the store.")
        stop_store(data_dir)
        return True


def _restart(data_dir: Path, name: str) -> None:
    with holders.locked(data_dir):
        cluster = SharedCluster.load(data_dir)
        if cluster is None or not holders.is_held(data_dir):
            return
        if cluster.restart_proxy() if name == PROXY.name else cluster.restart_node(name):
            log.warning("%s had died, and was started again. Its log is %s.", name, data_dir / f"{name}.log")


if __name__ == "__main__":
    log_to_stderr("info")
    supervise(Path(sys.argv[2]))
