"""A local cluster of node processes.

All its state is in one directory: a data directory and a log file for each node, and `cluster.json` with the nodes and
their processes. So any program can manage a cluster that another one started.
"""

import shlex
import shutil
from collections.abc import Callable, Sequence
from functools import cached_property, partial
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Self

from retinue.client.exchange import Response
from retinue.cluster.local import served
from retinue.cluster.local import state as cluster_state
from retinue.cluster.local.faults import FaultInjection
from retinue.cluster.local.healing import HealingDeadline
from retinue.cluster.local.health import HEALTH_TIMEOUT_S, START_TIMEOUT_S, NodeGone, NodeStatus
from retinue.cluster.local.identity import STATE_FILE
from retinue.cluster.local.members import Members
from retinue.errors import ClusterError, SettingsError
from retinue.plumbing.files import delete_file

if TYPE_CHECKING:
    from retinue.server.backup.reading import OnProgress, Reader
    from retinue.server.backup.restoring import Restored, Source


class Cluster(FaultInjection):
    """One leader and its followers. As a context manager, it starts on entry and stops on exit.

    `ports`: the HTTP ports, the leader's first; each peer port is 1000 higher. `settings`: the values that all nodes
    share, as text by setting name. `sources`: the flag or variable that each came from, for error messages. Raises
    `SettingsError` for invalid settings.
    """

    @cached_property
    def _members(self) -> Members:
        return Members(self, self.health)

    def start(self, names: Sequence[str] | None = None, timeout_s: float = START_TIMEOUT_S) -> list[str]:
        """Start these nodes (default: all) unless running, wait until they are healthy, and return those started.

        When starting all nodes, also wait until one leads and the others follow it. During a partition, wait only until
        the nodes listen. Raises `SettingsError` if a port is in use, and `ClusterError` if a node exits or does not
        become healthy. If one exits, the nodes that this call started are stopped, and the directory keeps its earlier
        settings unless others run.
        """
        with self.locked(), self.undoing_failed_start():
            before = cluster_state.read(self.data_dir)
            quorum = self.settings.get("write_quorum")
            # A write quorum changed at run time is kept, unless the setting has changed too.
            is_kept = quorum is None or (before and before.settings.get("write_quorum") == quorum)
            new_quorum = None if is_kept else str(self.leader_settings.write_quorum)
            started = self.spawn_missing(names)
            try:
                now_and_then = partial(self._check_slow_start, names, HealingDeadline())
                why_not_healthy = partial(self._why_not_started, self.health.why_not_healthy)
                self.health.wait_until(why_not_healthy, self.chosen(names), timeout_s, now_and_then)
                if names is None:
                    why_no_leader = partial(self.health.why_no_leader, new_quorum=new_quorum)
                    why_not_led = partial(self._why_not_started, why_no_leader)
                    self.health.wait_until(why_not_led, self.names, timeout_s, now_and_then)
            except NodeGone:
                self.terminate(started)
                raise
            served.record(self.data_dir)
        return list(started)

    def _why_not_started(self, why_not: Callable[[str], str], name: str) -> str:
        """Why a node does not count as started yet, according to `why_not`; empty if it does.

        A partition may leave either side without a leader or a quorum, so then a node has started once it listens.
        """
        return self.health.why_not_listening(name) if self.network.partitions else why_not(name)

    def _check_slow_start(self, names: Sequence[str] | None, deadline: HealingDeadline) -> None:
        """During a slow start, stop and forget the nodes that are no members any more.

        Raises `ClusterError` if a node has damaged files that need an operator.
        """
        if names is None:
            self._members.drop_removed()
        try:
            self.health.why_not_healed(self.chosen(names), deadline)
        except ClusterError as error:
            raise ClusterError(f"{error.detail} It keeps running: `retinue doctor` prints the commands.") from None

    def restore(self, file: Path | Reader | Source, progress: OnProgress | None = None) -> Restored:
        """Restore a backup into this cluster, which must have no data. `start` then starts the cluster.

        Raises `SettingsError`, and the errors of `restore_into`.
        """
        from retinue.server.backup.restoring import has_data, restore_into  # not at the top: Windows has no store

        settings = self.leader_settings
        if settings.memory:
            raise SettingsError("A restore needs a data directory: leave out the setting memory.")
        with self.locked():
            before = Cluster.load(self.data_dir) or self
            is_running = any(map(before.running, before.names))
            if not is_running and served.is_lost(self.data_dir):
                before._set_remains_aside()
            if is_running or any(has_data(known.node_dir(name)) for known in (before, self) for name in known.names):
                raise SettingsError(
                    f"{self.data_dir} has a cluster, which a restore never overwrites: stop it and move that directory "
                    "away, or choose another DATA_DIR. If an interrupted restore has made it, it has all the keys: "
                    f"continue with `retinue start --data-dir {shlex.quote(str(self.data_dir))}`."
                )
            for name in self.names:
                self._check_ports_free(name)
            place = self.node_dir("leader")
            is_new, earlier = not place.exists(), cluster_state.read(self.data_dir)
            try:
                self.write_state(dict.fromkeys(self.names), stopped=True)  # first: the data needs this many nodes
                restored = restore_into(
                    place, file, nodes=len(self.names), write_quorum=settings.write_quorum, progress=progress
                )
            except BaseException:
                if is_new:
                    shutil.rmtree(place, ignore_errors=True)
                if not has_data(place):
                    if earlier is None:
                        delete_file(self.data_dir / STATE_FILE)
                    else:
                        cluster_state.write(self.data_dir, earlier)
                raise
        return restored

    def _set_remains_aside(self) -> None:
        """Rename the data directories of the nodes that have lost their database.

        A node that found the remaining files would wait, and join no new cluster.
        """
        for name in self.names:
            if cluster_state.has_had_data(self.data_dir, name):
                self.set_aside(name)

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

    # --- health checks ---

    def request(
        self, name: str, method: str, path: str, body: object = None, timeout_s: float = HEALTH_TIMEOUT_S
    ) -> Response:
        """Send one HTTP request to a node, with `body` as JSON, and the token of `health`."""
        return self.health.request(name, method, path, body, timeout_s)

    def leader(self) -> str | None:
        """The name of a healthy leader; `None` if there is none."""
        return self.health.leader()

    def status(self) -> list[NodeStatus]:
        """The status of all nodes."""
        return self.health.status()

    def wait_healthy(self, names: Sequence[str] | None = None, timeout_s: float = START_TIMEOUT_S) -> None:
        """Wait until these nodes (default: all) are healthy."""
        self.health.wait_healthy(names, timeout_s)

    def wait_replicated(self, version: int, timeout_s: float = START_TIMEOUT_S) -> None:
        """Wait until each follower has `version` on its disk."""
        self.health.wait_replicated(version, timeout_s)

    # --- member changes ---

    def add(self, admit: Callable[[str], object]) -> str:
        """Start one more node, which `admit` makes a member, and return its name."""
        return self._members.add(admit)

    def follow_members(self) -> list[str]:
        """Stop and forget the nodes that are no members any more, and return their names."""
        return self._members.follow_members()
