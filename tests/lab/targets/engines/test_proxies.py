"""The proxies between a primary of another engine and its replicas."""

import asyncio
import time
from contextlib import closing

from retinue.lab.targets.engines.proxies import HOST, DelayProxy
from tests.lab.engines import at_distances
from tests.waiting import in_loop


@in_loop
async def test_chunks_arrive_in_order_and_never_early() -> None:
    accepted: asyncio.Queue[asyncio.StreamWriter] = asyncio.Queue()
    server = await asyncio.start_server(lambda _, writer: accepted.put_nowait(writer), HOST, 0)
    proxy = DelayProxy(at_distances([(2, 2.4)]), "replica1", server.sockets[0].getsockname()[1])
    await proxy.open()
    replica, replica_out = await asyncio.open_connection(HOST, proxy.port)
    with closing(server), closing(replica_out), closing(await accepted.get()) as primary:
        taken_ms = []
        for _ in range(30):
            begun_s = time.monotonic()
            first = asyncio.create_task(replica.readexactly(1))
            sent = bytearray()
            while not first.done():
                sent.append(len(sent) % 256)
                primary.write(sent[-1:])
                await asyncio.sleep(0)
            taken_ms.append((time.monotonic() - begun_s) * 1000)
            assert first.result() + await replica.readexactly(len(sent) - 1) == sent
        await proxy.close()
    assert min(taken_ms) >= 2
