"""What the reserve reads in the messages of job libraries: the ids of jobs, and whether a job is a retry."""

from __future__ import annotations

import re

_SEARCHED_BYTES = 4096

_UUID = re.compile(rb"-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{12}")  # From its first hyphen, for speed.
_FIRST_HYPHEN = 8

# The fields of Celery and dramatiq. Their messages have several UUIDs, and applications may choose other ids.
_OWN_ID = re.compile(rb'"(?:correlation|message)_id": ?"([^"]{1,255})"')
_ANY_ID = re.compile(rb'"(?:correlation|message|task|parent)_id": ?"([^"]{1,255})"')
_RETRY = re.compile(rb'"retries": ?[1-9]\d*, ?"(?:timelimit|traceback)"')


def _ends(data: bytes) -> bytes:
    """Libraries put a job's id before or after its arguments."""
    return data if len(data) <= 2 * _SEARCHED_BYTES else data[:_SEARCHED_BYTES] + data[-_SEARCHED_BYTES:]


def id_of(job: bytes) -> bytes | None:
    """The id that a job states, else its first UUID. Its result, its retry and its successors have it too."""
    ends = _ends(job)
    if stated := _OWN_ID.findall(ends):
        job_id: bytes = stated[-1]  # An earlier one is among the arguments.
        return job_id[_FIRST_HYPHEN:] if _UUID.fullmatch(job_id, _FIRST_HYPHEN) else job_id
    found = _UUID.search(ends)
    return found[0] if found else None


def ids_in(data: bytes) -> list[bytes]:
    """Everything in a key or a value that may be the id of a job."""
    ends = _ends(data)
    return _ANY_ID.findall(ends) + _UUID.findall(ends)


def is_retry(job: bytes) -> bool:
    """Whether a job states that it has run before."""
    return _RETRY.search(job) is not None
