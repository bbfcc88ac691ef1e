"""The input of a connection on its way from bytes to requests."""

from collections import deque
from typing import TYPE_CHECKING

from retinue.node.limits import ITEM_BYTES, StepLimits
from retinue.server.resp.protocol.parser import RequestParser, first_chunk, first_line

if TYPE_CHECKING:
    from retinue.server.resp.server import RespServer

CHUNK_BYTES, PEEK_BYTES = 8 << 10, 256
"""How much input is parsed at once: normally, and while the connection may start no write.

The second amount is smaller, because parsed requests take ten times the memory.
"""

UNTRACKED_BYTES = 256 << 10
"""The input in flight above which the server checks its limit on all buffers."""

NO_INPUT = memoryview(b"")


class RequestBuffer:
    """The requests that one client has sent, parsed or not, and that have not started yet."""

    __slots__ = ("_client_id", "_server", "backlog", "in_flight_bytes", "is_rewound", "parser", "unparsed")

    def __init__(self, server: RespServer, client_id: int) -> None:
        self._server, self._client_id = server, client_id
        self.unparsed = NO_INPUT
        """Input that is not parsed yet, because it waits for the scheduler to give the connection a turn."""
        self.parser = RequestParser(server.node.limits.argument_bytes, server.node.limits.request_bytes)
        self.backlog: deque[list[bytes]] = deque()
        """Parsed requests that have not started, in order."""
        self.in_flight_bytes = 0
        """Bytes parsed for the requests in flight; an upper bound, reset when none is left."""
        self.is_rewound = False
        """Whether commands of the current pipeline were taken out of the lane to start again later (`rewind.py`).

        That happens only once in a pipeline, because the statistics count each start of a command.
        """

    def parse(self, size_bytes: int) -> None:
        """Parse about `size_bytes` of the unparsed input, and add its requests to the backlog."""
        parser, limits = self.parser, self._server.node.limits
        if parser.unauthenticated:  # Each request may be an `AUTH`, which changes the limits of the next one.
            chunk = first_line(self.unparsed, PEEK_BYTES, parser.missing_bytes)
        else:
            chunk = first_chunk(self.unparsed, size_bytes, parser.missing_bytes)
        self.consume(len(chunk))
        parser.bulk_limit, parser.request_limit = limits.argument_bytes, limits.request_bytes
        self.backlog += parser.feed(chunk)

    def consume(self, size_bytes: int) -> None:
        """Remove the first `size_bytes` from the unparsed input, and add them to `in_flight_bytes`."""
        self.unparsed = self.unparsed[size_bytes:] or NO_INPUT
        if self._client_id in self._server.spools and not self.unparsed:
            self.unparsed = memoryview(self._server.spools.take(self._client_id))
        self.in_flight_bytes += size_bytes
        if self.in_flight_bytes > UNTRACKED_BYTES:
            self._server.track_buffered(size_bytes)

    def clear(self) -> None:
        """Drop all input."""
        self.backlog.clear()
        self.unparsed = NO_INPUT
        while self._client_id in self._server.spools:
            self._server.spools.take(self._client_id)


class Spools(dict[int, deque[bytes]]):
    """Input that is read ahead from clients that do not read their replies yet, by client id.

    Most libraries send a whole pipeline before they read. If the node stopped reading too, each would wait for the
    other. All spools together may take half of a step's memory limit.
    """

    def __init__(self, limits: StepLimits) -> None:
        super().__init__()
        self._limits = limits
        self._size_bytes = 0

    @property
    def has_room(self) -> bool:
        """Whether the input of all clients here takes less than half of a step's memory, so more may be read ahead."""
        return 2 * self._size_bytes < self._limits.step_bytes

    def add(self, client_id: int, chunk: bytes) -> None:
        """Append a chunk."""
        self.setdefault(client_id, deque()).append(chunk)
        self._size_bytes += len(chunk) + ITEM_BYTES

    def take(self, client_id: int) -> bytes:
        """Remove the first chunk of a connection that has one."""
        chunk = self[client_id].popleft()
        self._size_bytes -= len(chunk) + ITEM_BYTES
        if not self[client_id]:
            del self[client_id]
        return chunk
