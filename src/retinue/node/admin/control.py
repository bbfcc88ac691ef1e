"""An operator's requests to read or change the configuration of a running node, and to promote it."""

from collections.abc import Mapping
from copy import copy

from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from retinue.core.events import ConfigureRequested, Outcome, PromoteRequested
from retinue.errors import InvalidValue, SettingsConflict
from retinue.node.admin.change_errors import quorum_change_error
from retinue.node.driver.driver import Driver
from retinue.node.links.network import NetworkPatch, check_peer
from retinue.node.memory import MemoryMonitor
from retinue.node.naming import epoch_note
from retinue.node.refusals import lack_of_followers, not_leader, takeover_error
from retinue.node.storage import consent
from retinue.node.storage.directory import mapped_errors
from retinue.node.view import ClusterView
from retinue.plumbing.parsing import acknowledgements
from retinue.plumbing.polling import Polls

CONFIGURE_TIMEOUT_MS = 10_000.0
PROMOTE_TIMEOUT_MS = 5_000.0
POLL_S = 0.02


def _by_member_names(patch: NetworkPatch, names: Mapping[str, str]) -> NetworkPatch:
    """Replace the labels in a patch with the `names` that they stand for. Raises `InvalidValue` for an unknown one."""

    def name_of(peer: str) -> str:
        if peer not in names.values():
            check_peer(peer, names)
        return names.get(peer, peer)

    links, cut = patch.links, patch.cut
    return replace(
        patch,
        links={name_of(peer): link for peer, link in links.items()} if isinstance(links, dict) else links,
        cut=[*map(name_of, cut)] if isinstance(cut, list) else cut,
    )


class Control:
    """The runtime configuration and the promotion of one node."""

    def __init__(self, cluster: ClusterView, driver: Driver, memory: MemoryMonitor) -> None:
        self._cluster = cluster
        self._driver = driver
        self._memory = memory
        self.resp_port: int | None = None
        """The Redis port in `config`. It stays during a stop, so that no client concludes that the protocol is off."""

    def config(self) -> dict[str, object]:
        """The effective settings of this node and of the cluster."""
        config = self._driver.settings.to_json_object()
        del config["distances_ms"]  # The effective link delays include them.
        config |= {
            "node": self._cluster.name,
            "role": self._cluster.role,
            "write_quorum": self._cluster.write_quorum,
            "followers": [member.http_url for member in self._cluster.members if member.name != self._cluster.name],
            "members": [member.name for member in self._cluster.members],
            "resp_port": self.resp_port,
            "max_data_bytes": self._memory.max_data_bytes,
        }
        return config | self._driver.network.settings(self._cluster.name)

    async def configure(self, network: NetworkPatch, write_quorum: int | str | UnsetType = UNSET) -> dict[str, object]:
        """Change the simulated network of this node's links and, on the leader, the write quorum.

        A leader publishes the delays: responsive followers have them when this returns. Everything is validated before
        anything changes. Raises `InvalidValue`, `SettingsConflict`, `NotLeader`, and the errors of a write.
        """
        self._driver.delays.update()  # Adopted later, the leader's delays would undo this change.
        peers = tuple(member.name for member in self._cluster.members if member.name != self._cluster.name)
        network = _by_member_names(network, {self._cluster.naming.name(name): name for name in peers})
        copy(self._driver.network).configure(network, peers)
        if write_quorum is not UNSET:
            await self._set_quorum(acknowledgements(write_quorum, len(peers)), len(peers))
        was_held_back, old_delays = self._driver.network.is_held_back, self._driver.network.delays
        try:
            self._driver.network.configure(network, peers)
        except SettingsConflict:
            raise SettingsConflict(
                "Another request set conflicting delays while the write quorum was being changed: the write quorum is "
                "in force, the rest is not. Send the rest again.",
                outcome="committed",
            ) from None
        if self._driver.network.delays != old_delays:
            leader = self._cluster.heard_leader
            self._driver.delays.record_change(has_leader=leader is not None and self._driver.peers.is_dialed_by(leader))
        if was_held_back and not self._driver.network.is_held_back:
            self._driver.peers.reset_links()  # On a new link, the leader sends what is missing without a timeout.
        self._driver.pace()
        await self._driver.peers.publish_delays()
        return self.config()

    async def _set_quorum(self, quorum: int, followers: int) -> None:
        if self._driver.replica.leadership is None:
            raise not_leader("a change of the write quorum", self._cluster.leader_url())
        if quorum > followers:
            raise InvalidValue(f"write_quorum must be a whole number from 0 to {followers}, the number of followers.")
        result = await self._driver.call(ConfigureRequested(0, quorum, self._driver.now_ms + CONFIGURE_TIMEOUT_MS))
        if result.outcome is not Outcome.COMMITTED:
            raise quorum_change_error(self._cluster, result, quorum)

    async def _wait_for_quorum(self, deadline: float) -> None:
        """Wait until enough followers are reachable for a write: the next request after a promotion is usually one."""
        async for _ in Polls(POLL_S, (deadline - self._driver.now_ms) / 1000):
            leadership = self._driver.replica.leadership
            if leadership is None or leadership.reachable >= leadership.quorum:
                return

    def _promotion_message(self, version: int) -> str:
        """The message of a successful promotion, which ended at `version`."""
        replica, leadership = self._driver.replica, self._driver.replica.leadership
        parts = [f"Node {self._cluster.display_name} leads in epoch {replica.epoch}."]
        parts += filter(None, [epoch_note(replica.epoch)])
        configuration = replica.log.configuration
        if (
            configuration is not None
            and configuration.surviving_voters
            and version == replica.log.configuration_version
        ):
            parts.append("The nodes with new disks have a vote. Never start their old disks again: wipe them.")
        if leadership is not None and leadership.reachable < leadership.quorum:
            what = "accepts no writes" if replica.serving else "neither serves the last writes nor accepts new ones"
            parts.append(
                f"It {what} yet: {lack_of_followers(leadership.reach, leadership.quorum, self._cluster.naming)}"
            )
        return " ".join(parts)

    async def promote(self, accept_loss: bool = False, timeout_ms: float | None = None) -> dict[str, object]:
        """Make this node the leader.

        Raises `NoQuorum` if too few nodes respond to rule out the loss of an acknowledged write. `accept_loss` declares
        the unresponsive nodes lost: this node leads without them, and nodes with new disks get a vote.
        """
        if accept_loss and self._accept_own_loss():  # The response cannot wait, as the node reopens its ports.
            return self._promotion(f"The loss is accepted, and node {self._cluster.display_name} goes on.")
        self._cluster.refuse_if_shut_out()
        deadline = self._driver.now_ms + (PROMOTE_TIMEOUT_MS if timeout_ms is None else timeout_ms)
        result = await self._driver.call(PromoteRequested(0, accept_loss, deadline))
        if result.outcome is not Outcome.COMMITTED:
            raise takeover_error(result, self._cluster.display_name, self._driver.replica.takeover)
        await self._wait_for_quorum(deadline)
        return self._promotion(self._promotion_message(result.version))

    def _accept_own_loss(self) -> bool:
        """Accept the loss for which an only member serves no data, and return whether there is one."""
        opened = self._driver.store.opened
        with mapped_errors(opened.where):
            return bool(opened.damage) and consent.accept(self._driver.settings.data_dir) is not None

    def _promotion(self, message: str) -> dict[str, object]:
        return {
            "status": "success",
            "message": message,
            "node": self._cluster.name,
            "role": self._cluster.role,
            "epoch": self._driver.replica.epoch,
            "version": self._driver.replica.log.trusted,
            "serving": self._driver.replica.serving,
        }
