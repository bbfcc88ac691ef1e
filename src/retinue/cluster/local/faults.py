"""The faults of real nodes, and their repairs. `LocalCluster`, the dashboard and the lab all inject them from here."""

import enum
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext, suppress
from pathlib import Path
from typing import Any

import psutil

from retinue.cluster.local import holders, network
from retinue.cluster.local.health import START_TIMEOUT_S, Health, NodeGone
from retinue.cluster.local.network import NetworkRecord
from retinue.cluster.local.supervisor import STOP_TIMEOUT_S, Supervisor
from retinue.plumbing import processes

PROMOTE_MS = 3000


class Action(enum.Enum):
    """A fault or a repair of one node, as data. The values are the labels in the lab's results, tables and plots."""

    KILL = "kill"
    START = "start"
    PAUSE = "pause"
    RESUME = "resume"
    ISOLATE = "cut off"
    HEAL = "heal"
    WIPE = "wipe"
    PROMOTE = "promote"


class FaultInjection(Supervisor):
    """The part of `Cluster` that injects and repairs faults.

    A fault has taken effect when its method returns. A repair does not wait until the nodes have caught up. The methods
    raise `ClusterError` for an unknown node, and for a node whose process they need but which is not running.
    """

    def __init__(
        self,
        data_dir: Path,
        ports: Sequence[int],
        settings: Mapping[str, str] | None = None,
        sources: Mapping[str, str] | None = None,
    ) -> None:
        super().__init__(data_dir, ports, settings, sources)
        self.health = Health(self)
        self._held_back: dict[str, psutil.Process] = {}
        self._released_while_paused: set[str] = set()

    def perform(self, action: Action, name: str) -> None:
        """Perform an action on a node."""
        methods: dict[Action, Callable[[str], object]] = {
            Action.KILL: self.kill,
            Action.START: lambda name: self.launch([name]),  # No wait: a node in quarantine never becomes healthy.
            Action.PAUSE: self.pause,
            Action.RESUME: self.resume,
            Action.ISOLATE: self.isolate,
            Action.HEAL: self.heal,
            Action.WIPE: self.wipe,
            Action.PROMOTE: self.promote,
        }
        methods[action](name)

    def forget_faults(self) -> None:
        """Drop the records of all faults, before all nodes start anew."""
        self._held_back.clear()
        network.write(self.data_dir, NetworkRecord())

    # --- processes ---

    def kill(self, name: str) -> None:
        """Kill a node with SIGKILL. It stays down until it is started."""
        # The supervising program of a shared directory restarts a node unless its record is cleared.
        is_supervised = holders.is_held(self.data_dir) and not holders.is_temporary(self.data_dir)
        with self.locked() if is_supervised else nullcontext():
            process = self.process(name)
            process.kill()
            processes.wait([process], STOP_TIMEOUT_S)
            if is_supervised:
                self.write_state({name: None}, stopped=False)

    def pause(self, name: str) -> None:
        """Pause a node with SIGSTOP: its connections stay open, but it does not respond."""
        self.process(name).suspend()
        # The signal takes effect only when the node next gets a core.
        self.health.wait_until(lambda name: "" if self.paused(name) else "it has not paused.", [name], START_TIMEOUT_S)

    def resume(self, name: str) -> None:
        """Resume a paused node, and send it the changes that it has missed."""
        self.process(name).resume()
        if self.network != NetworkRecord():
            with self.locked():
                self._send_network(name)
        if name in self._released_while_paused:
            self._released_while_paused.remove(name)
            self.patch_config(name, {"held_back": False})

    def paused(self, name: str) -> bool:
        """Whether a node is paused."""
        process = self.find_process(name)
        return process is not None and process.status() == psutil.STATUS_STOPPED

    def is_awake(self, name: str) -> bool:
        """Whether a node runs and is not paused."""
        return self.running(name) and not self.paused(name)

    def wipe(self, name: str) -> Path:
        """Start a node with an empty data directory, so that it replicates everything from the leader.

        The old directory is renamed, because it may hold the only replica of a write. Returns its new path.
        """
        with self.locked():
            if process := self.find_process(name):
                self.terminate({name: process})
            aside = self.set_aside(name)
            self.spawn_missing([name])
        return aside

    def promote(self, name: str, *, accept_loss: bool = False) -> dict[str, Any]:
        """Make a node the leader, and return the fields of its response. Raises the node's refusal."""
        path, body = f"/promote?timeout_ms={PROMOTE_MS}", {"accept_loss": accept_loss}
        return self.health.request(name, "POST", path, body, 10 + PROMOTE_MS / 1000).checked().json_object

    # --- followers that are held back ---

    @property
    def held_back(self) -> set[str]:
        """The followers that this object holds back. A follower's restart releases it."""
        return {name for name, process in self._held_back.copy().items() if processes.alive(process)}

    def hold_back(self, name: str) -> None:
        """Make a follower drop all further writes of its leader, until `release`."""
        process = self.process(name)
        self.patch_config(name, {"held_back": True})  # If the node refuses, nothing is recorded.
        self._held_back[name] = process
        self._released_while_paused.discard(name)

    def release(self, name: str) -> None:
        """Let a follower that is held back receive writes again."""
        del self._held_back[name]
        if self.paused(name):
            self._released_while_paused.add(name)
        else:
            self.patch_config(name, {"held_back": False})

    # --- the simulated network ---

    @property
    def network(self) -> NetworkRecord:
        """The current partitions, delays and loss, as recorded in the cluster's directory."""
        return network.read(self.data_dir)

    def isolate(self, *names: str) -> None:
        """Partition these nodes from all others until `heal`, also across restarts. Clients still reach all nodes."""
        self._change_network(lambda old: old.isolating(self.chosen(names)))

    def heal(self, *names: str) -> None:
        """End the isolation of these nodes, or all partitions if no node is named."""
        self._change_network(lambda old: old.healing(self.chosen(names)))

    def configure_network(self, settings: Mapping[str, Any]) -> None:
        """Change the delays, the loss or the seed on all nodes, also across restarts."""
        self._change_network(lambda old: NetworkRecord(old.settings | dict(settings), old.partitions))

    def patch_config(self, name: str, changes: Mapping[str, object]) -> None:
        """Send `PATCH /config` to one node. Raises the node's refusal."""
        self.health.request(name, "PATCH", "/config", dict(changes), START_TIMEOUT_S).checked()

    def _change_network(self, change: Callable[[NetworkRecord], NetworkRecord]) -> None:
        with self.locked():
            network.write(self.data_dir, change(self.network))
            for name in self.names:
                self._send_network(name)

    def _send_network(self, name: str) -> None:
        """Send the recorded network to a node that is awake. A starting node may have read an older record."""
        with suppress(NodeGone):
            self.health.wait_until(
                lambda name: self.health.why_not_listening(name) if self.is_awake(name) else "", [name], START_TIMEOUT_S
            )
        if self.is_awake(name):
            # A node refuses to cut its link to a member that it does not know, and an empty follower knows none.
            config = self.health.request(name, "GET", "/config", None, START_TIMEOUT_S).checked().json_object
            self.patch_config(name, self.network.patch(name, config["members"]))
