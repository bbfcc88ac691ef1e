"""Everything that travels in a simulated cluster: messages between nodes, and the calls of clients.

A message needs a link: requests go over the link that the sender dialed, responses over the link that the receiver
dialed. A message reaches only the process that it was sent to, never a later life of it. A response is lost when its
link goes down, because the node that closed the link would have read it. A request may still be read by the other side
after a new link is up. In a partition a message is lost, or waits until it can get through, which may take long.
"""

from __future__ import annotations

from collections import Counter, OrderedDict
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, NamedTuple

import msgspec

from retinue.core.events import Event, InboundLinkDown, LinkDown, LinkFull, LinkUp, ReadResult, Received, Result
from retinue.core.messages import Append, Confirm, Fetch, Heartbeat, Message, PreVote, Seal, Snapshot, TransferRequest
from retinue.core.replica import Replica
from retinue.links.network import LinkConditions, Network

if TYPE_CHECKING:
    from retinue.simulator.cluster import SimulatedCluster

SWEEP_MS = 25.0
"""How often each node checks its links."""

INBOX_LIMIT = 400
"""Messages that may wait at a paused node. Further ones are dropped, and the sender is told."""

_REQUESTS = frozenset((Seal, Append, Heartbeat, Confirm, Fetch, PreVote, TransferRequest))

Pairs = list[tuple[str, str]]
"""Directions between two nodes, from the first to the second."""


class NetworkFaults(msgspec.Struct):
    """What the network does to messages. Mutable, because all faults end before a run does.

    `latency_ms` bounds the time of each message; a share of `straggler` takes up to 30 times as long. `delays`: the
    simulated network of a real node, which delays each replicated entry by itself. A link that cannot talk for
    `silence_ms` goes down.
    """

    latency_ms: tuple[float, float] = (0.2, 2.0)
    straggler: float = 0.0
    delays: LinkConditions = LinkConditions()
    loss: float = 0.0
    duplication: float = 0.0
    silence_ms: float = 400.0


class _Link(msgspec.Struct, eq=False):
    """An open link. `life`: that of the peer which accepted it. `silent_since`: when the peer stopped to answer.

    `full`: the sender was told that the peer does not read. `latest_ms`: when the last entry arrives that later entries
    must not overtake.
    """

    life: int
    silent_since: float | None = None
    full: bool = False
    latest_ms: float = 0.0


class _Assigned(NamedTuple):
    """When an entry got its version, and the simulated delays drawn for it so far, by receiver."""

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
        self._dialers: dict[str, int] = {}
        self.time.after(SWEEP_MS, self._sweep)

    # --- partitions ---

    def cut(self, pairs: Pairs) -> None:
        """Let nothing pass in these directions. Cuts add up."""
        self.time.note("network", f"cut {pairs}")
        self.cuts.update(pairs)

    def heal(self, pairs: Pairs) -> None:
        """Undo one `cut` of the same pairs, unless all were undone."""
        self.time.note("network", f"heal {pairs}")
        self.cuts -= Counter(pairs)

    def heal_all(self) -> None:
        """Undo all cuts, and lose, duplicate and hold up no more messages. Simulated delays stay."""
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
        """The simulated delays that were lately drawn for an entry, by receiver; `None` if there were none."""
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
        """How long an entry must still wait. Its delay for this receiver is drawn when it is first needed."""
        assigned = self._assigned.get((epoch, version))
        if assigned is None:
            return 0.0
        if to not in assigned.delays_ms:
            assigned.delays_ms[to] = self.delays.draw_delay_ms(to)
        return assigned.at_ms + assigned.delays_ms[to] - self.time.now_ms

    def send(self, sender: str, to: str, message: Message, delay_ms: float = 0.0, in_order: bool = False) -> None:
        """Send over a link, or lose the message where there is none."""
        is_request = type(message) in _REQUESTS or (type(message) is Snapshot and message.start > 0)
        link = self.links.get((sender, to) if is_request else (to, sender))
        if link is None:
            return
        network_faults, random = self.network_faults, self.time.random.random
        if network_faults.loss and random() < network_faults.loss:
            return
        way = (sender, to, self.nodes[to].life, None if is_request else link, message)
        low, high = network_faults.latency_ms
        latency = low + (high - low) * random()
        if network_faults.straggler and random() < network_faults.straggler:
            latency *= 30 * random()
        due_ms = self.time.now_ms + (delay_ms + latency)
        if in_order:
            due_ms = link.latest_ms = max(due_ms, link.latest_ms)
        self.time.at(due_ms, self._arrive, *way)
        if network_faults.duplication and random() < network_faults.duplication:
            self.time.after(delay_ms + latency * (1 + 20 * random()), self._arrive, *way)

    def _arrive(self, sender: str, to: str, life: int, dialed: _Link | None, message: Message) -> None:
        """Hand a message to the `life` of the node that it was sent to.

        `dialed`: for a response, the link that the receiver had dialed. It must still be there.
        """
        node = self.nodes[to]
        if node.life != life or (dialed is not None and self.links.get((to, sender)) is not dialed):
            return
        if self.cuts and (sender, to) in self.cuts:
            if self.time.random.random() < 0.5:
                later_ms = 50 + 800 * self.time.random.random()
                self.time.after(later_ms, self._arrive, sender, to, life, dialed, message)
        elif not node.paused or len(node.inbox) <= INBOX_LIMIT:
            node.deliver(Received(sender, message))
        else:
            link = self.links.get((sender, to))
            if link is not None and not link.full:
                link.full = True
                self.nodes[sender].deliver(LinkFull(to))

    # --- links ---

    def open_links(self, dialer: str) -> None:
        """Dial every other member, and again whenever a link is lost."""
        self._dialers[dialer] = self.nodes[dialer].life
        self.time.after(0.5 + self.time.random.random() * 5, self._check_links, dialer)

    def close_links(self, dialer: str) -> None:
        """Close what `dialer` opened. Messages on the way still arrive."""
        self._dialers.pop(dialer, None)
        for _, peer in [pair for pair in self.links if pair[0] == dialer]:
            self._close(dialer, peer)

    def _close(self, dialer: str, peer: str) -> None:
        """Close a link. The other side notices after the time that a message takes, if one could reach it."""
        link = self.links.pop((dialer, peer))
        self.time.after(self.network_faults.latency_ms[1], self._tell_closed, dialer, peer, link.life)

    def _tell_closed(self, dialer: str, peer: str, life: int) -> None:
        node = self.nodes[peer]
        if node.life == life and (dialer, peer) not in self.links and (dialer, peer) not in self.cuts:
            node.deliver(InboundLinkDown(dialer))

    def _sweep(self) -> None:
        for dialer in list(self._dialers):
            self._check_links(dialer)
        self.time.after(SWEEP_MS, self._sweep)

    def _check_links(self, dialer: str) -> None:
        node = self.nodes[dialer]
        if self._dialers.get(dialer) != node.life:
            self.close_links(dialer)
        elif not node.paused:
            for peer in self.nodes:
                if peer != dialer:
                    self._check_link(dialer, peer)

    def _check_link(self, dialer: str, peer: str) -> None:
        """Bring a link up or down, or leave it as it is."""
        link, node = self.links.get((dialer, peer)), self.nodes[peer]
        cut = bool(self.cuts) and ((dialer, peer) in self.cuts or (peer, dialer) in self.cuts)
        talking = node.up and not node.paused and not cut
        if link is None:
            if talking and self.time.random.random() < 0.7:
                self.links[dialer, peer] = _Link(node.life)
                hard = node.disk.hard
                self.nodes[dialer].deliver(LinkUp(peer, hard.node_id, hard.cluster_id, hard.promised))
            return
        if talking and node.life == link.life:
            link.silent_since, link.full = None, False
            return
        if link.silent_since is None:
            link.silent_since = self.time.now_ms
        if node.life != link.life or self.time.now_ms - link.silent_since > self.network_faults.silence_ms:
            self._close(dialer, peer)
            self.nodes[dialer].deliver(LinkDown(peer))


# --- clients ---

Query = Callable[[Replica], None]
"""A request that is no event of the core: a read that is answered at once, or a write for the executor."""


class NoResponse(msgspec.Struct, frozen=True):
    """What a client sees of a node that does not answer. `refused`: the node never got the request."""

    refused: bool
    detail: str


Answer = Result | ReadResult | NoResponse


class Call(msgspec.Struct, eq=False):
    """A request of a client to a node. `answered` is called once. `request_id` is empty for all but writes.

    `arrived`: the node got the request. `replied`: it sent its answer.
    """

    node: str
    answered: Callable[[Answer], None]
    request_id: str = ""
    arrived: bool = False
    replied: bool = False


class Calls:
    """All calls under way, by token.

    Each way takes a time within `latency_ms`. `loss`: the share of requests and answers that are lost. `lateness`: the
    share of requests that are so late that the client may have given up when they arrive.
    """

    def __init__(self, cluster: SimulatedCluster) -> None:
        self.time = cluster.time
        self.nodes = cluster.nodes
        self.oracle = cluster.oracle
        self.latency_ms = (0.1, 1.1)
        self.loss = 0.0
        self.lateness = 0.0
        self._call_id = 0
        self._open: dict[int, Call] = {}

    def new_call_id(self) -> int:
        """A token for a request whose answer does not matter."""
        self._call_id += 1
        return self._call_id

    def send(self, call: Call, request: Callable[[int], Event | Query], patience_ms: float) -> None:
        """Send the request that `request` makes for a token, and wait for the answer at most this long."""
        call_id = self.new_call_id()
        self._open[call_id] = call
        time = self.time
        time.after(patience_ms, self._end, call_id, NoResponse(False, f"{call.node} did not answer in time."))
        if not time.chance(self.loss):
            delay_ms = 1500 * time.random.random() if time.chance(self.lateness) else self._latency_ms()
            time.after(delay_ms, self._arrive, call_id, call.node, request(call_id))

    def answer(self, call_id: int, result: Result | ReadResult) -> None:
        """A node answers."""
        call = self._open.get(call_id)
        if call is None:
            return
        call.replied = True
        if call.request_id and isinstance(result, Result):
            self.oracle.answered(call.node, call.request_id, result)
        if not self.time.chance(self.loss):
            self.time.after(self._latency_ms(), self._end, call_id, result)

    def died(self, node: str) -> None:
        """A node was killed: clients that wait for its answer see the connection break."""
        lost = NoResponse(False, f"{node} died before it answered.")
        for call_id, call in self._open.items():
            if call.node == node and call.arrived and not call.replied:
                self.time.after(self._latency_ms(), self._end, call_id, lost)

    def close(self) -> None:
        """No call gets an answer any more."""
        for call_id in list(self._open):
            self._end(call_id, NoResponse(False, "The simulated cluster was closed before it answered."))

    def _latency_ms(self) -> float:
        return self.time.random.uniform(*self.latency_ms)

    def _arrive(self, call_id: int, name: str, request: Event | Query) -> None:
        node, call = self.nodes[name], self._open.get(call_id)
        if node.up:
            if call is not None:
                call.arrived = True
            node.deliver(request)
        elif call is not None:
            refused = NoResponse(True, f"{name} does not run, so nothing was done: start it.")
            self.time.after(self._latency_ms(), self._end, call_id, refused)

    def _end(self, call_id: int, answer: Answer) -> None:
        call = self._open.pop(call_id, None)
        if call is not None:
            call.answered(answer)
