"""Job records: right after a blocking pop, Celery stores the job in a hash, on another connection.

Its worker drops the job and exits if that write fails. So each pop may have one record however full the store is, and
a job whose record fails for another reason goes back to its queue.
"""

from collections.abc import Sequence

from retinue.core.keyspace.collection import HASH, LIST
from retinue.node.limits import WORKER_BYTES, with_envelope
from retinue.node.writes.batch import PatchContent
from retinue.node.writes.commands import Writes
from retinue.node.writes.jobs.contents import WORKER_KEYS, values_of
from retinue.node.writes.jobs.payloads import MIN_JOB_BYTES
from retinue.node.writes.pop_receipts import HeldReceipt, PopReceipts

NAME_BYTES = 1500
"""The approximate memory of a new collection that holds one name."""

INDEX_BYTES = 7 << 10
"""The bytes that the write of a job's record may add beside the record, such as its hash and an index."""


def claim_record(pop_receipts: PopReceipts, writes: Writes, size_bytes: int) -> bool:
    """Whether these writes do little more than store a job that was just popped, as Celery does in a hash.

    Each pop may have one such write, which a proxy may repeat. If the result is true, these writes are noted as it.
    """
    added_bytes = size_bytes + NAME_BYTES * len(writes)
    for held, job in _recorded_in(pop_receipts, values_of(writes, HASH)):
        if added_bytes <= with_envelope(len(job)) + INDEX_BYTES and held.record_id in (None, _id_of(writes)):
            held.record_id = _id_of(writes)
            return True
    return False


def _id_of(writes: Writes) -> int:
    """A hash of the keys and the fields that the writes change."""
    return hash(tuple((key, *each.patch.changes) if isinstance(each, PatchContent) else key for key, each in writes))


def give_back_recorded(pop_receipts: PopReceipts, requests: Sequence[list[bytes]]) -> None:
    """Put a popped job back into its queue, if a failed transaction's `requests` were to store it in a hash."""
    values = [arguments[-1] for arguments in requests if arguments[0].lower() == b"hset"]
    for held, _ in _recorded_in(pop_receipts, values):
        pop_receipts.give_back_held(held)


def _recorded_in(pop_receipts: PopReceipts, values: Sequence[bytes]) -> list[tuple[HeldReceipt, bytes]]:
    """The pop receipts whose job is inside one of these values, each with that job."""
    if not 0 < len(values) <= WORKER_KEYS:
        return []
    found = []
    for held, popped in pop_receipts.held(max_bytes=max(map(len, values)) + WORKER_BYTES):
        job = popped.elements[0]
        is_job = popped.type == LIST and len(job) >= MIN_JOB_BYTES
        if is_job and any(len(value) <= with_envelope(len(job)) and job in value for value in values):
            found.append((held, job))
    return found
