"""Cutting a client's requests into rounds, each of which can be sent again if its replies are lost.

*A blocking command travels alone.* When it is woken, it runs outside the order of its connection's other writes. This
rule has a mutant in `lab/simulator/circuit_mutants.py`.
"""

from collections import deque
from enum import Flag, auto

import msgspec

from retinue.server.resp.commands import COMMANDS
from retinue.server.resp.protocol.frames import ROUND_BYTES
from retinue.server.resp.protocol.parser import whole_requests
from retinue.tokens import Role

ROUND_REQUESTS = 1000
REQUEST_OVERHEAD_BYTES = 200
READS_BYTES = 64 << 10
"""The most input that is sent as reads without positions. More input at once goes in rounds, even if it only reads."""

_NAME_END = 32
"""The number of bytes at the start of a request within which the name of any read command ends."""


class RequestKind(Flag):
    """The properties of a request that decide whether it may share a round, and whether it may be sent again."""

    NEUTRAL = 0
    """The request changes no data, and its reply depends on none."""
    READS = auto()
    """The request may get another reply if it runs again."""
    WRITES = auto()
    ALONE = auto()
    BLOCKS = auto()
    SUBSCRIBES = auto()
    UNRECORDED = auto()
    """The leader keeps no record of the request's effect, as with `CLIENT KILL`, so it cannot be sent again."""


_NEUTRAL = RequestKind.NEUTRAL  # Each access to an enum member costs a lookup.
_BLOCKING_POP = RequestKind.WRITES | RequestKind.ALONE | RequestKind.BLOCKS
_EXCEPTIONS = {
    "ping echo select discard unwatch": RequestKind.NEUTRAL,
    "multi": RequestKind.WRITES,  # A round should rather end before a transaction than within it.
    "exec": RequestKind.WRITES | RequestKind.READS,
    "auth hello reset quit": RequestKind.ALONE,
    "subscribe psubscribe": RequestKind.ALONE | RequestKind.SUBSCRIBES,
    "blpop brpop blmpop blmove brpoplpush bzpopmin bzpopmax bzmpop xreadgroup": _BLOCKING_POP,
    "xread wait waitaof": RequestKind.ALONE | RequestKind.BLOCKS,
    "flushall flushdb": RequestKind.WRITES | RequestKind.ALONE,
}
KINDS = {
    name: RequestKind.WRITES if each.role is Role.WRITE or each.may_write else RequestKind.READS
    for name, each in COMMANDS.items()
}
KINDS |= {name.encode(): kind for names, kind in _EXCEPTIONS.items() for name in names.split()}

_UNKNOWN = _BLOCKING_POP
"""The kind of an unknown command: the most cautious one, because a node of a later release may know the command."""

_KEY_READS = {name for name, each in COMMANDS.items() if each.reads_keyspace and KINDS[name] is RequestKind.READS}
_KEY_READS |= {name.upper() for name in _KEY_READS}
"""The names of the commands that only read keys. They neither block nor change the client's state."""

_NOT_QUEUED = {name for name, each in COMMANDS.items() if not each.queued} - {b"multi"}


class Arrival(msgspec.Struct, frozen=True):
    """The state of the proxy at the time when a request reached it."""

    cursor: int
    """The newest committed version that the proxy knew of when the request arrived."""
    outages: int
    """How many times the request's circuit had lost its link and got a new one when the request arrived."""


class RedisRequest(msgspec.Struct, frozen=True):
    """A request of a client."""

    encoded: bytes
    name: bytes
    kind: RequestKind
    is_in_transaction: bool
    """Whether `MULTI` is open after this request."""
    arrival: Arrival


def count_reads(data: bytes) -> int:
    """The number of requests in this input if all are whole and only read keys, and otherwise 0."""
    first_lines = data[:_NAME_END].split(b"\r\n")
    if len(first_lines) < 3 or first_lines[2] not in _KEY_READS:  # This spares most other input a second parse.
        return 0
    requests = whole_requests(data, READS_BYTES) or []
    for arguments in requests:
        if arguments[0] not in _KEY_READS:
            return 0
    return len(requests)


class Rounds:
    """The requests of one client that have not been sent."""

    def __init__(self) -> None:
        self.requests: deque[RedisRequest] = deque()
        self.size_bytes = 0
        self._is_in_transaction = False

    @property
    def is_full(self) -> bool:
        """Whether enough requests wait to fill the next round."""
        return len(self.requests) >= ROUND_REQUESTS or self.size_bytes >= ROUND_BYTES

    @property
    def needs_horizons(self) -> bool:
        """Whether one of the requests that have not been sent writes or subscribes.

        To resume such a request on another link, the cluster must have stored its horizons (`node/writes/circuits.py`).
        """
        return any(each.kind & (RequestKind.WRITES | RequestKind.SUBSCRIBES) for each in self.requests)

    def add(self, arguments: list[bytes], encoded: bytes, arrival: Arrival) -> None:
        """Add a request. Whether it opens or ends a transaction follows from its words, whatever its reply is."""
        name, is_bare = arguments[0].lower(), len(arguments) == 1
        kind = _NEUTRAL if self._is_in_transaction and name not in _NOT_QUEUED else self.kind_of(name)
        if name == b"client" and b"".join(arguments[1:2]).lower() == b"kill":
            kind = (
                RequestKind.ALONE | RequestKind.UNRECORDED
            )  # On the next leader, its id or address means another client.
        elif name == b"multi" and is_bare:
            self._is_in_transaction = True
        elif name == b"exec" or (is_bare and name in (b"discard", b"reset")):
            self._is_in_transaction = False
        self.requests.append(RedisRequest(encoded, name, kind, self._is_in_transaction, arrival))
        self.size_bytes += len(encoded) + REQUEST_OVERHEAD_BYTES

    def kind_of(self, name: bytes) -> RequestKind:
        """The kind of a request that is not queued for `EXEC`."""
        return KINDS.get(name, _UNKNOWN)

    def take(self) -> list[RedisRequest]:
        """Remove and return the requests of the next round."""
        requests, left_bytes = self.requests, self.size_bytes - ROUND_BYTES
        if len(requests) == 1:  # Most clients wait for each reply, and the loop below would take just this request.
            self.size_bytes = 0
            return [requests.pop()]
        taken: list[RedisRequest] = []
        while requests and len(taken) < ROUND_REQUESTS and self.size_bytes > left_bytes:
            kind = requests[0].kind
            if taken and kind is not _NEUTRAL and RequestKind.ALONE in kind:
                break
            if taken and len(requests[0].encoded) > ROUND_BYTES:
                break
            taken.append(requests.popleft())
            self.size_bytes -= len(taken[-1].encoded) + REQUEST_OVERHEAD_BYTES
            if kind is not _NEUTRAL and RequestKind.ALONE in kind:
                break
        return taken
