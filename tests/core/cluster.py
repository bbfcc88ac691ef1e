"""An in-memory cluster for tests of the core: messages wait in one queue until a test delivers them.

Nothing is random or spontaneous: `run` delivers all messages in flight in the order in which they were sent, and
`advance` moves the clock and ticks every node. A test can hold back or drop messages, and partition, stop or wipe
nodes.
"""

from collections import deque
from collections.abc import Callable
from typing import get_args

import msgspec

from retinue.core.events import (
    Announce,
    CloseLinks,
    ConfigureRequested,
    Effect,
    Event,
    InboundLinkDown,
    LinkDown,
    LinkUp,
    OpenLinks,
    Outcome,
    PromoteRequested,
    Proposed,
    ReadResult,
    Reason,
    Received,
    Replicate,
    Reply,
    ResetLinks,
    Result,
    Save,
    Send,
    SendRange,
    SendSnapshot,
    SnapshotLeft,
    Started,
    StrongRead,
    Tick,
    Write,
)
from retinue.core.leader import Leadership
from retinue.core.messages import Ack, Append, LongStep, Message
from retinue.core.replica import Limits, Replica
from retinue.lab.simulator.disk import SimulatedDisk
from tests.core.parts import F1, F2, F3, F4, F5, FOLLOWERS, L, names, value, write

SAVES = get_args(Save)

Sent = tuple[str, str, Message | LinkUp]
Match = Callable[[str, str, Message | LinkUp], bool]


class Cluster:
    """Nodes, their disks, and the messages between them."""

    def __init__(
        self,
        followers: int = 5,
        write_quorum: int = 3,
        limits: Limits | None = None,
        *,
        bootstrapped: bool = True,
        replica: type[Replica] = Replica,
    ) -> None:
        self.names = names(followers)
        self.write_quorum = write_quorum
        self.limits = limits
        self.replica = replica
        """The core's class, or a mutant of it."""
        self.range_bytes = 1 << 60
        """A range is truncated after this many bytes of values."""
        self.links_are_fast = True
        """A snapshot is sent instantly; otherwise the test steps `SnapshotLeft` itself."""
        self.now = 0.0
        self.incarnations = dict.fromkeys(self.names, 1)
        self.disks = {name: SimulatedDisk(f"{name}.1") for name in self.names}
        self.former: dict[str, SimulatedDisk] = {}
        self.nodes: dict[str, Replica] = {}
        self.in_flight: deque[Sent] = deque()
        """Messages not yet delivered."""
        self.held: list[Sent] = []
        """Messages that a `hold` keeps back."""
        self.delivered: list[Sent] = []
        self.effects: list[tuple[str, Effect]] = []
        self.after_cycle: list[Callable[[], None]] = []
        self.replies: dict[int, Result | ReadResult] = {}
        """Results by call id."""
        self._holds: list[Match] = []
        self._cut: set[str] = set()
        self._refused: set[tuple[str, str]] = set()
        self._dialers: set[str] = set()
        self._has_leased = False
        if bootstrapped:
            for name in reversed(self.names):
                self.start(name, lead=name == L)
            self.run()
            assert self.nodes[L].serving

    # --- nodes ---

    def start(self, *started: str, lead: bool = False, quorum: int | None = None) -> None:
        """Start nodes on what their disks hold; nodes that dial them reach them. `quorum` is a changed setting."""
        for name in started:
            image = self.disks[name].load()
            self.nodes[name] = self.replica(name, self.names, image, write_quorum=self.write_quorum, limits=self.limits)
            self.handle(name, Started(lead, "c", quorum))
            if not self._has_leased:  # Then a test need not wait until the node is sure of that.
                self.nodes[name].follower.bound_until_ms = 0.0
            for dialer in sorted(self._dialers - {name}):
                self._link(dialer, name)

    def stop(self, *stopped: str) -> None:
        """Kill nodes: what is not on their disks is gone, and so is what they were sent."""
        for name in stopped:
            del self.nodes[name]
            self.in_flight = deque(item for item in self.in_flight if name not in item[:2])
            self._close_links(name)
            for dialer in sorted(self._dialers):
                self.handle(dialer, LinkDown(name))

    def restart(self, name: str, *, lead: bool = False, quorum: int | None = None) -> None:
        self.stop(name)
        self.start(name, lead=lead, quorum=quorum)
        self.run()

    def wipe(self, *wiped: str) -> None:
        """Give stopped nodes empty disks, with new node ids."""
        for name in wiped:
            self.incarnations[name] += 1
            self.former[name] = self.disks[name]
            self.disks[name] = SimulatedDisk(f"{name}.{self.incarnations[name]}")

    def put_back(self, name: str) -> None:
        """Give a stopped node the disk that it had before the last `wipe`."""
        self.disks[name] = self.former[name]

    def replace(self, *replaced: str) -> None:
        """Nodes lose their disks, all at the same time, and run again."""
        self.stop(*replaced)
        self.wipe(*replaced)
        self.start(*replaced)
        self.run()

    def __getitem__(self, name: str) -> Replica:
        return self.nodes[name]

    # --- the network ---

    def cut(self, *cut: str) -> None:
        """Whatever these nodes send or are sent is lost, and no node notices."""
        self._cut.update(cut)

    def heal(self) -> None:
        self._cut.clear()

    def redial(self) -> None:
        """Open the links that a cut had prevented."""
        refused, self._refused = self._refused, set()
        for dialer, peer in sorted(refused):
            if dialer in self._dialers:
                self._link(dialer, peer)

    def hold(self, match: Match) -> None:
        """Keep back messages for which `match(sender, to, message)` is true, until `release`."""
        self._holds.append(match)

    def hold_appends(self, *to: str) -> None:
        self.hold(lambda sender, receiver, message: isinstance(message, Append) and receiver in to)

    def release(self) -> None:
        """Deliver what was held back, and hold no more."""
        self._holds.clear()
        held, self.held = self.held, []
        self.in_flight.extend(held)
        self.run()

    def deliver_only(self, version: int) -> None:
        """Of the held entries, deliver those of this version and drop the rest; keep holding."""
        held, self.held = self.held, []
        for sender, to, message in held:
            if isinstance(message, Append) and to in self.nodes:
                entries = [entry for entry in message.entries if entry.version == version]
                self.handle(to, Received(sender, msgspec.structs.replace(message, entries=entries)))
        self.run()

    def lose(self) -> None:
        """Lose what was held back, and hold no more."""
        self._holds.clear()
        self.held.clear()

    def send(self, sender: str, to: str, message: Message) -> None:
        self.in_flight.append((sender, to, message))

    def announce(self, sender: str, step: LongStep) -> None:
        for to in self.names if sender in self._dialers else sorted(self._dialers):
            if to != sender:
                self.send(sender, to, step)

    def _link(self, dialer: str, peer: str) -> None:
        if {dialer, peer} & self._cut:
            self._refused.add((dialer, peer))
        elif peer in self.nodes:
            hard = self.disks[peer].hard
            link = LinkUp(peer, hard.node_id, hard.cluster_id, hard.promised)
            self.in_flight.append((peer, dialer, link))

    def _close_links(self, dialer: str) -> None:
        """Close the links that a node has dialed; the peers that it can reach notice."""
        reached = self.nodes.keys() - self._cut - {dialer} if dialer in self._dialers - self._cut else ()
        self._dialers.discard(dialer)
        for peer in sorted(reached):
            self.handle(peer, InboundLinkDown(dialer))

    def relink(self, dialer: str, peer: str) -> None:
        """The link breaks and comes up again."""
        self.handle(dialer, LinkDown(peer))
        self._link(dialer, peer)
        self.run()

    # --- events ---

    def handle(self, name: str, event: Event) -> list[Effect]:
        """One event into one node; saves are durable before anything else is performed."""
        self._has_leased |= isinstance(event, StrongRead) and event.by_lease
        effects = self.nodes[name].handle(event, self.now)
        for listener in self.after_cycle:
            listener()
        kinds = [isinstance(effect, SAVES) for effect in effects]
        assert kinds == sorted(kinds, reverse=True), "saves come first"
        for effect in effects:
            self.effects.append((name, effect))
            if isinstance(effect, SAVES):
                self.disks[name].commit([effect])
        for effect in effects:
            self._perform(name, effect)
        return effects

    def _perform(self, name: str, effect: Effect) -> None:
        if isinstance(effect, Send):
            self.send(name, effect.to, effect.message)
        elif isinstance(effect, Announce):
            self.announce(name, effect.message)
        elif isinstance(effect, Replicate):
            for to in effect.to:
                self.send(name, to, effect.message)
        elif isinstance(effect, SendRange):
            entries = self.disks[name].read_range(effect.after, effect.upto, self.range_bytes)
            self.send(name, effect.to, effect.message_with(entries))
            if entries and (cut := effect.cut_after(entries)):
                self.handle(name, cut)
        elif isinstance(effect, SendSnapshot):
            self.send(name, effect.to, msgspec.structs.replace(effect.head, slices=[effect.state]))
            if self.links_are_fast:
                self.handle(name, SnapshotLeft(effect.to, effect.head.trusted, whole=True))
        elif isinstance(effect, Reply):
            assert effect.call_id not in self.replies, "every request gets one result"
            self.replies[effect.call_id] = effect.result
        elif isinstance(effect, OpenLinks) and name not in self._dialers:
            self._dialers.add(name)
            for peer in self.names:
                if peer != name:
                    self._link(name, peer)
        elif isinstance(effect, CloseLinks):
            self._close_links(name)
        elif isinstance(effect, ResetLinks):
            for dialer in sorted(self._dialers - {name}):
                self.handle(dialer, LinkDown(name))
                self._link(dialer, name)

    def run(self) -> None:
        """Deliver all messages in flight, and those that they cause."""
        while self.in_flight:
            sender, to, message = self.in_flight.popleft()
            if any(match(sender, to, message) for match in self._holds):
                self.held.append((sender, to, message))
            elif to in self.nodes and sender in self.nodes and not {sender, to} & self._cut:
                self.delivered.append((sender, to, message))
                self.handle(to, message if isinstance(message, LinkUp) else Received(sender, message))

    def advance(self, ms: float, times: int = 1) -> None:
        """Let time pass: every node ticks once, at the end of it."""
        for _ in range(times):
            self.now += ms
            for name in sorted(self.nodes):
                self.handle(name, Tick())
            self.run()

    # --- common actions ---

    def propose(self, *writes: Write, to: str = L) -> None:
        self.handle(to, Proposed([*writes]))
        self.run()

    def promote(self, name: str, call_id: int = 70, *, accept_loss: bool = False, within: float = 1e9) -> None:
        self.handle(name, PromoteRequested(call_id, accept_loss, self.now + within))
        self.run()

    def configure(self, call_id: int, write_quorum: int, *, within: float = 1e9, to: str = L) -> None:
        self.handle(to, ConfigureRequested(call_id, write_quorum, self.now + within))
        self.run()

    def ack(self, senders: str | tuple[str, ...], *versions: int, contiguous: int = 0, to: str = L) -> None:
        """Inject fabricated acknowledgements."""
        for sender in (senders,) if isinstance(senders, str) else senders:
            self.handle(to, Received(sender, Ack(self[to].promised, [*versions], contiguous, 0)))

    # --- common queries ---

    def leading(self, name: str = L) -> Leadership:
        leadership = self.nodes[name].leadership
        assert leadership is not None
        return leadership

    def result(self, call_id: int) -> Result:
        result = self.replies[call_id]
        assert isinstance(result, Result)
        return result

    def outcomes(self, *call_ids: int) -> set[Outcome]:
        return {self.result(call_id).outcome for call_id in call_ids}

    def acked_by(self, call_id: int) -> list[str]:
        """The followers that had acknowledged a write when its result was returned, in order."""
        return [name for name, _ in self.result(call_id).acked_by]

    def read(self, call_id: int) -> ReadResult:
        result = self.replies[call_id]
        assert isinstance(result, ReadResult)
        return result

    def value(self, name: str, key: str = "k") -> bytes | None:
        """The value that a committed read on this node returns."""
        return value(self[name].read_committed(key))

    def assert_committed(self, *call_ids: int) -> None:
        assert self.outcomes(*call_ids) == {Outcome.COMMITTED}

    def assert_refused(self, call_id: int, reason: Reason) -> None:
        """Assert that the write was definitely refused, before it had a version."""
        result = self.result(call_id)
        assert (result.outcome, result.reason, result.version) == (Outcome.NOT_WRITTEN, reason, 0)

    def assert_converged(self) -> None:
        """Assert that all running nodes trust the same history and have nothing above it."""
        states = {(node.log.trusted, node.log.chain) for node in self.nodes.values()}
        assert len(states) == 1, {name: node.log.trusted for name, node in self.nodes.items()}
        assert not any(node.log.above for node in self.nodes.values())


def silent(followers: int = 5, write_quorum: int = 3, limits: Limits | None = None) -> Cluster:
    """A cluster whose followers accept nothing until the test releases it."""
    cluster = Cluster(followers, write_quorum, limits)
    cluster.hold_appends(*FOLLOWERS)
    return cluster


def recovering() -> Cluster:
    """F2 has taken over with one version to recover, and its followers accept nothing yet."""
    cluster = Cluster()
    cluster.hold_appends(F1, F3, F4, F5)
    cluster.propose(write(1, value=b"tail", request_id="x"))
    cluster.lose()
    cluster.stop(L)
    cluster.hold_appends(F1, F3, F4, F5)
    cluster.promote(F2)
    assert cluster[F2].role == "leader"
    return cluster
