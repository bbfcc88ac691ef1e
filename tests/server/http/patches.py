"""Writes patches of collections, also those that no Redis command would."""

from retinue.core.entries import Change, Kind
from retinue.core.keyspace.collection import Changes, encode_patch
from retinue.node.node import Node


async def put_patch(node: Node, key: str, type_: int, changes: Changes, expires_ms: int = 0) -> int:
    """Replace a key by a collection, and return the version."""
    change = Change(Kind.PUT, key, encode_patch((True, changes)), type_, expires_ms)
    return (await node.write((change,), batch=True)).result.version
