"""Watch route: committed changes as server-sent events.

Each change is a `put` or `delete` event. All keys of a batch share one version, and only the last event of a version
has an `id`. So a client that reconnects with `Last-Event-ID` resumes after a whole version. An `id` without an event is
a bookmark: nothing else has happened up to that version.
"""

from collections.abc import AsyncGenerator
from typing import TYPE_CHECKING

import msgspec

from retinue.core.keyspace.collection import HASH
from retinue.errors import BadRequest, NotServing, RetinueError
from retinue.node.versions import check_cluster
from retinue.server.http.collections import type_of
from retinue.server.http.left_out import why_no_text
from retinue.server.http.responses import Response, encode_json
from retinue.server.http.schemas import ChangeAnswer, Since, WatchQuery
from retinue.server.http.streams import error_event, event_stream
from retinue.server.http.values import json_from_stored
from retinue.tokens import Role

if TYPE_CHECKING:
    from retinue.core.entries import Row
    from retinue.node.watches import WatchUpdate
    from retinue.server.http.requests import NodeRequest


async def watch(request: NodeRequest) -> Response:
    """Watch keys: stream their changes as server-sent events."""
    query = request.query(WatchQuery)
    node, prefix = request.node, query.get("prefix", "")
    if "cluster" in query:
        check_cluster(node.cluster, query["cluster"])
    if (since := _last_event(request, query.get("since"))) is not None:
        since = node.watches.position_in_history(prefix, since)
    since = await node.watches.begin(since)
    events = _events(request, prefix, since, node.cluster.cluster_id)
    return event_stream(request, events, node.watches.watcher())


def _last_event(request: NodeRequest, since: int | None) -> int | None:
    """The version to resume after. `Last-Event-ID` overrides `since`, which a browser resends unchanged."""
    header = request.headers.get(b"last-event-id")
    if not header:
        return since
    try:
        return msgspec.convert(header.decode("latin-1"), Since, strict=False)
    except msgspec.ValidationError:
        raise BadRequest("Last-Event-ID must be the id of an event, which is a version such as 42.") from None


async def _events(request: NodeRequest, prefix: str, since: int, cluster: str) -> AsyncGenerator[bytes]:
    """Stream changes until the node stops, the watch fails, or the token is revoked.

    A partitioned node would send bookmarks for ever, so it ends a watch that has become idle. `cluster` is the id in
    the response headers. A node that joins later sends it as a field of the stream.
    """
    has_begun = False
    try:
        async for update in request.node.watches.follow(prefix, since, request.db):
            request.app.guard.check_role(Role.READ, request)
            if not cluster and (cluster := request.node.cluster.cluster_id):
                yield b"cluster: %b\n\n" % cluster.encode()
            if update.left_out:
                yield b"left_out: %b\n\n" % why_no_text(request.node, update.left_out).encode()
            yield _encoded(update)
            if update.is_stale_notice:
                yield b"stale: true\n\n"
            elif has_begun and not update.changes and request.node.cluster.has_lost_leader:
                raise NotServing("This node has lost contact with a leader that can write: watch another node.")
            has_begun = True
    except RetinueError as error:
        yield error_event(error)


def _encoded(update: WatchUpdate) -> bytes:
    if not update.changes:
        return b"id: %d\n\n" % update.version
    lines: list[bytes] = []
    following = [row.version for _, row in update.changes[1:]]
    for (key, row), next_version in zip(update.changes, [*following, None], strict=True):
        if row.version != next_version:
            lines.append(b"id: %d\n" % row.version)
        lines.append(
            b"event: %b\ndata: %b\n\n" % (b"delete" if row.deleted else b"put", encode_json(_change(key, row)))
        )
    return b"".join(lines)


def _change(key: str, row: Row) -> ChangeAnswer:
    if row.deleted:
        return ChangeAnswer(key, row.version, row.epoch)
    if row.encoding >= HASH:
        return ChangeAnswer(key, row.version, row.epoch, expires_ms=row.expires_ms or msgspec.UNSET, type=type_of(row))
    value, encoding = json_from_stored(row.value, row.encoding)
    return ChangeAnswer(key, row.version, row.epoch, value, encoding, row.expires_ms or msgspec.UNSET)
