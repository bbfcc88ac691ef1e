"""The proxy's own circuit on a link to a node in this process, so that a test can lose frames."""

from contextlib import ExitStack, closing
from unittest import mock

from retinue.core.events import DiskLow
from retinue.core.keyspace.names import RECORDS_PREFIX
from retinue.server.proxy.circuit import Circuit
from retinue.server.resp.protocol import frames
from tests.server.resp.serving import Raw, encoded
from tests.serving import Nodes
from tests.waiting import wait_until

ID = b"circuit-of-a-test"


class Leader(ExitStack):
    """A leader without followers, on a clock that the test advances."""

    def __init__(self, host, folder):
        super().__init__()
        self.host, self.nodes = host, Nodes(host, folder, followers=(), write_quorum=0)
        self.callback(self.nodes.stop)
        self.start()

    @property
    def node(self):
        return self.nodes.node(0)

    def start(self, **settings):
        self.nodes.start(0, **settings)
        self.nodes.wait_for(0)

    def restart(self, **settings):
        self.nodes.stop()
        self.start(**settings)

    def connect(self):
        return self.enter_context(closing(Raw(self.nodes[0].resp.port)))

    def stored(self, prefix):
        async def find():
            return self.node.replica.log.rows.internal_rows(prefix)

        return self.host.run(find())

    def set_disk_low(self, is_low):
        self.enter_context(mock.patch("shutil.disk_usage", return_value=mock.Mock(free=0 if is_low else 1 << 50)))

        async def post():
            self.node.driver.post(DiskLow(is_low))

        self.host.run(post())
        wait_until(lambda: self.nodes[0].resp.sentinel_events.is_leading != is_low)

    def pass_time_until(self, condition, step_ms):
        wait_until(lambda: self.host.pass_time(step_ms / 1000) or condition())


class Client:
    """The ports of a circuit."""

    cursor = now_ms = 0

    def __init__(self, leader, id_=ID):
        self.leader, self.circuit = leader, Circuit(id_, self)
        self.output, self.reason = b"", None
        self.connect()

    def opening(self):
        return self.circuit.opening(self.leader.node.cluster.cluster_id, self.leader.node.cluster.epoch)

    def connect(self):
        """Open a link, and return what the client has got once all its requests have replies."""
        self.open_link()
        return self.receive()

    def open_link(self):
        self.link = self.leader.connect()
        self.link.send(self.opening())
        assert self.link.line() == b"+OK"
        self.circuit.opened()

    def ask(self, text):
        self.send(text)
        return self.receive()

    def send(self, text):
        for words in (each.encode().split() for each in text.split(";")):
            self.circuit.waiting.add(words, encoded(*words), self.circuit.arrival)
        self.circuit.advance()

    def read(self):
        data = self.link.some()
        assert data, "the link was cut"
        return data

    def receive(self):
        while self.reason is None and (self.circuit.has_requests or not self.circuit.is_ready):
            self.circuit.receive(self.read())
        output, self.output = self.output, b""
        return " ".join(output.decode().split())

    def lose_replies(self, text):
        """Run these commands, and lose the frame with their replies."""
        self.send(text)
        reader = frames.ProxyFrameReader(frames.TO_PROXY)
        while not any(isinstance(header, frames.Replies) for header, _, _ in reader.feed(self.link.read(1))):
            pass

    def lose_link(self):
        self.link.close()
        self.circuit.lose_link()
        wait_until(lambda: RECORDS_PREFIX + self.circuit.id.decode() not in self.leader.node.circuits.attached)

    def send_to_leader(self, data):
        self.link.send(data)

    def send_to_client(self, *chunks):
        self.output += b"".join(chunks)

    def close(self, reason):
        self.reason = reason
