"""The simulated network: messages between nodes, and client calls.

A message needs a link: requests use the link that the sender dialed, responses the link that the receiver dialed. A
message reaches only the process at the other end of its link, never a later incarnation. A response is lost when its
link goes down, because the node that closed the link is the one that would have read it. A request may still be read by
the other side after a new link is up. In a partition a message is lost, or delayed until it can get through, which may
take long.
"""

from collections import Counter, OrderedDict
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, NamedTuple

import msgspec

from retinue.core.events import Event, InboundLinkDown, LinkDown, LinkFull, LinkUp, ReadResult, Received, Result
from retinue.core.messages import RESPONSES, Append, LongStep, Message, Snapshot
from retinue.core.origin import are_different_clusters
from retinue.core.replica import Replica
from retinue.node.links.network import LinkConditions, Network

if TYPE_CHECKING:
    from retinue.lab.simulator.cluster import SimulatedCluster
    from retinue.lab.simulator.node import SimulatedNode

SWEEP_MS = 25.0
"""How often each node checks its links."""

INBOX_LIMIT = 400
"""How many messages may queue at a paused node. Further ones are dropped, and the sender gets `LinkFull`."""

Pairs = list[tuple[str, str]]
"""A list of (sender, receiver) pairs of node names, each of which is one direction between two nodes."""


class NetworkFaults(msgspec.Struct):
    """The faults that the network applies to messages. Mutable, because all faults end before a run does."""

    latency_ms: tuple[float, float] = (0.2, 2.0)
    """Bounds of the latency of a message."""
    straggler: float = 0.0
    """The share of messages that take up to 30 times as long."""
    delays: LinkConditions = LinkConditions()
    """The simulated network of a real node, which delays each replicated entry independently."""
    loss: float = 0.0
    duplication: float = 0.0
    silence_ms: float = 400.0
    """A link that is blocked for this long goes down."""


class _Link(msgspec.Struct, eq=False):
    """The state of an open link, which one node has dialed to another, its peer."""

    incarnation: int
    """The incarnation of the peer that accepted it."""
    silent_since: float | None = None
    """When the peer stopped responding."""
    full: bool = False
    """Whether the sender has got `LinkFull`, because the peer is not reading."""
    latest_ms: float = 0.0
    """When the last entry that was sent in order on this link arrives. Later such entries must not overtake it."""
    busy_until_ms: float = 0.0
    """The time until which the peer may be silent, because it has announced a long step."""
    announced: dict[str, int] = {}
    """For each of the link's two nodes, the number of the last `LongStep` that has arrived from it."""


class _Assigned(NamedTuple):
    """The timing of one entry: when it got its version, and the simulated delays drawn for it so far, by receiver."""

    at_ms: float
    delays_ms: dict[str, float]


class SimulatedNetwork:
    """All links between nodes. `delays` draws the simulated delays, as a real node with this seed does."""

    def __init__(self, cluster: SimulatedCluster, network_faults: NetworkFaults, seed: int) -> None:
        self.time = cluster.time
        self.nodes = cluster.nodes
        self.network_faults = network_faults
        self.cuts: Counter[tuple[str, str]] = Counter()
        self.links: dict[tuple[str, str], _Link] = {}
        self.delays = Network(network_faults.delays, seed=seed)
        self._assigned: OrderedDict[tuple[int, int], _Assigned] = OrderedDict()
        self._has_spares = bool(cluster.setup.spares)
        self._dialers: dict[str, int] = {}
        self.time.after(SWEEP_MS, self._sweep)

    # --- partitions ---

    def cut(self, pairs: Pairs) -> None:
        """Block these directions. Cuts are cumulative."""
        self.time.note("network", f"cut {pairs}")
        self.cuts.update(pairs)

    def heal(self, pairs: Pairs) -> None:
        """Undo one `cut` of the same pairs, unless all were undone."""
        self.time.note("network", f"heal {pairs}")
        self.cuts -= Counter(pairs)

    def heal_all(self) -> None:
        """Undo all cuts, and stop loss, duplication and stragglers. Simulated delays stay."""
        self.cuts.clear()
        self.network_faults.loss = self.network_faults.duplication = self.network_faults.straggler = 0.0

    # --- messages ---

    def replicate(self, sender: str, to: list[str], message: Append) -> None:
        """Send new entries, each with its own simulated delay. Without delays all travel together."""
        if self.delays.delayed:
            now_ms, assigned = self.time.now_ms, self._assigned
            while assigned and next(iter(assigned.values())).at_ms < now_ms - self.delays.retransmit_ms:
                assigned.popitem(last=False)
            for entry in message.entries:
                assigned[message.epoch, entry.version] = _Assigned(now_ms, {})
        for receiver in to:
            self.send_range(sender, receiver, message)

    def drawn_ms(self, epoch: int, version: int) -> Mapping[str, float] | None:
        """The simulated delays recently drawn for an entry, by receiver; `None` if there were none."""
        assigned = self._assigned.get((epoch, version))
        return None if assigned is None else assigned.delays_ms

    def send_range(self, sender: str, to: str, message: Append) -> None:
        """Send at once the entries whose simulated delay has passed, and each other entry when its delay has passed."""
        if not self._assigned:
            self.send(sender, to, message)
            return
        if (sender, to) not in self.links:
            return
        at_once = []
        for entry in message.entries:
            left_ms = self._delay_left_ms(to, message.epoch, entry.version)
            if left_ms > 0:
                alone = msgspec.structs.replace(message, entries=[entry])
                self.send(sender, to, alone, left_ms, self.delays.conditions(to).in_order_delivery)
            else:
                at_once.append(entry)
        if at_once or not message.entries:
            self.send(sender, to, msgspec.structs.replace(message, entries=at_once))

    def _delay_left_ms(self, to: str, epoch: int, version: int) -> float:
        """How much is left of an entry's simulated delay to the node `to`. It is drawn when first needed."""
        assigned = self._assigned.get((epoch, version))
        if assigned is None:
            return 0.0
        if to not in assigned.delays_ms:
            assigned.delays_ms[to] = self.delays.draw_delay_ms(to)
        return assigned.at_ms + assigned.delays_ms[to] - self.time.now_ms

    def send(self, sender: str, to: str, message: Message, delay_ms: float = 0.0, in_order: bool = False) -> None:
        """Send over a link, or drop the message if there is none."""
        is_response = type(message) in RESPONSES or (type(message) is Snapshot and message.is_response)
        link = self.links.get((to, sender) if is_response else (sender, to))
        if link is None:
            return
        network_faults, random = self.network_faults, self.time.random.random
        if network_faults.loss and random() < network_faults.loss:
            return
        incarnation = self.nodes[to].incarnation if is_response else link.incarnation
        route = (sender, to, incarnation, link if is_response else None, message)
        low, high = network_faults.latency_ms
        latency = low + (high - low) * random()
        if network_faults.straggler and random() < network_faults.straggler:
            latency *= 30 * random()
        due_ms = self.time.now_ms + (delay_ms + latency)
        if in_order:
            due_ms = link.latest_ms = max(due_ms, link.latest_ms)
        self.time.at(due_ms, self._arrive, *route)
        if network_faults.duplication and random() < network_faults.duplication:
            self.time.after(delay_ms + latency * (1 + 20 * random()), self._arrive, *route)

    def _arrive(self, sender: str, to: str, incarnation: int, dialed: _Link | None, message: Message) -> None:
        """Deliver a message to the incarnation of the node that it was sent to.

        `dialed`: for a response, the link that the receiver had dialed. It must still be open.
        """
        node = self.nodes[to]
        if node.incarnation != incarnation or (dialed is not None and self.links.get((to, sender)) is not dialed):
            return
        if self.cuts and (sender, to) in self.cuts:
            if self.time.random.random() < 0.5:
                later_ms = 50 + 800 * self.time.random.random()
                self.time.after(later_ms, self._arrive, sender, to, incarnation, dialed, message)
        elif not node.paused or len(node.inbox) <= INBOX_LIMIT:
            node.deliver(Received(sender, message))
        else:
            link = self.links.get((sender, to))
            if link is not None and not link.full:
                link.full = True
                self.nodes[sender].deliver(LinkFull(to))

    def announce(self, sender: str, step: LongStep) -> None:
        """Send a `LongStep` as a real node does: ahead of other messages, and lost only with its link."""
        for pair, link in self.links.items():
            if sender == pair[0] or (sender == pair[1] and not step.needs_dialed_link):
                self.time.after(self.network_faults.latency_ms[0], self._announced, sender, pair, link, step)

    def _announced(self, sender: str, pair: tuple[str, str], link: _Link, step: LongStep) -> None:
        dialer, peer = pair
        to = peer if sender == dialer else dialer
        is_open = self.links.get(pair) is link and self.nodes[peer].incarnation == link.incarnation
        if is_open and (sender, to) not in self.cuts and step.number > link.announced.get(sender, 0):
            link.announced[sender] = step.number
            if sender == peer:
                link.busy_until_ms = self.time.now_ms + step.duration_ms
            self.nodes[to].deliver(Received(sender, step))

    # --- links ---

    def open_links(self, dialer: str) -> None:
        """Dial every other member, and again whenever a link is lost."""
        self._dialers[dialer] = self.nodes[dialer].incarnation
        self.time.after(0.5 + self.time.random.random() * 5, self._check_links, dialer)

    def close_links(self, dialer: str) -> None:
        """Close the links that `dialer` opened. Messages in flight still arrive."""
        self._dialers.pop(dialer, None)
        for _, peer in [pair for pair in self.links if pair[0] == dialer]:
            self._close(dialer, peer)

    def reset_links(self, peer: str) -> None:
        """Close the links that others have opened to `peer`. They dial again."""
        for dialer, _ in [pair for pair in self.links if pair[1] == peer]:
            self._close(dialer, peer)
            self.nodes[dialer].deliver(LinkDown(peer))

    def _close(self, dialer: str, peer: str) -> None:
        """Close a link. The peer notices after one message latency, unless it is partitioned."""
        link = self.links.pop((dialer, peer))
        self.time.after(self.network_faults.latency_ms[1], self._notify_closed, dialer, peer, link.incarnation)

    def _notify_closed(self, dialer: str, peer: str, incarnation: int) -> None:
        node = self.nodes[peer]
        if node.incarnation == incarnation and (dialer, peer) not in self.links and (dialer, peer) not in self.cuts:
            node.deliver(InboundLinkDown(dialer))

    def _sweep(self) -> None:
        for dialer in list(self._dialers):
            self._check_links(dialer)
        self.time.after(SWEEP_MS, self._sweep)

    def _check_links(self, dialer: str) -> None:
        node = self.nodes[dialer]
        if self._dialers.get(dialer) != node.incarnation:
            self.close_links(dialer)
        elif not node.paused:
            wanted = self.nodes if node.replica is None or not self._has_spares else node.replica.membership.peers()
            for peer in self.nodes:
                if peer != dialer and peer in wanted:
                    self._check_link(dialer, peer)
                elif (dialer, peer) in self.links:
                    self._close(dialer, peer)
                    node.deliver(LinkDown(peer))

    def _is_refused(self, dialer: SimulatedNode, peer: SimulatedNode, *, is_new: bool) -> bool:
        """Whether a link between two nodes is refused. Before a new link, they exchange their standings."""
        if is_new:
            peer.hear_of(dialer, peer.name)
            dialer.hear_of(peer)
        is_foreign = are_different_clusters(dialer.cluster_id, peer.cluster_id)
        return is_foreign or (peer.verdict is not None and peer.verdict.ends_cluster)

    def _check_link(self, dialer: str, peer: str) -> None:
        """Bring a link up or down, or leave it as it is."""
        link, node = self.links.get((dialer, peer)), self.nodes[peer]
        cut = bool(self.cuts) and ((dialer, peer) in self.cuts or (peer, dialer) in self.cuts)
        talking = node.up and not node.paused and not cut
        if talking and self._is_refused(self.nodes[dialer], node, is_new=link is None):
            if link is not None:
                self._close(dialer, peer)
                self.nodes[dialer].deliver(LinkDown(peer))
            return
        if link is None:
            if talking and self.time.random.random() < 0.7:
                self.links[dialer, peer] = _Link(node.incarnation)
                hard = node.disk.hard
                self.nodes[dialer].deliver(LinkUp(peer, hard.node_id, hard.cluster_id, hard.promised))
            return
        if talking and node.incarnation == link.incarnation:
            link.silent_since, link.full = None, False
            return
        if link.silent_since is None:
            link.silent_since = self.time.now_ms
        if (
            node.incarnation != link.incarnation
            or self.time.now_ms - max(link.silent_since, link.busy_until_ms) > self.network_faults.silence_ms
        ):
            self._close(dialer, peer)
            self.nodes[dialer].deliver(LinkDown(peer))


# --- clients ---

Query = Callable[[Replica], None]
"""A function that a node calls with its replica, for a request that is not an event of the core.

Such requests are a read that never waits, and a write for the executor.
"""


class NoResponse(msgspec.Struct, frozen=True):
    """The outcome of a call that got no response."""

    refused: bool
    """Whether the node is known never to have received the request."""
    detail: str


CallResult = Result | ReadResult | NoResponse


class Call(msgspec.Struct, eq=False):
    """A client's request to a node."""

    node: str
    on_response: Callable[[CallResult], None]
    """Called exactly once, with the response or with the reason for its absence."""
    request_id: str = ""
    """The request id of a write; empty for any other request."""
    arrived: bool = False
    """The node has received the request."""
    replied: bool = False
    """The node has sent its response."""


class Calls:
    """All client calls in flight, by call id."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        self.time = cluster.time
        self.nodes = cluster.nodes
        self.oracle = cluster.oracle
        self.latency_ms = (0.1, 1.1)
        """Bounds of the latency in each direction."""
        self.loss = 0.0
        """The share of requests and responses that are lost."""
        self.lateness = 0.0
        """The share of requests that are so late that the client may have timed out when they arrive."""
        self._call_id = 0
        self._open: dict[int, Call] = {}

    def new_call_id(self) -> int:
        """A new call id; also for a request whose response does not matter."""
        self._call_id += 1
        return self._call_id

    def send(self, call: Call, request: Callable[[int], Event | Query], timeout_ms: float) -> None:
        """Send the request that `request` builds for a call id, and wait at most `timeout_ms` for the response."""
        call_id = self.new_call_id()
        self._open[call_id] = call
        time = self.time
        time.after(timeout_ms, self._end, call_id, NoResponse(False, f"{call.node} did not respond in time."))
        if not time.chance(self.loss):
            delay_ms = 1500 * time.random.random() if time.chance(self.lateness) else self._latency_ms()
            time.after(delay_ms, self._arrive, call_id, call.node, request(call_id))

    def complete(self, call_id: int, result: Result | ReadResult) -> None:
        """Send a node's response to the client."""
        call = self._open.get(call_id)
        if call is None:
            return
        call.replied = True
        if call.request_id and isinstance(result, Result):
            self.oracle.on_result(call.node, call.request_id, result)
        if not self.time.chance(self.loss):
            self.time.after(self._latency_ms(), self._end, call_id, result)

    def died(self, node: str) -> None:
        """Break the connections of the clients that wait for a response from a killed node."""
        lost = NoResponse(False, f"{node} died before it responded.")
        for call_id, call in self._open.items():
            if call.node == node and call.arrived and not call.replied:
                self.time.after(self._latency_ms(), self._end, call_id, lost)

    def close(self) -> None:
        """End all client calls in flight with `NoResponse`, because the cluster is closed."""
        for call_id in list(self._open):
            self._end(call_id, NoResponse(False, "The simulated cluster was closed before it responded."))

    def _latency_ms(self) -> float:
        return self.time.random.uniform(*self.latency_ms)

    def _arrive(self, call_id: int, name: str, request: Event | Query) -> None:
        node, call = self.nodes[name], self._open.get(call_id)
        if node.up and not node.is_astray:
            if call is not None:
                call.arrived = True
            node.deliver(request)
        elif call is not None:
            refused = NoResponse(True, f"{name} is not running, so nothing was done: start it.")
            self.time.after(self._latency_ms(), self._end, call_id, refused)

    def _end(self, call_id: int, response: CallResult) -> None:
        call = self._open.pop(call_id, None)
        if call is not None:
            call.on_response(response)
