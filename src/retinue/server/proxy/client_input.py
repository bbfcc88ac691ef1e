"""The input of a client, on its way from bytes to the requests of its circuit."""

import sys
from collections import deque

from retinue.server.proxy.circuit import Circuit
from retinue.server.proxy.rounds import Arrival
from retinue.server.resp.protocol import frames
from retinue.server.resp.protocol.parser import BULK_MAX, RequestParser, first_line, whole_requests

_LINE_BYTES = 256


class ClientInput:
    """The unparsed input of one client. Each chunk keeps its `Arrival`, because it may be parsed much later."""

    def __init__(self) -> None:
        self.parser = RequestParser(BULK_MAX, sys.maxsize)
        self.unparsed_bytes = 0
        self._chunks: deque[tuple[bytes | memoryview, Arrival]] = deque()

    @property
    def is_empty(self) -> bool:
        """Whether no input is buffered, so that the next chunk begins a request."""
        return not (self._chunks or self.parser.buffered_bytes or self.parser.error)

    def add(self, data: bytes, arrival: Arrival) -> None:
        """Append a chunk."""
        self._chunks.append((data, arrival))
        self.unparsed_bytes += len(data)

    def move(self, cursor: int) -> None:
        """Set the `Arrival.cursor` of all buffered input to this version of a cluster that the proxy has just found."""
        self._chunks = deque((data, Arrival(cursor, arrival.outages)) for data, arrival in self._chunks)

    def take(self) -> bytes:
        """Remove all input without parsing it."""
        chunks, self._chunks, self.unparsed_bytes = self._chunks, deque(), 0
        return b"".join(data for data, _ in chunks)

    def parse(self, circuit: Circuit) -> bool:
        """Parse some input into the circuit. False if there is none, or it has to wait.

        An unauthenticated client has the limits of a node. Each of its requests may lift them, so the next one waits.
        """
        parser = self.parser
        parser.unauthenticated = not circuit.is_authenticated
        if not self._chunks or circuit.waiting.is_full or (parser.unauthenticated and circuit.has_requests):
            return False
        data, arrival = self._chunks.popleft()
        if parser.unauthenticated:
            whole = memoryview(data)
            data = first_line(whole, _LINE_BYTES, parser.missing_bytes)
            if rest := whole[len(data) :]:
                self._chunks.appendleft((rest, arrival))
        self.unparsed_bytes -= len(data)
        for arguments, encoded in self._requests(bytes(data)):
            circuit.waiting.add(arguments, encoded, arrival)
        return True

    def _requests(self, data: bytes) -> list[tuple[list[bytes], bytes]]:
        """The arguments and the encoding of each request that a chunk completes."""
        parser = self.parser
        whole = None if parser.unauthenticated or parser.buffered_bytes or parser.error else whole_requests(data)
        if whole is not None and len(whole) == 1:
            return [(whole[0], data)]
        return [(arguments, frames.request(*arguments)) for arguments in whole or parser.feed(data)]
