"""Routes of the data view: pages of previews, one key on this node, and the databases with the longest lists.

Class names and docstrings are published in `/openapi.json`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Literal

from msgspec import UNSET, Meta, Struct

from retinue import clock
from retinue.http.lists import PAGE_DEFAULT
from retinue.http.responses import JsonResponse
from retinue.http.schemas import PAGE_LIMIT, Count, DatabaseQuery, Maybe, NodeRole
from retinue.live.canvas import PAINTED
from retinue.node.status import keyspace, previews

if TYPE_CHECKING:
    from starlette.responses import Response

    from retinue.http.requests import NodeRequest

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


class ReplicaReport(Struct):
    """What one node has of a key, and how many commands it has received since its start."""

    node: str
    role: NodeRole
    epoch: Count
    uptime_s: float
    http_commands: Annotated[Count, Meta(description="Requests that read or write keys.")]
    redis_commands: Count
    item: Annotated[previews.Preview | None, Meta(description="Its newest value; null if it has none.")]
    committed: Annotated[bool, Meta(description="Whether this node knows that to be committed.")]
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
    item, committed, holders = (None, False, []) if key is None else await previews.local(node, request.db, key)
    report = ReplicaReport(
        node=node.name,
        role=node.role,
        epoch=node.cluster.epoch,
        uptime_s=round(clock.node_s() - node.started_s, 3),
        http_commands=app.http_commands(),
        redis_commands=app.redis_commands(),
        item=item,
        committed=committed,
        holders=holders,
    )
    return JsonResponse(ReplicaReports([report]))


async def describe_keyspace(request: NodeRequest) -> Response:
    """Get the number of keys in each database, and the longest lists."""
    node, names = request.node, request.node.names
    node.refuse_if_shut_out()
    longest = await request.app.longest_lists.find(LONGEST_LISTS)
    lists = [ListLength(names.number_of(name), previews.key_text(names, name), length) for name, length in longest]
    return JsonResponse(Keyspace(keyspace.counts(node), keyspace.count_among(node, PAINTED), lists))
