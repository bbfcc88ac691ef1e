"""A local cluster whose directory this program holds. `lifetime.py` has the rule by which it ends."""

import os
import secrets
import shutil
import tempfile
import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil

from retinue.cluster.local import holders, lifetime
from retinue.cluster.local import state as cluster_state
from retinue.cluster.local.cluster import Cluster
from retinue.errors import ClusterError
from retinue.plumbing import processes
from retinue.plumbing.files import directory_id


def temporary_directory() -> Path:
    """A new name for the directory of a temporary cluster."""
    return Path(tempfile.gettempdir(), f"retinue-{secrets.token_hex(8)}")


class HeldCluster(Cluster):
    """A local cluster whose directory this program holds until `end`, or until the program ends in any way.

    A temporary cluster has no other holder, and loses its data. Create any other cluster inside `holders.locked`.
    """

    def __init__(
        self, data_dir: Path, ports: Sequence[int], settings: Mapping[str, str] | None = None, *, is_temporary: bool
    ) -> None:
        self.follows_record = False
        """Whether `reload` adopts the ports and settings that another program has written to the state file."""
        super().__init__(data_dir, ports, settings)
        self.ended = threading.Event()
        self._is_temporary, self._pid = is_temporary, os.getpid()
        with cluster_state.locked(self.data_dir):
            self._hold = holders.Hold(self.data_dir, is_temporary=is_temporary)
        self._directory_id = directory_id(self.data_dir)

    @property
    def directory_id(self) -> str:
        """The id of the directory that this object has opened, whatever is at its path now."""
        return self._directory_id

    def is_held(self) -> bool:
        """Whether this program still holds the directory: not after `end`, nor once it was moved or removed.

        Raises `OSError` if the directory cannot be read.
        """
        return not self.ended.is_set() and self._hold.exists()

    def check_held(self) -> None:
        """Raise `ClusterError` unless the directory is held: another store may be at its path by now."""
        if self.ended.is_set():
            raise ClusterError("The LocalCluster was stopped meanwhile.")
        if not self.is_held():
            raise ClusterError(
                f"{self.data_dir} was removed while this LocalCluster had it open, or was moved: start a new one."
            )

    @contextmanager
    def locked(self) -> Iterator[None]:
        """Keep other programs from changing the cluster. Raises `ClusterError` unless the directory is held."""
        self.check_held()
        try:
            with super().locked():
                self.check_held()
                yield
        finally:
            if self._is_temporary and self._is_deleted:  # This thread's lock may have created the directory again.
                shutil.rmtree(self.data_dir, ignore_errors=True)

    @property
    def _is_deleted(self) -> bool:
        return self.ended.is_set() and not (self.data_dir / holders.FOLDER).exists()

    def reload(self) -> None:
        """Take over the members, ports and settings that another program has recorded."""
        if self.follows_record and (state := cluster_state.read(self.data_dir)):
            self.port_by_name = {node.name: node.port for node in state.nodes}
            self.change_settings(state.settings)
        super().reload()

    def process(self, name: str) -> psutil.Process:
        """The process of a node. Raises `ClusterError` if it is not running, or the directory is not held."""
        self.check_held()
        return super().process(name)

    def check_may_spawn(self, what: str = "nodes") -> None:
        """Raise `ClusterError` in a forked child of a temporary cluster, whose parent would miss the exit codes."""
        if self._is_temporary and os.getpid() != self._pid:
            raise ClusterError(f"A forked child cannot start {what}: do that in the process that started the cluster.")

    def spawn_missing(self, names: Sequence[str] | None) -> dict[str, psutil.Process]:
        """Start those of these nodes that do not run. Call this inside `locked`."""
        self.check_may_spawn()
        return super().spawn_missing(names)

    def end(self, *, with_children: bool = True) -> None:
        """Release the directory, also for forked children if `with_children`. The last holder stops all processes."""
        try:
            # A server that has dropped its privileges leaves the stop to the supervisor.
            with suppress(PermissionError, psutil.AccessDenied):
                if self.is_held():
                    with holders.locked(self.data_dir):
                        self.end_while_locked(with_children=with_children)
                elif not self.ended.is_set():  # The records are gone with the directory.
                    processes.terminate(list(self.last_spawned.values()), 0)
        finally:
            self._release(with_children=with_children)

    def end_while_locked(self, *, with_children: bool = True) -> None:
        """Release the directory, and stop all processes if no holder remains. Call this inside `holders.locked`."""
        with cluster_state.locked(self.data_dir):  # Another thread may be starting nodes.
            self._release(with_children=with_children)
        if not holders.remaining(self.data_dir):
            lifetime.end_store(self.data_dir, deletes=self._is_temporary)

    def _release(self, *, with_children: bool) -> None:
        if not self.ended.is_set():
            self.ended.set()
            self._hold.release(with_children=with_children)
