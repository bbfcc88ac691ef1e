"""Clients of proxies: the proxy's real circuits, over links that are delayed and cut (`circuit_links.py`).

Each proxy serves a writer, a worker and a subscriber. The writer sends pipelines on keys of its own, so a sequential
model knows every reply. It also pushes numbered jobs and publishes numbered messages, which the other two must get once
and in order. No client may see an error, except for a full disk, and a circuit may be closed only in runs whose leaders
delete its record early.
"""

from collections import deque
from collections.abc import Callable, Sequence
from functools import partial

from retinue.core.events import Effect, Event, Started
from retinue.core.keyspace.collection import LIST
from retinue.core.replica import Replica
from retinue.lab.simulator.circuit_links import DISK_FULL, MESSAGE, NULL, OK, Pipe, SimulatedLink
from retinue.lab.simulator.cluster import SimulatedCluster
from retinue.lab.simulator.collection_model import Value, value_of
from retinue.lab.simulator.faults import SeedPlan
from retinue.lab.simulator.node import SimulatedNode
from retinue.node.writes.executor import Executor
from retinue.server.proxy.circuit import Circuit
from retinue.server.resp.protocol.frames import request

KEY_PREFIX = "proxied/"

POLL_MS, THINK_MS = 30.0, 30.0
CUT_MS = 400.0
"""The average time between two cuts of a client's link."""
ABSENCE_MS = 1800.0
"""The longest time for which a client waits before it reconnects, as it does after some of the cuts of its link."""


class CircuitWorkload:
    """The proxies of a run, and the delivery of logged messages on the leaders."""

    def __init__(self, cluster: SimulatedCluster, plan: SeedPlan) -> None:
        self.cluster, self.plan = cluster, plan
        self.stopped = False
        self.replies = self.resumptions = self.closures = self.unpositioned_reads = 0
        self.proxies: list[_Proxy] = []
        self.links: dict[Executor, list[SimulatedLink]] = {}
        if plan.proxies:
            cluster.on_event = self._on_event

    @property
    def busy(self) -> bool:
        """Whether a client waits for a reply, a job or a message."""
        return any(proxy.busy for proxy in self.proxies if not proxy.has_ended)

    def begin(self) -> None:
        """Start all proxies."""
        for _ in range(self.plan.proxies):
            self.add_proxy()

    def add_proxy(self) -> None:
        """Start a proxy whose clients have new keys."""
        self.proxies.append(_Proxy(f"x{len(self.proxies)}", self))

    def check(self, leader: Replica) -> None:
        """Compare the final state with the models."""
        for proxy in self.proxies:
            if not proxy.has_ended:
                proxy.check(leader)

    def _on_event(self, node: SimulatedNode, event: Event, effects: Sequence[Effect]) -> None:
        executor = node.executor
        if type(event) is Started and self.plan.circuit_keep_ms:
            executor.circuits.keep_ms = executor.messages.keep_ms = self.plan.circuit_keep_ms
        if executor.messages.pending:
            executor.messages.note_versions()
            node.deliver(lambda _: self._deliver(executor))

    def _deliver(self, executor: Executor) -> None:
        if published := executor.messages.collect():
            self.links[executor] = [link for link in self.links[executor] if not link.is_closed]
            for link in self.links[executor]:
                link.deliver(published)


class _Sequence:
    """The numbered jobs or messages that were sent and received. One may arrive before its sender has the reply."""

    def __init__(self, name: str, report: Callable[[str, str], None]) -> None:
        self.key = f"{KEY_PREFIX}{name}".encode()
        self.accepted: list[int] = []
        self.received: list[int] = []
        self._report, self._sent = report, 0

    @property
    def is_complete(self) -> bool:
        return len(self.received) >= len(self.accepted)

    def next(self) -> bytes:
        self._sent += 1
        return b"%d" % self._sent

    def note(self, numbers: list[int], number: bytes) -> None:
        numbers.append(int(number))
        last = min(len(self.accepted), len(self.received)) - 1
        is_repeated = self.received[-1:] == self.received[-2:-1] != []
        if is_repeated or (last >= 0 and self.accepted[last] != self.received[last]):
            detail = f"{self.key.decode()}: sent {self.accepted[-5:]}, got {self.received[-5:]}"
            self._report("jobs and messages arrive once and in order", detail)


class _Proxy:
    """A simulated proxy with three clients and their model. It follows the node that serves in the highest epoch."""

    def __init__(self, name: str, workload: CircuitWorkload) -> None:
        self.name, self.workload, self.cluster, self.time = name, workload, workload.cluster, workload.cluster.time
        self.leader: SimulatedNode | None = None
        self.epoch = self.cursor = 0
        self.has_ended = self._is_subscribed = False
        self._counter_key, self._list_key = f"{KEY_PREFIX}{name}/counter", f"{KEY_PREFIX}{name}/list"
        self._counter, self._elements = 0, 0
        self._list: deque[bytes] = deque()
        self._jobs, self.messages = _Sequence(f"{name}/jobs", self.fail), _Sequence(f"{name}/channel", self.fail)
        self._clients = [_Client(f"{name}.{role}", self) for role in ("writer", "worker", "subscriber")]
        self._writer, self._worker, subscriber = self._clients
        subscriber.send([b"SUBSCRIBE", self.messages.key], self._subscribed)
        self._poll()
        self._act()

    @property
    def busy(self) -> bool:
        is_complete = self._jobs.is_complete and self.messages.is_complete
        return not is_complete or any(client.expecting for client in self._clients)

    def _poll(self) -> None:
        """Look for a later leader, which may take several polls to be noticed, and maintain the clients' links."""
        if self.has_ended:
            return
        self.time.after(2 * POLL_MS * self.time.random.random(), self._poll)
        for node in self.cluster.serving():
            if node.executor.replica.epoch > self.epoch and not node.paused and self.time.chance(0.5):
                self.leader, self.epoch = node, node.executor.replica.epoch
                self.cursor = node.executor.replica.log.trusted
                for client in self._clients:
                    client.drop_link()
        for client in self._clients:
            client.maintain_link()

    def end(self) -> None:
        """End this proxy and let its clients leave.

        Once the circuit of a client is closed, the model no longer predicts the replies.
        """
        self.has_ended = True
        for client in self._clients:
            client.circuit.leave()

    def fail(self, check: str, detail: str) -> None:
        if not self.has_ended:
            self.cluster.oracle.report(check, detail)
            self.end()

    # --- requests ---

    def _act(self) -> None:
        if self.has_ended:
            return
        random, stopped = self.time.random, self.workload.stopped
        self.time.after(2 * THINK_MS * random.random(), self._act)
        pending_writes = sum(words[0] != b"GET" for words, _ in self._writer.expecting)
        if not stopped and pending_writes < 5:
            if self.time.chance(0.5):
                self._writer.send_reads([b"GET", self._counter_key.encode()], partial(self._counted, 0))
            for _ in range(random.randint(1, 6)):
                self._write()
        if not self._worker.expecting and not (stopped and self._jobs.is_complete):
            for _ in range(random.choice((1, 3)) if self._jobs.is_complete else 8):
                self._worker.send([b"BLPOP", self._jobs.key, b"0.1"], self._got_job)
        for client in self._clients:
            client.circuit.advance()

    def _write(self) -> None:
        send, counter, list_ = self._writer.send, self._counter_key.encode(), self._list_key.encode()
        names = "get", "incr", "push", "pop", "block", "job", "publish", "flush"
        name = self.time.random.choices(names, (3, 4, 3, 3, 1, 2, 3 * self._is_subscribed, 0.3))[0]
        if name in ("get", "incr"):
            send([name.upper().encode(), counter], partial(self._counted, int(name == "incr")))
        elif name == "push":
            self._elements += 1
            send([b"RPUSH", list_, element := b"e%d" % self._elements], partial(self._pushed, element))
        elif name == "flush":
            send([b"FLUSHDB", counter, list_], self._flushed)
        elif name == "pop":
            send([b"LPOP", list_], self._popped)
        elif name == "block":
            send([b"BLPOP", list_, b"0.02"], self._popped)
        else:
            sequence = self._jobs if name == "job" else self.messages
            words = [b"RPUSH" if name == "job" else b"PUBLISH", sequence.key, sequence.next()]
            send(words, partial(self._accepted, sequence, words[2]))

    # --- the model: each of these gets a reply, and returns the right one ---

    def _subscribed(self, reply: bytes) -> bytes:
        self._is_subscribed = True
        return OK

    def _counted(self, amount: int, reply: bytes) -> bytes:
        self._counter += amount
        return b"%d" % self._counter

    def _flushed(self, reply: bytes) -> bytes:
        self._counter = 0
        self._list.clear()
        return OK

    def _pushed(self, element: bytes, reply: bytes) -> bytes:
        self._list.append(element)
        return b"%d" % len(self._list)

    def _popped(self, reply: bytes) -> bytes:
        return self._list.popleft() if self._list else NULL

    def _accepted(self, sequence: _Sequence, number: bytes, reply: bytes) -> bytes:
        sequence.note(sequence.accepted, number)
        return reply

    def _got_job(self, reply: bytes) -> bytes:
        if reply != NULL:
            self._jobs.note(self._jobs.received, reply)
        return reply

    def check(self, leader: Replica) -> None:
        counter = leader.read_committed(self._counter_key)
        lists = [value_of(leader.read_committed(key)) for key in (self._list_key, self._jobs.key.decode())]
        found = [0 if counter is None else int(counter.value), *lists, self._jobs.received, self.messages.received]
        own = Value(LIST, tuple(self._list)) if self._list else None
        if found != (expected := [self._counter, own, None, self._jobs.accepted, self.messages.accepted]):
            self.fail("each command takes effect once and in order", f"{self.name} ends with {found}, not {expected}")


class _Connection:
    """The proxy's end of a link."""

    def __init__(self, node: SimulatedNode) -> None:
        self.node, self.executor = node, node.executor
        self.to_leader, self.to_proxy = Pipe(node.time), Pipe(node.time)
        self.link: SimulatedLink | None = None

    @property
    def is_reset(self) -> bool:
        return not self.node.up or self.node.executor is not self.executor

    def send(self, action: Callable[[], None], late_ms: float = 0.0) -> None:
        self.to_leader.send(lambda: None if self.is_reset else self.node.deliver(lambda _: action()), late_ms)

    def arrive(self, data: bytes) -> None:
        """Hand a frame from the proxy to the node's end of the link. Empty `data` ends the connection."""
        if self.link is None or self.link.is_closed:
            return
        if not data:
            self.link.end.circuit.cut()
            return
        try:
            self.link.end.receive(data)
        except ValueError as refused:
            self.node.cluster.oracle.report("the leader accepts the frames of a proxy", str(refused))
            self.link.end.circuit.cut()


class _Client:
    """One client of a proxy. It also provides the clock and the connections that the proxy's real circuit uses."""

    def __init__(self, name: str, proxy: _Proxy) -> None:
        self.name, self._proxy, self._workload, self._time = name, proxy, proxy.workload, proxy.time
        self.circuit = proxy.cluster.part(Circuit)(name.encode(), self)
        self.expecting: deque[tuple[list[bytes], Callable[[bytes], bytes]]] = deque()
        self._connection: _Connection | None = None
        self._away_until_ms = 0.0

    def send(self, words: list[bytes], model: Callable[[bytes], bytes]) -> None:
        self.expecting.append((words, model))
        self.circuit.waiting.add(words, request(*words), self.circuit.arrival)

    def send_reads(self, words: list[bytes], model: Callable[[bytes], bytes]) -> None:
        """Send a read, up to three times in one packet."""
        count = self._time.random.randint(1, 3)
        if self.circuit.try_reads(request(*words) * count):
            self._workload.unpositioned_reads += count
            self.expecting += [(words, model)] * count
        else:
            for _ in range(count):
                self.send(words, model)

    # --- ports ---

    @property
    def cursor(self) -> int:
        return self._proxy.cursor

    @cursor.setter
    def cursor(self, version: int) -> None:
        self._proxy.cursor = version

    @property
    def now_ms(self) -> float:
        return self._time.now_ms

    def send_to_client(self, *chunks: bytes) -> None:
        proxy = self._proxy
        for reply in b"".join(chunks).split():
            self._workload.replies += 1
            if reply.startswith(MESSAGE):
                self._time.note(self.name, f"gets the message {reply[1:].decode()}")
                proxy.messages.note(proxy.messages.received, reply[1:])
                continue
            words, model = self.expecting.popleft()
            self._time.note(self.name, text := f"{b' '.join(words).decode()} gets {reply.decode()}")
            if reply.startswith(b"-"):
                if reply != DISK_FULL:
                    proxy.fail("a failover is a pause", f"{self.name}: {text}")
            elif (expected := model(reply)) != reply:
                proxy.fail("each command takes effect once and in order", f"{text}, not {expected.decode()}")

    def send_to_leader(self, data: bytes) -> None:
        if self._connection is not None:
            self._connection.send(partial(self._connection.arrive, data))

    def close(self, reason: str) -> None:
        self._time.note(self.name, f"is closed: {reason}")
        if not self._workload.plan.circuit_keep_ms:
            self._proxy.fail("a failover is a pause", f"{self.name} is closed: {reason}")
            return
        self._workload.closures += 1
        self._proxy.end()
        if not self._workload.stopped:
            self._workload.add_proxy()

    # --- links ---

    def maintain_link(self) -> None:
        """Open a link if there is none, or else cut it at random."""
        time, leader, stopped = self._time, self._proxy.leader, self._workload.stopped
        if self._connection is None:
            if leader is not None and leader.up and (stopped or time.now_ms >= self._away_until_ms):
                self._connection = connection = _Connection(leader)
                opening = self.circuit.opening(self._proxy.cluster.cluster_id, self._proxy.epoch)
                epoch, number = int(opening.split()[10]), int(opening.split()[14])
                connection.send(partial(self._open, connection, epoch, number))
        elif self._connection.is_reset:
            self.drop_link()
        elif not stopped and time.chance(POLL_MS / CUT_MS):
            self.drop_link()
            if time.chance(0.15 if self._workload.plan.circuit_keep_ms else 0.02):
                self._away_until_ms = time.now_ms + ABSENCE_MS * time.random.random()
            else:
                self.maintain_link()

    def drop_link(self) -> None:
        """Drop the client's link. What was sent may still arrive, and the node may learn of the end much later."""
        if (connection := self._connection) is not None:
            self._time.note(self.name, "loses its link")
            self._connection = None
            self.circuit.lose_link()
            connection.send(partial(connection.arrive, b""), 300 * self._time.random.random() ** 3)

    def _open(self, connection: _Connection, epoch: int, number: int) -> None:
        """Handle `PROXY OPEN` on the node: accept the link if the node serves in this epoch."""

        def to_proxy(data: bytes) -> None:
            connection.to_proxy.send(partial(self._receive, connection, data))

        if connection.node.serving and not connection.node.is_astray and connection.executor.replica.epoch == epoch:
            connection.link = SimulatedLink(connection.node, self.circuit.id, number, to_proxy)
            self._workload.links.setdefault(connection.executor, []).append(connection.link)
        to_proxy(OK if connection.link else b"")

    def _receive(self, connection: _Connection, data: bytes) -> None:
        if connection is not self._connection or self._proxy.has_ended:
            return
        if data == OK:
            self._time.note(self.name, f"has a link to {connection.node.name}, from position {self.circuit.answered}")
            self._workload.resumptions += self.circuit.has_begun
            self.circuit.opened()
        elif data:
            self.circuit.receive(data)
        else:
            self.drop_link()
