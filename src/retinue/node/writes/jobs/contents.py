"""What the writes of one command contain, and what they do to their keys."""

from collections.abc import Iterator
from itertools import chain, islice
from typing import NamedTuple

from retinue.core.entries import CollectionRow, RichValue
from retinue.core.keyspace.collection import HASH, LIST, STREAM
from retinue.core.keyspace.datatypes import Hash, Stream
from retinue.core.keyspace.names import Names
from retinue.core.keyspace.stream_layout import is_group_field
from retinue.core.replica import Replica
from retinue.node.writes.batch import PatchContent
from retinue.node.writes.commands import Writes
from retinue.node.writes.jobs.payloads import is_digest_key, is_worker_key

WORKER_KEYS = 16
"""The most keys that one command, transaction or script of a job worker changes."""


class WriteEffect(NamedTuple):
    """What the writes of a command do to their keys: which types grow, and whether elements or groups change."""

    grown: set[int]
    """The types of the keys without a TTL that get more elements; 0 for a string."""
    has_removed: bool
    changes_group: bool


def effect_of(writes: Writes, replica: Replica) -> WriteEffect:
    """What these writes would do to the data of a replica."""
    grown, has_removed = set(), False
    for key, content in writes:
        if content is None:
            has_removed |= isinstance(replica.read_local(key), CollectionRow)
            continue
        patch = content.patch if isinstance(content, PatchContent) else None
        added = 1 if patch is None else patch.collection.count - patch.base.count
        has_removed |= added < 0
        if added > 0 and not (isinstance(content, RichValue) and content.expires_ms):
            grown.add(0 if patch is None else patch.base.type)
    return WriteEffect(grown, has_removed, any(_changes_group(content) for _, content in writes))


def _changes_group(content: object) -> bool:
    """Whether this content is a patch that changes a consumer group of a stream.

    A patch that writes a whole stream anew does not count.
    """
    if not isinstance(content, PatchContent) or content.encoding != STREAM:
        return False
    is_copy = content.patch.is_fresh and Stream(content.patch.collection).length > 0
    return not is_copy and any(map(is_group_field, content.patch.changes))


def has_worker_key(writes: Writes) -> bool:
    """Whether the writes change the registration or the lock of a known worker."""
    return any(is_worker_key(key) for key, _ in writes[:WORKER_KEYS])


def changes_running_rq_job(writes: Writes) -> bool:
    """Whether the writes change a job that RQ has started, whatever id the application has chosen for it."""
    for key, content in writes[:WORKER_KEYS]:
        if "rq:job:" in key and isinstance(content, PatchContent) and content.encoding == HASH:
            status = Hash(content.patch.base).get_or(b"status", b"")
            if status == b"started":
                return True
    return False


def is_dramatiq_result(writes: Writes, names: Names) -> bool:
    """Whether the writes look like a result of dramatiq.

    That is a list of one element with a TTL, whose key has a digest of the job's id.
    """
    name, content = writes[0]
    if len(writes) > 1 or not isinstance(content, PatchContent) or not is_digest_key(names.key_of(name)):
        return False
    return content.encoding == LIST and content.expires_ms > 0 and content.patch.collection.count == 1


def values_of(writes: Writes, *types: int) -> list[bytes]:
    """What the writes put into collections of these types."""
    patches = [each.patch for _, each in writes if isinstance(each, PatchContent) and each.encoding in types]
    return [value for patch in patches for value in patch.changes.values() if value]


def parts_of(writes: Writes) -> Iterator[bytes]:
    """Yield the first keys of the writes, and their values or first elements, to be searched for job ids."""
    for key, content in writes[:WORKER_KEYS]:
        parts: list[object] = [key]
        if isinstance(content, PatchContent):
            parts += chain.from_iterable(islice(content.patch.changes.items(), WORKER_KEYS))
        else:
            parts.append(content.value if isinstance(content, RichValue) else content)
        for part in parts:
            if isinstance(part, str | bytes):
                yield part.encode() if isinstance(part, str) else part
