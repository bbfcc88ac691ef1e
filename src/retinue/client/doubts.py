"""The request ids of one client that are *in doubt*: a write with the id may have taken effect, or still may.

An id stays in doubt until a write with it has a final result: a receipt, or an error that the leader marks as `final`.
Any other refusal of a repeat says nothing about the first attempt, so the caller gets `QuorumTimeout` again.

A program learns an automatic id only from `QuorumTimeout`. So an automatic id that it passes is in doubt in any client,
and need not be remembered. A chosen id is in doubt only in the client that has sent it.
"""

import os

from zlib_ng.zlib_ng import crc32

from retinue.core.request_ids import AUTOMATIC_PREFIX, is_automatic
from retinue.errors import UNKNOWN, QuorumTimeout, RetinueError

CALLS_IN_DOUBT = 10_000
"""The number of ids in doubt that a client remembers exactly."""

_HASHES = 1 << 16


def automatic_id() -> str:
    """A new request id that the cluster remembers only for prompt retries."""
    return AUTOMATIC_PREFIX + os.urandom(12).hex()


def is_final(error: RetinueError) -> bool:
    """Whether an error decides the outcome of the earlier attempts of a write too."""
    return bool(error.fields.get("final"))


def still_unknown(error: RetinueError, **fields: object) -> RetinueError:
    """The error to raise if an attempt fails, while an earlier attempt may have taken effect, or still may."""
    if error.outcome == UNKNOWN or is_final(error):
        return error
    unknown = QuorumTimeout(
        f"An earlier attempt with this request id may still take effect. Of the last attempt alone: {error.detail}",
        **fields,
    )
    unknown.__cause__ = error
    return unknown


class Doubts:
    """The ids in doubt, each with its *call*: the header `Retinue-Call`, which tells the uses of one id apart."""

    def __init__(self) -> None:
        self._calls: dict[str, str] = {}
        self._hashes: set[int] = set()
        """Short hashes of the ids that no longer fit into `_calls`. A chosen id with such a hash counts as in doubt."""

    def is_repeat(self, request_id: str, *, is_own: bool = False) -> bool:
        """Whether a write with this id repeats one that is in doubt. `is_own`: the id is not from the program."""
        if request_id in self._calls:
            return True
        if is_automatic(request_id):
            return not is_own
        return request_id != "" and _hash(request_id) in self._hashes

    def add(self, request_id: str, call: str | None = None) -> str:
        """Put an id in doubt, and return its call. An id that is not in doubt yet gets `call`, or else a new one."""
        calls = self._calls
        if len(calls) >= CALLS_IN_DOUBT:
            for oldest in list(calls)[: CALLS_IN_DOUBT // 10]:
                if not is_automatic(oldest):
                    self._hashes.add(_hash(oldest))
                calls.pop(oldest, None)
        return calls.setdefault(request_id, os.urandom(4).hex() if call is None else call)

    def settle(self, request_id: str) -> None:
        """End the doubt about an id."""
        self._calls.pop(request_id, None)


def _hash(request_id: str) -> int:
    return crc32(request_id.encode()) % _HASHES
