"""Backup route: the whole state at one version, streamed in the format of `retinue.server.backup.format`."""

import logging
from collections.abc import AsyncGenerator, Generator, Iterator
from typing import TYPE_CHECKING

from retinue.client.exchange import JSON_LINES
from retinue.client.session import version_of
from retinue.core.keyspace.collection import HASH
from retinue.core.keyspace.table import TableReplaced
from retinue.node.listings import next_page
from retinue.server.backup.format import Encoder
from retinue.server.http.responses import Response
from retinue.server.http.schemas import BackupQuery
from retinue.server.http.streams import streamed

if TYPE_CHECKING:
    from retinue.core.entries import Row
    from retinue.node.admin.backups import BackupState
    from retinue.server.http.requests import NodeRequest

log = logging.getLogger(__name__)

SLICE_ROWS = 256
CHUNK_BYTES = 128 << 10


async def backup(request: NodeRequest) -> Response:
    """Get a backup: all keys at one version, as JSON lines with a checksum."""
    query = request.query(BackupQuery)
    is_strong, min_version = query.get("read") != "local", version_of(query.get("min_version", ""))
    state = await request.node.backups.take(strong=is_strong, min_version=min_version)
    return await streamed(request, _chunks(request, state), JSON_LINES)


async def _chunks(request: NodeRequest, state: BackupState) -> AsyncGenerator[bytes]:
    node, connection, encoder = request.node, request.connection, Encoder(request.node.names)
    parts, label = _parts(encoder, state), node.label_of(node.name)
    yield encoder.header(
        state.cluster_id,
        state.version,
        state.taken_ms,
        node.name,
        label,
        has_collections=state.has_collections,
        has_databases=state.has_databases,
        has_counters=state.has_counters,
        nodes=len(node.members),
    )
    try:
        while not connection.is_closing and (chunk := await node.tasks.run(_next_chunk(parts))):
            yield chunk
    except TableReplaced:
        log.warning("A backup was aborted, because this node installed a snapshot: take it again.")
        connection.close()  # Closing keeps the client from taking the response for complete.
        return
    yield encoder.trailer()
    if not connection.is_closing:
        await node.backups.record(state)


def _parts(encoder: Encoder, state: BackupState) -> Iterator[bytes]:
    """Yield the encoded records of a backup, in parts that each take one slice of a task."""
    rows = state.rows.drain()
    while page := next_page(_up_to_collection(rows), SLICE_ROWS):
        parts = encoder.parts(item for item in page if state.is_alive(*item))
        del page  # A collection's row would keep all later changes in memory, for as long as the client takes.
        yield from parts


def _up_to_collection(rows: Iterator[tuple[str, Row]]) -> Iterator[tuple[str, Row]]:
    """Yield the next rows, up to and including the first collection: one slice must not copy several collections."""
    for item in rows:
        yield item
        if item[1].encoding >= HASH:
            return


def _next_chunk(parts: Iterator[bytes]) -> Generator[None, None, bytes]:
    """A task that returns the next chunk of the backup, or an empty one after the last row."""
    taken, size_bytes = [], 0
    while size_bytes < CHUNK_BYTES and (part := next(parts, None)) is not None:
        taken.append(part)
        size_bytes += len(part)
        yield
    return b"".join(taken)
