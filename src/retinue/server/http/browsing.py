"""Routes of the data view: pages of previews, one key on this node, its whole value, and the keyspace.

Class names and docstrings are published in `/openapi.json`.
"""

from typing import TYPE_CHECKING, Annotated, Literal

from msgspec import UNSET, Meta, Struct

from retinue.errors import BadRequest
from retinue.node.status import contents, keyspace, previews
from retinue.plumbing import clock
from retinue.server.feed.canvas import PAINTED
from retinue.server.http.lists import PAGE_DEFAULT
from retinue.server.http.live import abilities
from retinue.server.http.responses import JsonResponse, Response
from retinue.server.http.schemas import PAGE_LIMIT, Count, DatabaseQuery, Maybe, NodeRole

if TYPE_CHECKING:
    from retinue.server.http.requests import NodeRequest

LONGEST_LISTS = 5

Escaped = Annotated[str, Meta(description="As in a preview: `\\\\` is a backslash, and `\\xNN` a byte.")]


class PreviewsQuery(DatabaseQuery):
    """Options of a page of previews."""

    prefix: Maybe[Escaped] = UNSET
    after: Maybe[Escaped] = UNSET
    limit: Maybe[Annotated[int, Meta(ge=1, le=PAGE_LIMIT)]] = UNSET
    canvas: Maybe[Annotated[Literal[0, 1], Meta(description="0: leave out the live page's picture.")]] = UNSET


class ReplicasQuery(DatabaseQuery):
    """The key to compare, if any."""

    key: Maybe[Escaped] = UNSET


class ValueQuery(DatabaseQuery, kw_only=True):
    """The key to read, and the page of its value."""

    key: Escaped
    start: Maybe[contents.Position] = UNSET
    groups: Maybe[Annotated[Literal[0, 1], Meta(description="1: the consumer groups of a stream.")]] = UNSET
    row: Maybe[contents.Position] = UNSET
    column: Maybe[Annotated[int, Meta(ge=0, description="With `row`: the cell to read as a string.")]] = UNSET


class ReplicaReport(Struct):
    """What one node has of a key, how far its log is, and how many commands it has received since its start."""

    node: str
    role: NodeRole
    epoch: Count
    trusted: Annotated[Count, Meta(description="It has all versions up to this one, and knows them to be committed.")]
    last_version: Count
    epoch_starts: Annotated[list[tuple[Count, Count]], Meta(description="Its last epochs, with their first versions.")]
    is_stale: Annotated[bool, Meta(description="Whether it may lack writes for longer than replication takes.")]
    contiguous: Annotated[
        dict[str, Count], Meta(description="On the leader: the version up to which each follower has all entries.")
    ]
    uptime_s: float
    http_commands: Annotated[Count, Meta(description="Requests that read or write keys.")]
    redis_commands: Count
    may_write: Annotated[bool, Meta(description="Whether the token of this request, if one is needed, allows writes.")]
    item: Annotated[previews.Preview | None, Meta(description="Its newest value; null if it has none.")]
    committed: Annotated[bool, Meta(description="Whether this node knows that to be committed.")]
    uncommitted: Annotated[
        previews.LogPosition | None, Meta(description="If it does not: the write or deletion of the key.")
    ]
    holders: Annotated[list[str], Meta(description="On the leader: the followers that have acknowledged it.")]


class ReplicaReports(Struct):
    """A node sends its own report. The dashboard sends one for each node."""

    nodes: list[ReplicaReport]


class ListLength(Struct):
    """A list, with its key as in a preview."""

    db: Count
    key: str
    length: Count


class Keyspace(Struct):
    """What kinds of keys a node has."""

    keys: Annotated[list[Count], Meta(description="The number of keys in each database, from 0 on.")]
    canvas_keys: Annotated[Count, Meta(description="How many keys of database 0 are the live page's picture.")]
    lists: Annotated[list[ListLength], Meta(description="The longest lists, the longest first.")]


async def list_previews(request: NodeRequest) -> Response:
    """List all kinds of keys in order, each with the beginning of its value as text."""
    query = request.query(PreviewsQuery)
    without = frozenset[str]() if query.get("canvas", 1) else PAINTED.keys()
    prefix, limit = query.get("prefix", ""), query.get("limit", PAGE_DEFAULT)
    return JsonResponse(await previews.page(request.node, request.db, prefix, query.get("after"), limit, without))


async def replicas(request: NodeRequest) -> Response:
    """Get the preview of one key on this node, and this node's count of commands."""
    node, app, key = request.node, request.app, request.query(ReplicasQuery).get("key")
    copy = previews.KeyCopy(None, False, None, []) if key is None else await previews.local(node, request.db, key)
    report = ReplicaReport(
        node=node.name,
        role=node.role,
        epoch=node.cluster.epoch,
        trusted=node.cluster.trusted,
        last_version=node.cluster.last_version,
        epoch_starts=previews.epoch_starts(node),
        is_stale=node.cluster.is_stale,
        contiguous={each.name: each.contiguous for each in node.cluster.followers()},
        uptime_s=round(clock.node_s() - node.started_s, 3),
        http_commands=app.http_commands(),
        redis_commands=app.redis_commands(),
        may_write="write" in abilities(request),
        **copy._asdict(),
    )
    return JsonResponse(ReplicaReports([report]))


async def read_value(request: NodeRequest) -> Response:
    """Get a page of the whole value of one key on this node, as text."""
    query = request.query(ValueQuery)
    if "key" not in query:
        raise BadRequest("The key is missing: add ?key=KEY.")
    cell = (int(query["row"]), query.get("column", 0)) if "row" in query else None
    part = contents.Part(int(query.get("start", 0)), bool(query.get("groups")), cell)
    return JsonResponse(await contents.page(request.node, request.db, query["key"], part))


async def describe_keyspace(request: NodeRequest) -> Response:
    """Get the number of keys in each database, and the longest lists."""
    node, names = request.node, request.node.names
    node.refuse_if_shut_out()
    longest = await request.app.longest_lists.find(LONGEST_LISTS)
    lists = [ListLength(names.number_of(name), previews.key_text(names, name), length) for name, length in longest]
    return JsonResponse(Keyspace(keyspace.counts(node), keyspace.count_among(node, PAINTED), lists))
