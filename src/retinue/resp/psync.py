"""Servers of Redis or Valkey that copy this node: what it tells them after `REPLICAOF host port` there.

Such a server asks with `PSYNC`. It gets every key as a file in the format of Redis (RDB), says with `REPLCONF ACK` that
it has read the file, and is then told each change as a command. It acknowledges nothing that counts for a quorum.

Any node can be copied, because only what is committed is told. After a broken connection the copy begins anew.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
from typing import TYPE_CHECKING

from retinue.core.table import Table
from retinue.errors import RetinueError
from retinue.resp.replies import array, bulk

if TYPE_CHECKING:
    from collections.abc import Iterator

    from retinue.core.entries import Row
    from retinue.resp.connection import RespConnection

log = logging.getLogger(__name__)

PIECE_BYTES = 64 << 10

MOST_AT_ONCE = 4
"""How many servers may get the keys at the same time: for each this node holds a copy of the table of keys."""

# Parts of the file. Version 9 of the format is that of Redis 5, which every later server reads.
_HEAD = b"REDIS0009"
_EXPIRES_MS = b"\xfc"
_STRING = b"\x00"
_END = b"\xff" + bytes(8)  # without a checksum

_PING = array([bulk(b"PING")])
_FIRST_DATABASE = array([bulk(b"SELECT"), bulk(b"0")])


class PsyncReplica:
    """The server of Redis or Valkey behind a connection. `has_loaded` is set when it has read the file."""

    def __init__(self, client: RespConnection, *, with_offset: bool) -> None:
        self._client = client
        self.has_loaded = asyncio.Event()
        self.may_send = asyncio.Event()
        self.may_send.set()
        replica_log = client.node.replica.log
        # A copy of the table: what is written later does not change it.
        self._rows = Table({}) if client.rdb_without_keys else replica_log.rows.copy()
        self._version = replica_log.trusted
        if with_offset:
            # A history of its own: no other server, and not this one later, can go on in the middle of it.
            client.answer(b"+FULLRESYNC %b 0\r\n" % secrets.token_hex(20).encode())
        self._telling = client.server.loop.create_task(self._tell())

    @property
    def holds_table(self) -> bool:
        """Whether keys are still to be sent."""
        return bool(self._rows)

    def end(self) -> None:
        """The connection is gone."""
        self._telling.cancel()

    async def _tell(self) -> None:
        client = self._client
        log.info("the server at %s copies this node: %d keys", client.address, len(self._rows))
        try:
            await self._send_file()
            if not client.rdb_only:
                await self.has_loaded.wait()
                log.info("the server at %s has the keys, and is told all changes from now on", client.address)
                await self._send_changes()
        except RetinueError as error:
            log.warning("the server at %s must copy this node anew: %s", client.address, error.detail)
        except Exception:
            log.exception("the server at %s cannot copy this node", client.address)
        client.end()

    async def _send_file(self) -> None:
        mark = secrets.token_hex(20).encode()
        await self._send(b"$EOF:%b\r\n%b" % (mark, _HEAD))
        for piece in _in_pieces(self._rows):
            await self._send(piece)
        self._rows = Table({})
        await self._send(_END + mark)

    async def _send_changes(self) -> None:
        watches = self._client.node.watches
        since = await watches.begin(self._version)
        await self._send(_FIRST_DATABASE)
        with watches.watcher():
            async for told in watches.follow("", since):
                await self._send(b"".join([_command(key, row) for key, row in told.changes]) or _PING)

    async def _send(self, data: bytes) -> None:
        """Send on when the server has read enough of what came before. Other clients have their turn in between."""
        # At once: behind a reply that is still due, all of it would wait in memory.
        self._client.write(data)
        await asyncio.sleep(0)
        await self.may_send.wait()


def _in_pieces(rows: Table) -> Iterator[bytes]:
    """The keys with their values as they stand in the file."""
    parts: list[bytes] = []
    size_bytes = 0
    for key, row in rows.items():
        raw_key = key.encode()
        if row.expires_ms:
            parts += (_EXPIRES_MS, row.expires_ms.to_bytes(8, "little"))
        parts += (_STRING, _length(raw_key), raw_key, _length(row.value), row.value)
        size_bytes += len(raw_key) + len(row.value) + 3
        if size_bytes > PIECE_BYTES:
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
    """The command that makes this row of a key."""
    if row.deleted:
        return array([bulk(b"DEL"), bulk(key.encode())])
    until = [bulk(b"PXAT"), bulk(b"%d" % row.expires_ms)] if row.expires_ms else []
    return array([bulk(b"SET"), bulk(key.encode()), bulk(row.value), *until])
