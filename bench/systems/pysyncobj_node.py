"""One PySyncObj node as a process: `pysyncobj_node.py OWN OTHER... [--door PORT]`.

The node with `--door` becomes the leader. It accepts Redis `SET` commands on that port, and can run rounds of writes
itself: it reads one round per line from standard input (JSON with in_flight, seconds, warm_up, value_bytes, keys) and
prints one line of JSON with `taken_us` (each latency after the warm-up), `all` (the number of writes) and `errors`. The
other nodes run until they are stopped.
"""

import contextlib
import json
import random
import select
import socket
import sys
import time
from typing import Any

from pysyncobj import FAIL_REASON, SyncObj, SyncObjConf
from pysyncobj.batteries import ReplDict
from pysyncobj.poller import POLL_EVENT_TYPE

APPEND_PERIOD_S = 0.001
"""The leader's batching period, as PySyncObj's documentation recommends for throughput."""
TICK_S = 0.00025
IDLE_TICK_S = 0.02


def configuration(*, leads: bool) -> Any:
    """In memory, batched, one thread; the first node stands for election long before the others."""
    return SyncObjConf(
        autoTick=False,
        appendEntriesUseBatch=True,
        appendEntriesPeriod=APPEND_PERIOD_S,
        appendEntriesBatchSizeBytes=1 << 20,
        sendBufferSize=1 << 20,
        recvBufferSize=1 << 20,
        raftMinTimeout=0.5 if leads else 5.0,
        raftMaxTimeout=0.6 if leads else 6.0,
        connectionTimeout=10.0,
        connectionRetryTime=0.2,
        logCompactionMinEntries=1_000_000,
        logCompactionMinTime=3600,
        journalFile=None,
        fullDumpFile=None,
    )


class SetServer:
    """A minimal Redis server that replies to each `SET` once it is committed.

    It runs on the node's own thread and poller, which avoids a thread switch, the largest cost that a server could add.
    It parses only `SET`, one at a time per connection, which is what the load generator sends.
    """

    def __init__(self, node: Any, store: Any, port: int) -> None:
        self.poller, self.store = node._poller, store
        self.parts: dict[int, bytes] = {}
        self.clients: dict[int, socket.socket] = {}
        self.listener = socket.create_server(("127.0.0.1", port), backlog=512)
        self.listener.setblocking(False)
        self.poller.subscribe(self.listener.fileno(), self.accept, POLL_EVENT_TYPE.READ)

    def accept(self, _: int, __: int) -> None:
        """Accept a connection."""
        client, _address = self.listener.accept()
        client.setblocking(False)
        client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.clients[client.fileno()] = client
        self.poller.subscribe(client.fileno(), self.receive, POLL_EVENT_TYPE.READ | POLL_EVENT_TYPE.ERROR)

    def receive(self, number: int, _: int) -> None:
        """Read from a client, and start the write once its command is complete."""
        client = self.clients[number]
        try:
            data = client.recv(65536)
        except OSError:
            data = b""
        if not data:
            self.poller.unsubscribe(number)
            del self.clients[number]
            self.parts.pop(number, None)
            client.close()
            return
        request = self.parts.pop(number, b"") + data
        fields = request.split(b"\r\n")
        if len(fields) < 8:
            self.parts[number] = request
            return

        def on_done(_: object, reason: int) -> None:
            reply = b"+OK\r\n" if reason == FAIL_REASON.SUCCESS else b"-FAILED %d\r\n" % reason
            with contextlib.suppress(OSError):
                client.send(reply)

        self.store.set(fields[4], fields[6], callback=on_done)


class Round:
    """A closed loop of writes, with as many in flight as there would be connections."""

    def __init__(self, node: Any, store: Any, parameters: dict[str, Any]) -> None:
        self.node, self.store, self.parameters = node, store, parameters
        self.value = "v" * (parameters["value_bytes"] - 8)
        self.taken_us: list[float] = []
        self.errors: dict[str, int] = {}
        self.number = 0
        self.begin_s = time.monotonic() + parameters["warm_up"]
        self.end_s = self.begin_s + parameters["seconds"]
        self.in_flight = 0

    def write(self) -> None:
        """Start one write."""
        self.number += 1
        key = f"key:{random.randrange(self.parameters['keys']):012d}"
        begun_s = time.monotonic()

        def on_done(_: object, reason: int) -> None:
            now_s = time.monotonic()
            if self.begin_s <= now_s < self.end_s:
                if reason == FAIL_REASON.SUCCESS:
                    self.taken_us.append((now_s - begun_s) * 1e6)
                else:
                    self.errors[str(reason)] = self.errors.get(str(reason), 0) + 1
            self.in_flight -= 1

        self.in_flight += 1
        self.store.set(key, f"{self.number % 100_000_000:08d}{self.value}", callback=on_done)

    def run(self) -> dict[str, Any]:
        """Run the round, and return its result."""
        while time.monotonic() < self.end_s:
            while self.in_flight < self.parameters["in_flight"]:
                self.write()
            self.node.doTick(TICK_S)
        while self.in_flight:
            self.node.doTick(TICK_S)
        return {"taken_us": self.taken_us, "all": self.number, "errors": self.errors}


def serve(own: str, others: list[str], resp_port: int) -> None:
    """Run a follower forever, or run the leader and the requested rounds."""
    store = ReplDict()
    node = SyncObj(own, others, configuration(leads=resp_port > 0), consumers=[store])
    if not resp_port:
        while True:
            node.doTick(IDLE_TICK_S)
    while not (node.isReady() and node._isLeader() and node.hasQuorum):
        node.doTick(IDLE_TICK_S)
    SetServer(node, store, resp_port)
    print("leads", flush=True)
    while parameters := _next_line(node):
        print(json.dumps(Round(node, store, json.loads(parameters)).run()), flush=True)


def _next_line(node: Any) -> str:
    """Read a line from standard input, empty at EOF. The node keeps ticking meanwhile."""
    polled_s = 0.0
    while True:
        node.doTick(TICK_S)
        if (now_s := time.monotonic()) > polled_s + IDLE_TICK_S:
            polled_s = now_s
            if select.select([sys.stdin], [], [], 0)[0]:
                return sys.stdin.readline()


if __name__ == "__main__":
    at = sys.argv.index("--door") if "--door" in sys.argv else len(sys.argv)
    serve(sys.argv[1], sys.argv[2:at], int(sys.argv[at + 1]) if at < len(sys.argv) else 0)
