"""What concurrent clients have sent and received, and when."""

import io
import math
import re
import socket
import time
from dataclasses import dataclass, field
from functools import cached_property

from tests.server.resp.sequences import Request
from tests.server.resp.serving import Raw, encoded
from tests.server.resp.test_differential import Reply, parsed

SHARED_KEY = re.compile(rb"\w+@\d+")
"""Only keys of this form are used by more than one client. They are in database 0."""

SUBSCRIBING, UNSUBSCRIBING = (b"SUBSCRIBE", b"PSUBSCRIBE"), (b"UNSUBSCRIBE", b"PUNSUBSCRIBE")
TIMEOUT_S = 60


@dataclass(eq=False)
class Step:
    """A command or a whole transaction. It takes effect at one moment between its two times."""

    requests: list[Request]
    replies: list[Reply] | None = None
    """`None` if the client has not read them."""
    sent_s: float = 0.0
    answered_s: float = math.inf
    rank: int = 0
    """Its place, from 1, among the steps that have left a tag in the journal, and 0 for other steps."""
    follows_failover: bool = False
    """Whether a failover may have begun before its reply."""

    @classmethod
    def parse(cls, text):
        """Semicolons separate the commands of a transaction."""
        return cls([command.encode().split() for command in text.split(";")])

    @cached_property
    def name(self):
        return self.requests[0][0].upper()

    @cached_property
    def shared_keys(self):
        return sorted({word for request in self.requests for word in request[1:] if SHARED_KEY.fullmatch(word[:50])})

    @property
    def changes_subscription(self):
        return self.name in SUBSCRIBING + UNSUBSCRIBING

    def overlaps(self, other):
        return self.sent_s <= other.answered_s and other.sent_s <= self.answered_s

    def __str__(self):
        requests = "; ".join(" ".join(map(shown, request)) for request in self.requests)
        return f"[{self.sent_s:.4f}, {self.answered_s:.4f}] {requests} -> {shown(self.replies)}"


@dataclass(eq=False)
class History:
    """The steps of one connection, and the published messages that it has received."""

    name: str
    protocol: int = 2
    steps: list[Step] = field(default_factory=list)
    messages: list[Reply] = field(default_factory=list)


def shown(value):
    """A word, a reply or a list of replies as a short text."""
    if value is None:
        return "not read"
    if isinstance(value, list):
        return f"[{' '.join(map(shown, value))}]"
    if isinstance(value, tuple):
        return value[0].decode() + shown(value[1])
    return repr(value if len(value) < 100 else b"%b...(%d bytes)...%b" % (value[:30], len(value), value[-50:]))[2:-1]


class Connection(Raw):
    """A connection that records its history. It never reconnects."""

    def __init__(self, port, name, protocol=2, token=""):
        super().__init__(port)
        self.socket.settimeout(TIMEOUT_S)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.history = History(name, protocol)
        greeting = self("HELLO", protocol, *(["AUTH", "default", token] if token else []))
        assert greeting.startswith((b"*", b"%")), f"{name} got {greeting} for HELLO"

    def ask(self, requests):
        """The replies to a pipeline that is no part of the history."""
        self.send(b"".join(encoded(*request) for request in requests))
        return [self._next_reply() for _ in requests]

    def start(self, steps):
        """Send steps as one pipeline."""
        data, now_s = b"".join(encoded(*request) for step in steps for request in step.requests), time.monotonic()
        for step in steps:
            step.sent_s = now_s
        self.history.steps += steps
        self.send(data)

    def run(self, steps):
        """Send steps as one pipeline, and read their replies."""
        self.start(steps)
        for step in steps:
            step.replies = [self._next_reply() for _ in step.requests]
            step.answered_s = time.monotonic()

    def _next_reply(self):
        while True:
            raw = self.reply()
            assert raw, f"the server has closed the connection of {self.history.name}"
            _, content = parsed(io.BytesIO(b"*" + raw[1:] if raw.startswith(b">") else raw))
            if content[:1] not in ([(b"$", b"=message")], [(b"$", b"=pmessage")]):
                return raw[:1], content
            self.history.messages.append((raw[:1], content))
