"""PSYNC: send an RDB snapshot, then a command stream, to a Redis or Valkey replica.

After `REPLICAOF host port` the replica sends `PSYNC`. It gets all keys as an RDB file, confirms with `REPLCONF ACK`
that it has loaded the file, and then gets each change as a command. Its acknowledgements count for no quorum.

Any node can be the source, because only committed changes are sent. There is no partial resynchronization: after a
broken connection the replica starts over.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
from typing import TYPE_CHECKING

from retinue.core.table import Table, TableSnapshot
from retinue.errors import RetinueError
from retinue.resp.replies import array, bulk

if TYPE_CHECKING:
    from collections.abc import Iterator

    from retinue.core.entries import Row
    from retinue.resp.connection import RespConnection

log = logging.getLogger(__name__)

CHUNK_BYTES = 64 << 10

MAX_FULL_SYNCS = 4
"""The limit on concurrent full syncs: for each, this node holds a copy of the key table."""

# Parts of the RDB file. Format version 9 is that of Redis 5, which every later server reads.
_HEAD = b"REDIS0009"
_EXPIRES_MS = b"\xfc"
_STRING = b"\x00"
_END = b"\xff" + bytes(8)  # without a checksum

_PING = array([bulk(b"PING")])
_FIRST_DATABASE = array([bulk(b"SELECT"), bulk(b"0")])


class PsyncReplica:
    """The replication stream to one Redis or Valkey replica."""

    def __init__(self, client: RespConnection, *, with_offset: bool) -> None:
        self._client = client
        self.has_loaded = asyncio.Event()
        """Set when the replica has loaded the RDB file."""
        self.may_send = asyncio.Event()
        """Cleared for backpressure, while the replica does not read."""
        self.may_send.set()
        replica_log = client.node.replica.log
        self._rows = (Table() if client.rdb_without_keys else replica_log.rows).snapshot()
        self._version = replica_log.trusted
        if with_offset:
            # A random replication id, so that no partial resynchronization can ever continue from this stream.
            client.send_reply(b"+FULLRESYNC %b 0\r\n" % secrets.token_hex(20).encode())
        self._task = client.server.loop.create_task(self._replicate())

    @property
    def holds_table(self) -> bool:
        """Whether keys are still to be sent."""
        return bool(self._rows)

    def end(self) -> None:
        """Stop sending: the connection is gone."""
        self._task.cancel()

    async def _replicate(self) -> None:
        client = self._client
        log.info("PSYNC replica %s: full sync of %d keys started", client.address, len(self._rows))
        try:
            await self._send_rdb()
            if not client.rdb_only:
                await self.has_loaded.wait()
                log.info("PSYNC replica %s: snapshot loaded, streaming changes", client.address)
                await self._send_changes()
        except RetinueError as error:
            log.warning("PSYNC replica %s needs a new full sync: %s", client.address, error.detail)
        except Exception:
            log.exception("PSYNC replica %s: replication failed", client.address)
        client.end()

    async def _send_rdb(self) -> None:
        eof_marker = secrets.token_hex(20).encode()
        await self._send(b"$EOF:%b\r\n%b" % (eof_marker, _HEAD))
        for chunk in _rdb_chunks(self._rows):
            await self._send(chunk)
        self._rows = Table().snapshot()
        await self._send(_END + eof_marker)

    async def _send_changes(self) -> None:
        watches = self._client.node.watches
        since = await watches.begin(self._version)
        await self._send(_FIRST_DATABASE)
        with watches.watcher():
            async for update in watches.follow("", since):
                await self._send(b"".join([_command(key, row) for key, row in update.changes]) or _PING)

    async def _send(self, data: bytes) -> None:
        """Send `data`, yield to other clients, and wait until the replica has read enough."""
        # Bypass the slots: behind a pending reply, the whole stream would pile up in memory.
        self._client.write(data)
        await asyncio.sleep(0)
        await self.may_send.wait()


def _rdb_chunks(rows: TableSnapshot) -> Iterator[bytes]:
    """Encode the rows as chunks of the RDB file."""
    parts: list[bytes] = []
    size_bytes = 0
    for key, row in rows.drain():
        raw_key = key.encode()
        if row.expires_ms:
            parts += (_EXPIRES_MS, row.expires_ms.to_bytes(8, "little"))
        parts += (_STRING, _length(raw_key), raw_key, _length(row.value), row.value)
        size_bytes += len(raw_key) + len(row.value) + 3
        if size_bytes > CHUNK_BYTES:
            yield b"".join(parts)
            parts.clear()
            size_bytes = 0
    yield b"".join(parts)


def _length(raw: bytes) -> bytes:
    """The length of a string, in as few bytes as the format allows."""
    size = len(raw)
    if size < 1 << 6:
        return bytes((size,))
    if size < 1 << 14:
        return (size | 1 << 14).to_bytes(2)
    return b"\x80" + size.to_bytes(4)


def _command(key: str, row: Row) -> bytes:
    """The command that replicates this row."""
    if row.deleted:
        return array([bulk(b"DEL"), bulk(key.encode())])
    until = [bulk(b"PXAT"), bulk(b"%d" % row.expires_ms)] if row.expires_ms else []
    return array([bulk(b"SET"), bulk(key.encode()), bulk(row.value), *until])
