"""Delay proxies: TCP proxies that add latency between a server and its replicas.

The delays come from a `Network`, as between retinue nodes. Each chunk that the server sends gets its own delay, and
chunks stay in order. Traffic from a replica is not delayed, so a round trip takes one delay.
"""

import asyncio
import time
from contextlib import closing, suppress

from retinue.node.links.delays import DeadlineTimer
from retinue.node.links.network import Network

CHUNK_BYTES = 1 << 16
HOST = "127.0.0.1"


class DelayProxy:
    """Proxy from the server at `to_port` to one `replica`, which must connect to `port`."""

    port: int

    def __init__(self, network: Network, replica: str, to_port: int) -> None:
        self.chunks = 0
        """The number of data chunks forwarded from the server; several writes may share one."""
        self._network = network
        self._replica = replica
        self._to_port = to_port
        self._serving: set[asyncio.Task[None]] = set()

    async def open(self) -> None:
        """Listen at a free port."""
        self._server = await asyncio.start_server(self._serve, HOST, 0)
        self.port = self._server.sockets[0].getsockname()[1]

    async def close(self) -> None:
        """Close all connections and stop listening."""
        self._server.close()
        serving = [*self._serving]
        for task in serving:
            task.cancel()
        await asyncio.gather(*serving, return_exceptions=True)

    async def _serve(self, replica_in: asyncio.StreamReader, replica_out: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None
        self._serving.add(task)
        try:
            with suppress(OSError, asyncio.CancelledError):
                server_in, server_out = await asyncio.open_connection(HOST, self._to_port)
                try:
                    replica, head = await self.recognise(replica_in)
                    server_out.write(head)
                    async with asyncio.TaskGroup() as group:
                        group.create_task(_forward(replica_in, server_out))
                        if replica is None:
                            group.create_task(_forward(server_in, replica_out))
                        else:
                            group.create_task(self._forward_delayed(server_in, replica_out, replica))
                except* OSError, EOFError:
                    pass
                finally:
                    server_out.close()
        finally:
            replica_out.close()
            self._serving.discard(task)

    async def recognise(self, connected: asyncio.StreamReader) -> tuple[str | None, bytes]:
        """Return the name of the replica that has connected, or `None` for no delay, and the bytes read to find out."""
        return self._replica, b""

    def is_data(self, chunk: bytes) -> bool:
        """Whether a chunk from the server gets its own simulated delay. If not, it arrives with the previous chunk."""
        return True

    async def _forward_delayed(self, source: asyncio.StreamReader, sink: asyncio.StreamWriter, replica: str) -> None:
        def deliver(chunks: list[bytes]) -> None:
            if not sink.is_closing():
                sink.writelines(chunks)

        due_s = 0.0
        with closing(DeadlineTimer(asyncio.get_running_loop(), deliver)) as in_flight:
            while chunk := await source.read(CHUNK_BYTES):
                if self.is_data(chunk):
                    self.chunks += 1
                    due_s = max(due_s, time.monotonic() + self._network.draw_delay_ms(replica) / 1000)
                in_flight.schedule([(due_s, chunk)])
        raise ConnectionResetError  # ends the other direction too


async def _forward(source: asyncio.StreamReader, sink: asyncio.StreamWriter) -> None:
    while chunk := await source.read(CHUNK_BYTES):
        sink.write(chunk)
    raise ConnectionResetError
