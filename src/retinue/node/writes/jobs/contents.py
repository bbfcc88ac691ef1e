"""What the writes of one command contain, and what they do to their keys."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain, islice
from typing import NamedTuple

from retinue.core.collection import STREAM, Patch
from retinue.core.datatypes import Stream
from retinue.core.datatypes.groups import count_groups
from retinue.core.entries import CollectionRow, RichValue
from retinue.core.replica import Replica
from retinue.core.streams import ID_BYTES, is_group_field
from retinue.node.writes.batch import PatchContent
from retinue.node.writes.commands import Writes

WORKER_KEYS = 16
"""A worker's step changes at most so many keys."""

NAME_BYTES = 1500
"""What a new collection with a name in it takes."""


class Effect(NamedTuple):
    """What the writes of a command do."""

    grown: set[int]
    """The types of the keys without a TTL that get more elements; 0 for a string."""
    has_removed: bool
    has_ttl: bool


def effect_of(writes: Writes, replica: Replica) -> Effect:
    """What these writes would do to the data of a replica."""
    grown, has_removed, has_ttl = set(), False, False
    for key, content in writes:
        if content is None:
            has_removed |= isinstance(replica.read_local(key), CollectionRow)
            continue
        patch = content.patch if isinstance(content, PatchContent) else None
        added = 1 if patch is None else patch.collection.count - patch.base.count
        has_removed |= added < 0
        if isinstance(content, RichValue) and content.expires_ms:
            has_ttl = True
        elif added > 0:
            grown.add(0 if patch is None else patch.base.type)
    return Effect(grown, has_removed, has_ttl)


def group_change(writes: Writes) -> Patch | None:
    """The first patch of a command on a consumer group. A stream that is written again whole is none."""
    for _, content in writes:
        if isinstance(content, PatchContent) and content.encoding == STREAM:
            is_copy = content.patch.is_fresh and Stream(content.patch.collection).length > 0
            if not is_copy and any(map(is_group_field, content.patch.changes)):
                return content.patch
    return None


def adds_group_job(writes: Writes) -> bool:
    """Whether the writes add an entry to a stream that has a consumer group."""
    return any(
        count_groups(Stream(each.patch.collection)) > 0
        and any(len(field) == ID_BYTES and value is not None for field, value in each.patch.changes.items())
        for _, each in writes
        if isinstance(each, PatchContent) and each.encoding == STREAM
    )


def values_of(writes: Writes, type_: int) -> list[bytes]:
    """What the writes put into hashes, or into lists."""
    patches = [each.patch for _, each in writes if isinstance(each, PatchContent) and each.encoding == type_]
    return [value for patch in patches for value in patch.changes.values() if value]


def parts_of(writes: Writes) -> Iterator[bytes]:
    """The first keys, and their values or first elements."""
    for key, content in writes[:WORKER_KEYS]:
        parts: list[object] = [key]
        if isinstance(content, PatchContent):
            parts += chain.from_iterable(islice(content.patch.changes.items(), WORKER_KEYS))
        else:
            parts.append(content.value if isinstance(content, RichValue) else content)
        for part in parts:
            if isinstance(part, str | bytes):
                yield part.encode() if isinstance(part, str) else part
