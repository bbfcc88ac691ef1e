"""A local cluster of node processes.

All its state is in one directory: a data directory and a log file for each node, and `cluster.json` with the nodes and
their processes. So any program can manage a cluster that another one started.
"""

from __future__ import annotations

import shlex
import shutil
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Self

from retinue.cluster import state as cluster_state
from retinue.cluster.faults import FaultInjection
from retinue.cluster.healing import HealingDeadline
from retinue.cluster.health import START_TIMEOUT_S, NodeGone
from retinue.cluster.members import Members
from retinue.errors import ClusterError, SettingsError
from retinue.files import delete_file

if TYPE_CHECKING:
    from retinue.backup.reading import OnProgress, Reader
    from retinue.backup.restoring import Restored, Source
    from retinue.settings import Settings


class Cluster(FaultInjection, Members):
    """One leader and its followers. As a context manager, it starts on entry and stops on exit.

    `ports`: the HTTP ports, the leader's first; each peer port is 1000 higher. `settings`: the values that all nodes
    share, as text by setting name. `sources`: the flag or variable that each came from, for error messages. Raises
    `SettingsError` for invalid settings.
    """

    @classmethod
    def load(cls, data_dir: Path) -> Self | None:
        """Load the cluster last started in this directory, running or not; `None` if there is none."""
        state = cluster_state.read(data_dir.absolute())
        return cls(data_dir, [record.port for record in state.nodes], state.settings) if state else None

    def start(self, names: Sequence[str] | None = None, timeout_s: float = START_TIMEOUT_S) -> list[str]:
        """Start these nodes (default: all) unless running, wait until they are healthy, and return those started.

        When starting all nodes, also wait until one leads and the others follow it. Raises `SettingsError` if a port is
        in use, and `ClusterError` if a node exits or does not become healthy. If one exits, the nodes that this call
        started are stopped.
        """
        with self._locked():
            before = cluster_state.read(self.data_dir)
            quorum = self.settings.get("write_quorum")
            # A write quorum changed at run time is kept, unless the setting has changed too.
            is_kept = quorum is None or (before and before.settings.get("write_quorum") == quorum)
            new_quorum = None if is_kept else str(self._leader_settings.write_quorum)
            started = self._launch(names)
            try:
                now_and_then = partial(self._check_slow_start, names, HealingDeadline())
                self._wait_until(self._why_not_healthy, self._chosen(names), timeout_s, now_and_then)
                if names is None:
                    why_no_leader = partial(self._why_no_leader, new_quorum=new_quorum)
                    self._wait_until(why_no_leader, self.names, timeout_s, now_and_then)
            except NodeGone:
                self._terminate(started)
                raise
        return list(started)

    def _check_slow_start(self, names: Sequence[str] | None, deadline: HealingDeadline) -> None:
        """Do not wait for a node that was removed, or whose damaged files need an operator."""
        if names is None:
            self._drop_removed()
        try:
            self._why_not_healed(self._chosen(names), deadline)
        except ClusterError as error:
            raise ClusterError(f"{error.detail} It keeps running: `retinue doctor` prints the commands.") from None

    @property
    def leader_settings(self) -> Settings:
        """The settings of the first node."""
        return self._leader_settings

    def restore(self, file: Path | Reader | Source, progress: OnProgress | None = None) -> Restored:
        """Give this cluster, which must have no data, that of a backup. `start` then starts it.

        Raises `SettingsError`, and the errors of `restore_into`.
        """
        from retinue.backup.restoring import has_data, restore_into  # not at the top: Windows has no store

        settings = self._leader_settings
        if settings.memory:
            raise SettingsError("A restore needs a data directory: leave out the setting memory.")
        with self._locked():
            before = Cluster.load(self.data_dir) or self
            if any(before.running(name) for name in before.names) or any(
                has_data(known.node_dir(name)) for known in (before, self) for name in known.names
            ):
                start = "restart" if before.stopped else "start"  # Only `restart` keeps a stopped cluster's settings.
                raise SettingsError(
                    f"{self.data_dir} has a cluster, which a restore never overwrites: stop it and move that directory "
                    "away, or choose another DATA_DIR. If an interrupted restore has made it, it has all the keys: "
                    f"continue with `retinue {start} --data-dir {shlex.quote(str(self.data_dir))}`."
                )
            for name in self.names:
                self._check_ports_free(name)
            place = self.node_dir("leader")
            is_new, earlier = not place.exists(), cluster_state.read(self.data_dir)
            try:
                self._write_state(dict.fromkeys(self.names), stopped=True)  # first: the data needs this many nodes
                restored = restore_into(
                    place, file, nodes=len(self.names), write_quorum=settings.write_quorum, progress=progress
                )
            except BaseException:
                if is_new:
                    shutil.rmtree(place, ignore_errors=True)
                if not has_data(place):
                    if earlier is None:
                        delete_file(self.data_dir / cluster_state.STATE_FILE)
                    else:
                        cluster_state.write(self.data_dir, earlier)
                raise
        return restored

    def restart(self, name: str) -> None:
        """Stop one node and start it again with its data."""
        self.stop([name])
        self.start([name])

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.stop()
