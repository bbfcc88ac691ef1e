"""The other end of a peer connection, driven frame by frame. It checks nothing, so it hides no check of a real node."""

import asyncio
from collections import deque
from contextlib import asynccontextmanager, suppress

from retinue.node.links.frames import FrameReader, encode_frame
from retinue.node.links.handshake import HANDSHAKE_LIMIT_BYTES, decode_handshake
from tests.waiting import WAIT_TIMEOUT_S, until


class End:
    def __init__(self, reader, writer):
        self._reader, self._writer = reader, writer
        self._frames, self._payloads = FrameReader(HANDSHAKE_LIMIT_BYTES), deque()

    def send(self, *frames):
        """Send these frames in one write."""
        self._writer.write(b"".join(map(encode_frame, frames)))

    async def receive(self):
        """The next handshake frame; `None` once the node has closed the connection."""
        with suppress(ConnectionError):
            while not self._payloads and (data := await asyncio.wait_for(self._reader.read(1 << 16), WAIT_TIMEOUT_S)):
                self._payloads += map(bytes, self._frames.feed(data))
        return decode_handshake(self._payloads.popleft()) if self._payloads else None

    def close(self):
        self._writer.transport.abort()


@asynccontextmanager
async def dialing(node):
    """A connection to the peer port of a node, and its challenge."""
    end = End(*await asyncio.open_connection("127.0.0.1", node.peers.port))
    try:
        yield end, await end.receive()
    finally:
        end.close()


@asynccontextmanager
async def accepting():
    """The address of a peer port, and a function that waits for its next connection."""
    ends, taken = [], []

    async def accept():
        await until(lambda: len(ends) > len(taken), "the node dials")
        taken.append(ends[len(taken)])
        return taken[-1]

    server = await asyncio.start_server(lambda *streams: ends.append(End(*streams)), "127.0.0.1", 0)
    try:
        yield f"127.0.0.1:{server.sockets[0].getsockname()[1]}", accept
    finally:
        server.close()
        for end in ends:
            end.close()
