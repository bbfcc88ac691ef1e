"""The simulated delays of the cluster: the newest change holds for as long as any node that has it runs.

A `DelayStamp` orders the changes. A leader makes a new one when it begins to serve, and for each `PATCH /config`. So
does a node that has led, and has restarted with other delays in its settings.

A node that leads or campaigns sends the cluster's delays with each ping, and a node that has newer ones returns them
with the pong. So a node that has restarted, or was cut off, learns them before it serves. Nothing is stored.
"""

from collections.abc import Callable

import msgspec
from zlib_ng.zlib_ng import crc32

from retinue.core.replica import Replica
from retinue.node.links.network import DelayStamp, Network, NetworkPatch


def _checksum(delays: NetworkPatch) -> int:
    return crc32(msgspec.json.encode(delays))


class ClusterDelays:
    """Keeps the delays of one node's `network` in step with those of the cluster. It calls `on_change` after each."""

    def __init__(self, replica: Replica, network: Network, on_change: Callable[[], None]) -> None:
        self._replica, self._network, self._on_change = replica, network, on_change
        self._configured = network.delays
        self._checksum = _checksum(self._configured)
        self._delays: NetworkPatch | None = None
        """The cluster's delays, once this node knows them. Those of `network` differ after a change on a follower."""
        self._stamp = DelayStamp()
        self._served_epoch = 0
        self._last_ping: tuple[str, NetworkPatch, DelayStamp | None] | None = None

    def stamped(self) -> tuple[NetworkPatch, DelayStamp]:
        """The cluster's delays as far as this node knows them, and their stamp."""
        self.update()
        return self._delays or self._network.delays, self._stamp

    def update(self) -> None:
        """Stamp the delays if this node has begun to serve. Otherwise, take those of the leader's last ping."""
        replica = self._replica
        if replica.serving and self._served_epoch < replica.promised:
            self._served_epoch = replica.promised
            # After a restart, a leader can serve before it has heard the others. Their delays must then be newer.
            self._renew_stamp(0 if self._delays is None else replica.promised)
            self._simulate(self._network.delays)
        # A ping can arrive before the first heartbeat, from which this node learns that its sender leads.
        elif self._last_ping is not None and replica.election.is_last_leader(self._last_ping[0]):
            (leader, delays, stamp), self._last_ping = self._last_ping, None
            if stamp is None:  # Release 0.34 has none. Its delays count as the leader's settings, and never as newer.
                self._accept(delays, DelayStamp(settings={leader: _checksum(delays)}))
            elif stamp.order >= self._stamp.order:
                self._accept(delays, stamp)

    def record_change(self, *, has_leader: bool) -> None:
        """Handle a change of `network`. A follower that has a leader keeps it to itself until it leads."""
        is_leader = self._replica.leadership is not None
        if is_leader or not has_leader:
            self._delays = self._network.delays
        if is_leader:
            self._renew_stamp(self._replica.promised)

    def on_ping(self, sender: str, delays: NetworkPatch, stamp: DelayStamp | None) -> None:
        """Handle the delays of a node that leads or campaigns."""
        self._last_ping = sender, delays, stamp
        self.update()

    def on_pong(self, delays: NetworkPatch, stamp: DelayStamp) -> None:
        """Handle the delays that a dialed node has returned."""
        self.update()
        if stamp.order > self._stamp.order:
            self._accept(delays, stamp)

    def _accept(self, delays: NetworkPatch, stamp: DelayStamp) -> None:
        self._stamp = stamp
        if stamp.settings.get(self._replica.name, self._checksum) != self._checksum:
            self._simulate(self._configured)
            self._renew_stamp(self._replica.promised)
        elif delays != self._delays:
            self._simulate(delays)

    def _simulate(self, delays: NetworkPatch) -> None:
        self._delays = delays
        self._network.adopt(delays)
        self._on_change()

    def _renew_stamp(self, epoch: int) -> None:
        stamp = self._stamp
        settings = stamp.settings | {self._replica.name: self._checksum}
        self._stamp = DelayStamp(max(stamp.epoch, epoch), stamp.number + 1, settings)
