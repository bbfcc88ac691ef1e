"""The simulated delays of the cluster: the newest change holds for as long as any node that has it runs.

A change is a `PATCH /config` on the leader, or the restart of a node that has led with other delays in its settings.
A `DelayStamp` orders the changes. A node that leads or campaigns sends its delays with each ping, and a node that has
newer ones returns them with the pong. So a node that has restarted, or was cut off, learns them before it leads.
Nothing is stored.
"""

import zlib
from collections.abc import Callable

import msgspec

from retinue.core.replica import Replica
from retinue.node.links.network import DelayStamp, Network, NetworkPatch

FIRST_DELAYS = (0, 1)
"""The order of the delays that the first leader has from its settings."""


class ClusterDelays:
    """Keeps the delays of one node's `network` in step with those of the cluster. It calls `on_change` after each."""

    def __init__(self, replica: Replica, network: Network, on_change: Callable[[], None]) -> None:
        self._replica, self._network, self._on_change = replica, network, on_change
        self._configured = network.delays
        self._checksum = zlib.crc32(msgspec.json.encode(self._configured))
        self._stamp = DelayStamp()
        self._from_ping: tuple[str, NetworkPatch, DelayStamp | None] | None = None
        self._handled: tuple[int, NetworkPatch, DelayStamp | None] | None = None

    def stamp(self) -> DelayStamp:
        """The stamp of this node's delays.

        A leader that serves has heard its followers. If none of them had delays, its own become those of the cluster.
        """
        stamp, name = self._stamp, self._replica.name
        if self._replica.serving and name not in stamp.settings:
            self._stamp = DelayStamp(*max(stamp.order, FIRST_DELAYS), stamp.settings | {name: self._checksum})
        return self._stamp

    def record_change(self) -> None:
        """Make the present delays of a leader the newest. On any other node, a change stays local."""
        if self._replica.leadership is not None:
            self._supersede(self._stamp)

    def on_ping(self, sender: str, delays: NetworkPatch, stamp: DelayStamp | None) -> None:
        """Handle the delays of a node that leads or campaigns. Those of release 0.34 have no stamp."""
        self._from_ping = sender, delays, stamp
        self.follow_leader()

    def on_pong(self, delays: NetworkPatch, stamp: DelayStamp) -> None:
        """Handle the delays that a dialed node has returned."""
        if stamp.order > self._stamp.order:
            self._adopt(delays, stamp)

    def follow_leader(self) -> None:
        """Adopt the delays that the leader has sent, if they or the epoch have changed, unless they are outdated."""
        # They can arrive before the first heartbeat, from which this node learns that their sender leads.
        if self._from_ping is None or not self._replica.election.is_last_leader(self._from_ping[0]):
            return
        _, delays, stamp = self._from_ping
        if (received := (self._replica.promised, delays, stamp)) == self._handled:
            return
        has_same_delays = self._handled is not None and received[:2] == self._handled[:2]
        self._handled = received
        stamp = stamp or DelayStamp(self._replica.promised, self._stamp.number + 1)
        if stamp.order >= self._stamp.order:
            # When a leader begins to serve, it renews only the stamp. A change on this follower outlasts that.
            is_renewal = has_same_delays and stamp.order <= max(self._stamp.order, FIRST_DELAYS)
            self._adopt(self._network.delays if is_renewal else delays, stamp)

    def _adopt(self, delays: NetworkPatch, stamp: DelayStamp) -> None:
        has_other_settings = stamp.settings.get(self._replica.name, self._checksum) != self._checksum
        if has_other_settings:
            self._network.adopt(self._configured)
            self._supersede(stamp)
        else:
            self._network.adopt(delays)
            self._stamp = stamp
        self._on_change()

    def _supersede(self, stamp: DelayStamp) -> None:
        """Give this node's delays a stamp that is newer than `stamp`."""
        settings = stamp.settings | {self._replica.name: self._checksum}
        self._stamp = DelayStamp(max(stamp.epoch, self._replica.promised), stamp.number + 1, settings)
