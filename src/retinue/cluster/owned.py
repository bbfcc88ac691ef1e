"""A local cluster that does not outlive the program that has started it."""

from __future__ import annotations

import os
import secrets
import shutil
import tempfile
import threading
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import psutil

from retinue.cluster import processes
from retinue.cluster.local import Cluster
from retinue.errors import ClusterError


def temporary_directory() -> Path:
    """A new name for the directory of a temporary cluster, which its start creates."""
    return Path(tempfile.gettempdir(), f"retinue-{secrets.token_hex(8)}")


class OwnedCluster(Cluster):
    """A cluster that ends on `end`, or with this program, even if that is killed. It then loses its data."""

    def __init__(self, data_dir: Path, ports: Sequence[int], settings: Mapping[str, str] | None = None) -> None:
        super().__init__(data_dir, ports, settings)
        self.has_ended = False
        self._launching = threading.Lock()
        self._owner = os.getpid()
        self._keeper = processes.Keeper(self.data_dir)

    def end(self) -> None:
        """Stop the nodes, also those that a subcommand has started."""
        try:
            self.has_ended = True
            with self._launching:
                has_children = bool(self.children)
            if has_children:
                self.stop(timeout_s=0)
        finally:
            self._keeper.end()

    def check_owner(self, what: str = "nodes") -> None:
        """Raise `ClusterError` in a forked child, whose processes would end with it."""
        if os.getpid() != self._owner:
            raise ClusterError(f"A forked child cannot start {what}: do that in the process that started the cluster.")

    def spawn_missing(self, names: Sequence[str] | None) -> dict[str, psutil.Process]:
        """Start the nodes in a thread, which Ctrl-C cannot interrupt between spawning a process and recording it."""
        self.check_owner()
        with ThreadPoolExecutor(1) as thread:
            return thread.submit(self._launch_unless_ended, names).result()

    def _launch_unless_ended(self, names: Sequence[str] | None) -> dict[str, psutil.Process]:
        """After Ctrl-C, the cleanup may come before this, or stop waiting for it."""
        with self._launching:
            try:
                return {} if self.has_ended else super().spawn_missing(names)
            finally:
                if self.has_ended:
                    processes.terminate(list(self.children.values()), 0)
                    shutil.rmtree(self.data_dir, ignore_errors=True)

    def _spawn(self, name: str) -> psutil.Process:
        for key, earlier in list(self.children.items()):
            if not processes.alive(earlier):
                self._keeper.release(self.children.pop(key))
        process = super()._spawn(name)
        self._keeper.keep(process)
        return process
