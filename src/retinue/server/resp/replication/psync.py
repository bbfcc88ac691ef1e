"""PSYNC: send an RDB snapshot, then a command stream, to a Redis or Valkey replica.

After `REPLICAOF host port` the replica sends `PSYNC`. It gets all keys as an RDB file, confirms with `REPLCONF ACK`
that it has loaded the file, and then gets each change as commands (`translation.py`). Its acknowledgements count
for no quorum.

Any node can be the source, because only committed changes are sent. There is no partial resynchronization: after a
broken connection the replica starts over.
"""

import asyncio
import logging
import secrets
from typing import TYPE_CHECKING

from retinue.core.keyspace.table import Table, TableReplaced
from retinue.errors import RetinueError
from retinue.server.resp.replication import rdb
from retinue.server.resp.replication.translation import Translator, command

if TYPE_CHECKING:
    from retinue.server.resp.connections.connection import RespConnection

log = logging.getLogger(__name__)

MAX_FULL_SYNCS = 4
"""The limit on concurrent full syncs: for each, this node holds a copy of the key table."""

_PING = command(b"PING")
_FIRST_DATABASE = command(b"SELECT", b"0")


class PsyncReplica:
    """The replication stream to one Redis or Valkey replica."""

    def __init__(self, client: RespConnection, *, with_offset: bool) -> None:
        self._client = client
        self.has_loaded = asyncio.Event()
        """An event that is set when the replica has loaded the RDB file."""
        self.may_send = asyncio.Event()
        """An event that is cleared while the replica does not read (backpressure)."""
        self.may_send.set()
        replica_log = client.node.replica.log
        self._rows = (Table() if client.rdb_without_keys else replica_log.rows).snapshot()
        self._version = replica_log.trusted
        self._head = rdb.GROUPS_HEAD if client.node.replica.trusted_configuration.allows_groups else rdb.HEAD
        self._translator = Translator(client.node.names)
        if with_offset:
            # A random replication id, so that no partial resynchronization can ever continue from this stream.
            client.send_reply(b"+FULLRESYNC %b 0\r\n" % secrets.token_hex(20).encode())
        self._task = client.server.loop.create_task(self._replicate())

    @property
    def holds_table(self) -> bool:
        """Whether this full sync still holds its snapshot of the table, because some keys have not been sent yet."""
        return bool(self._rows)

    def end(self) -> None:
        """Stop sending: the connection is gone."""
        self._task.cancel()
        del self._task  # A cancelled task keeps its frames, which refer back to this object.
        self._translator.release(self._client.view.garbage)

    async def _replicate(self) -> None:
        client = self._client
        log.info("PSYNC replica %s: full sync of %d keys started", client.address, len(self._rows))
        try:
            await self._send_rdb()
            if not client.rdb_only:
                await self.has_loaded.wait()
                log.info("PSYNC replica %s: snapshot loaded, streaming changes", client.address)
                await self._send_changes()
        except (RetinueError, TableReplaced) as error:
            log.warning("PSYNC replica %s needs a new full sync: %s", client.address, error)
        except Exception:
            log.exception("PSYNC replica %s: replication failed", client.address)
        client.end()

    async def _send_rdb(self) -> None:
        eof_marker = secrets.token_hex(20).encode()
        await self._send(b"$EOF:%b\r\n%b" % (eof_marker, self._head))
        translator = None if self._client.rdb_only else self._translator
        for chunk in rdb.rdb_chunks(self._rows.drain(), self._client.node.names, translator):
            await self._send(chunk)
        self._rows = Table().snapshot()
        await self._send(rdb.END + eof_marker)

    async def _send_changes(self) -> None:
        watches = self._client.node.watches
        since = await watches.begin(self._version)
        await self._send(_FIRST_DATABASE)
        with watches.watcher():
            for commands in self._translator.postponed():
                await self._send(commands)
            async for update in watches.follow("", since, db=None):
                for commands in self._translator.translate(update.changes):
                    await self._send(commands or _PING)

    async def _send(self, data: bytes) -> None:
        """Send `data`, yield to other clients, and wait until the replica has read enough."""
        # Bypass the slots: behind a pending reply, the whole stream would pile up in memory.
        self._client.write(data)
        await asyncio.sleep(0)
        await self.may_send.wait()
