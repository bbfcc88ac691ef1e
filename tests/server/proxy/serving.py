"""A cluster of real processes behind its proxy."""

import os
import signal
import time
from contextlib import ExitStack, closing, contextmanager
from urllib.parse import urlsplit

from retinue import LocalCluster
from retinue.server.resp.protocol.parser import split_line
from tests.server.resp.serving import Raw, encoded
from tests.waiting import wait_until


class Proxied(ExitStack):
    def __init__(self, **settings):
        super().__init__()
        self.cluster = self.enter_context(LocalCluster(3, **settings))

    @property
    def port(self):
        return urlsplit(self.cluster.proxy_url).port

    def connect(self):
        """A connection through the proxy. It never reconnects."""
        conn = self.enter_context(closing(Raw(self.port)))
        assert (conn("AUTH", self.cluster.token) if self.cluster.token else conn("SELECT", 0)) == b"+OK"
        return conn

    def direct(self):
        return self.enter_context(closing(Raw(self.cluster.wait_for_leader().redis_address[1])))

    @contextmanager
    def losing_replies(self):
        """What the block sends reaches the followers, but the leader dies before it hears of that. It starts again."""
        leader = self.cluster.wait_for_leader()
        followers = [node for node in self.cluster.nodes if node is not leader]
        for node in followers:
            wait_until(lambda node=node: status_of(node)["trusted"] == status_of(leader)["trusted"])
        for node in followers:
            os.kill(node.pid, signal.SIGSTOP)
        try:
            yield
            time.sleep(0.25)
            os.kill(leader.pid, signal.SIGSTOP)
        finally:
            for node in followers:
                os.kill(node.pid, signal.SIGCONT)
        time.sleep(0.1)
        leader.kill()
        self.cluster.wait_for_leader()
        leader.start()


def status_of(node):
    with node.client() as client:
        return client.status()


def send(conn, text):
    """Send a pipeline, whose commands are separated by semicolons. Returns their number."""
    requests = [encoded(*split_line(each.encode())) for each in text.split(";")]
    conn.send(b"".join(requests))
    return len(requests)


def read(conn, count):
    """So many replies, as words."""
    return " ".join(b"".join(conn.reply() for _ in range(count)).decode().split())


def ask(conn, text):
    return read(conn, send(conn, text))
