"""What the reserve reads in the writes of job libraries: the ids of jobs, the marks of retries, and workers' keys."""

import re
from itertools import islice

MIN_JOB_BYTES = 64
"""The least size at which a popped element counts as a whole job.

A shorter element, such as a job's id, may also occur in a value that is not a stored copy of that job.
"""

_SEARCHED_BYTES = 32 << 10
_CHAIN_IDS = 8

_UUID = re.compile(rb"-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{12}")  # From its first hyphen, for speed.
_FIRST_HYPHEN = 8
_HEX_ID, _HEX_SEARCHED_BYTES = re.compile(rb"[0-9a-f]{24,}"), 512  # Each pop searches for it, and slowly.

# The fields of Celery and dramatiq. Their messages have several UUIDs, and applications may choose other ids.
# Each pop searches for `_OWN_ID`, which begins with a literal because the search would otherwise stop at every quote.
_OWN_ID = re.compile(rb'_id"(?:(?<="correlation_id")|(?<="message_id")): ?"([^"]{1,255})"')
_ANY_ID = re.compile(rb'"(?:correlation|message|task|parent)_id": ?"([^"]{1,255})"')
_RETRY = re.compile(rb'"retries": ?[1-9]\d*, ?"(?:timelimit|traceback)"')

# In a pickle, each of huey's messages is a tuple that begins with its id.
_HUEY_MODULE, _HUEY_HEAD_BYTES = b"huey.registry", 64
_HUEY_ID = re.compile(rb"\(\x8c\$[0-9a-f]{8}(" + _UUID.pattern + rb")")

# A key may have the prefix of its database, or one that the application has chosen.
_WORKER_KEY = re.compile(
    r"rq:(workers?\b|execution:|scheduler-lock:|scheduler:[0-9a-f]{32}|clean_|queue:.*:intermediate:first_seen:)"
    r"|_kombu\.binding\.|unacked_mutex$|:__heartbeats__$"
)
_DIGEST_KEY = re.compile(rb"[0-9a-f]{32}")


def _ends(data: bytes, size_bytes: int = _SEARCHED_BYTES) -> bytes:
    """The first and last `size_bytes` of a job, joined. Libraries put a job's id before or after its arguments."""
    return data if len(data) <= 2 * size_bytes else data[:size_bytes] + data[-size_bytes:]


def chain_ids(job: bytes) -> list[bytes]:
    """The id of a job, then what may be the ids of its successors: dramatiq and huey nest those in the job.

    In the job of an unknown library, the id is the first UUID or run of at least 24 lowercase hexadecimal digits. Only
    the ends of a long job are searched.
    """
    ends = _ends(job)
    if stated := _OWN_ID.findall(ends)[-_CHAIN_IDS:]:
        return [each[_FIRST_HYPHEN:] if _UUID.fullmatch(each, _FIRST_HYPHEN) else each for each in reversed(stated)]
    if _HUEY_MODULE in job[:_HUEY_HEAD_BYTES] and (ids := _HUEY_ID.findall(ends)):
        return ids[:_CHAIN_IDS]
    ids = [found[0] for found in islice(_UUID.finditer(ends), _CHAIN_IDS)]
    if hex_id := _HEX_ID.search(_ends(job, _HEX_SEARCHED_BYTES)):
        return sorted([*ids, hex_id[0]], key=ends.find)
    return ids


def ids_in(data: bytes) -> list[bytes]:
    """Everything in a key or a value that may be the id of a job."""
    ends = _ends(data)
    return _ANY_ID.findall(ends) + _UUID.findall(ends) + _HEX_ID.findall(ends)


def is_retry(job: bytes) -> bool:
    """Whether a job states that it has run before."""
    return _RETRY.search(job) is not None


def is_worker_key(key: str) -> bool:
    """Whether RQ, Celery or dramatiq keeps a worker's registration or lock in this key."""
    return _WORKER_KEY.search(key) is not None


def is_digest_key(key: bytes) -> bool:
    """Whether dramatiq may keep a result in this key, which is a digest of the job's id."""
    return _DIGEST_KEY.fullmatch(key) is not None
