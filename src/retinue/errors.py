"""The exceptions of retinue, each with its HTTP status, RESP error code, exit code and write outcome.

`outcome` is what a client may conclude about its write. `not_written` is definite, so a retry is safe. `unknown` means
that the write may have been applied, or may still be. `None` means that the error is not about a write.

The docstrings of the classes are published in docs/reference/errors.md.
"""

import re
from collections.abc import Mapping
from functools import lru_cache
from typing import ClassVar

NOT_WRITTEN = "not_written"
UNKNOWN = "unknown"

EXIT_DONE = 0
EXIT_FAILED = 1
EXIT_USAGE = 2
EXIT_NOT_FOUND = 3
EXIT_NOT_WRITTEN = 4
EXIT_UNKNOWN = 6
EXIT_VIOLATION = 7
EXIT_UNDECIDED = 8


class RetinueError(Exception):
    """The base class of all errors reported to a user.

    `detail` is a short message with the cause and the remedy. `fields` has the further fields of the HTTP response
    (`key`, `version`, `acks`, `required_quorum`, `leader`, ...). The keyword `retry_after_s` is not stored in `fields`:
    it is a retry hint in whole seconds, or `None`.
    """

    status: ClassVar[int] = 500
    """The HTTP status."""
    title: ClassVar[str] = "Internal error"
    subtype: ClassVar[str | None] = None
    """The name that tells this error apart from its base class, if both have the same problem type."""
    resp_code: ClassVar[str] = "ERR"
    """The first word of the error reply in the Redis protocol."""
    exit_code: ClassVar[int] = EXIT_FAILED
    """The exit code of the `retinue` command."""
    outcome: ClassVar[str | None] = None
    """`NOT_WRITTEN`, `UNKNOWN`, or `None` if the error is not about a write."""
    default_retry_after_s: ClassVar[int | None] = None

    def __init__(self, detail: str, **fields: object) -> None:
        super().__init__(detail)
        hint = fields.pop("retry_after_s", self.default_retry_after_s)
        self.retry_after_s = hint if isinstance(hint, int) else None
        self.detail = detail
        self.fields = fields

    @classmethod
    def problem_type(cls) -> str:
        """The stable identifier of this kind of error, such as `urn:retinue:no-quorum`."""
        words = re.sub(r"(?<=[a-z])(?=[A-Z])", "-", cls.__name__)
        return f"urn:retinue:{words.lower()}"

    def problem(self) -> dict[str, object]:
        """The body of the `application/problem+json` response."""
        body: dict[str, object] = {
            "type": self.problem_type(),
            "title": self.title,
            "status": self.status,
            "detail": self.detail,
            "error": self.detail,
        }
        if self.subtype is not None:
            body["subtype"] = self.subtype
        if self.outcome is not None:
            body["outcome"] = self.outcome
        return body | self.fields


# --- invalid requests: nothing was changed ---


class BadRequest(RetinueError):
    """The request is malformed: a missing field, invalid JSON or a bad parameter."""

    status = 400
    title = "Bad request"
    exit_code = EXIT_USAGE


class RequestTimeout(BadRequest):
    """The client did not finish sending its request in time."""

    status = 408
    title = "Request not finished"


class InvalidValue(BadRequest):
    """The request is well-formed, but a value in it is not allowed."""

    status = 422
    title = "Value not allowed"


class Unauthorized(RetinueError):
    """The token is missing or unknown."""

    status = 401
    title = "Token needed"
    resp_code = "NOAUTH"


class Forbidden(RetinueError):
    """The token lacks the required role, or the request is cross-origin."""

    status = 403
    title = "Not allowed"
    resp_code = "NOPERM"


class NotLeader(RetinueError):
    """A follower received a request that needs the leader. `fields["leader"]` is the leader's address, if known."""

    status = 403
    title = "Not the leader"
    resp_code = "READONLY"
    exit_code = EXIT_NOT_WRITTEN
    outcome = NOT_WRITTEN


class NotFollower(RetinueError):
    """An entry to replicate was sent to the leader."""

    status = 403
    title = "Not a follower"
    outcome = NOT_WRITTEN


class NotFound(RetinueError):
    """The path does not exist."""

    status = 404
    title = "Not found"
    exit_code = EXIT_NOT_FOUND


class KeyNotFound(NotFound):
    """The key does not exist. A delete that raises this wrote nothing."""

    title = "Key not found"


class MethodNotAllowed(RetinueError):
    """The path does not support this method."""

    status = 405
    title = "Method not allowed"
    exit_code = EXIT_USAGE


class Conflict(RetinueError):
    """The request conflicts with the current state, such as another change that is in progress."""

    status = 409
    title = "Conflict"
    outcome = NOT_WRITTEN


class WindowExceeded(Conflict):
    """A replicated version is too far ahead of this node's log."""

    title = "Version beyond the window"


class SettingsConflict(Conflict):
    """Valid settings conflict with each other or with those in effect. `outcome` reports whether any was changed."""

    title = "Settings exclude each other"
    exit_code = EXIT_USAGE


class WrongType(Conflict):
    """The value has another type than the request needs, as when `incr` finds text, or `type=` does not fit."""

    title = "Wrong type"
    resp_code = "WRONGTYPE"


class CollectionTooLarge(Conflict):
    """A collection exceeds the limit of one HTTP response. `fields["version"]` is its version."""

    title = "Collection too large to read"


class Compacted(RetinueError):
    """The node cannot give the changes that a watch or a listing needs, only those after `fields["floor"]`."""

    status = 410
    title = "History gone"


class ConditionFailed(RetinueError):
    """A condition on the key `fields["key"]` failed. `fields["current"]` is its version, 0 if it does not exist."""

    status = 412
    title = "Condition failed"
    outcome = NOT_WRITTEN


class TooLarge(RetinueError):
    """A value, batch or request body exceeds its limit."""

    status = 413
    title = "Too large"
    exit_code = EXIT_USAGE
    outcome = NOT_WRITTEN


class UnsupportedMediaType(RetinueError):
    """The path does not accept the body's content type."""

    status = 415
    title = "Unsupported media type"
    exit_code = EXIT_USAGE


class Misdirected(RetinueError):
    """The `Host` header does not name this node. Add the name to `allowed_hosts`."""

    status = 421
    title = "Wrong host"


class OtherDirectory(Misdirected):
    """The `Retinue-Directory` header does not name the directory of this node's local cluster."""

    title = "Node of another directory"
    outcome = NOT_WRITTEN


class RequestIdReused(InvalidValue):
    """A write with this request id has taken effect, as `fields["version"]`. This request differs from it."""

    title = "Idempotency key used before"
    outcome = NOT_WRITTEN


class HeadersTooLarge(RetinueError):
    """The request headers exceed their limit."""

    status = 431
    title = "Headers too large"
    exit_code = EXIT_USAGE


# --- the cluster is temporarily unavailable ---


class Overloaded(RetinueError):
    """A limit on pending requests, connections, buffers or readers was reached. Nothing was written."""

    status = 429
    title = "Overloaded"
    resp_code = "BUSY"
    outcome = NOT_WRITTEN
    default_retry_after_s = 1


class NotServing(RetinueError):
    """The node is not serving yet: it is starting, recovering or in quarantine."""

    status = 503
    title = "Not serving"
    resp_code = "LOADING"
    exit_code = EXIT_NOT_WRITTEN
    outcome = NOT_WRITTEN
    default_retry_after_s = 1


class Unreachable(RetinueError):
    """The request did not reach a node, or the response to a read was lost."""

    status = 503
    title = "Node not reachable"
    exit_code = EXIT_NOT_WRITTEN
    outcome = NOT_WRITTEN
    default_retry_after_s = 1


class NoQuorum(RetinueError):
    """Fewer followers are reachable than the write quorum requires. No version was assigned."""

    status = 503
    title = "No quorum"
    resp_code = "NOREPLICAS"
    exit_code = EXIT_NOT_WRITTEN
    outcome = NOT_WRITTEN
    default_retry_after_s = 1


class NoLeader(RetinueError):
    """No leader is currently serving."""

    status = 503
    title = "No leader"
    resp_code = "MASTERDOWN"
    exit_code = EXIT_NOT_WRITTEN
    outcome = NOT_WRITTEN
    default_retry_after_s = 1


class DiskLowError(RetinueError):
    """The disk is nearly full. Writes are refused before a version is assigned; reads still work."""

    status = 503
    title = "Disk nearly full"
    resp_code = "MISCONF"
    exit_code = EXIT_NOT_WRITTEN
    outcome = NOT_WRITTEN
    default_retry_after_s = 5


class DataLimitReached(RetinueError):
    """The write would take the data above `max_data_bytes`. Delete keys, or raise the limit on every node."""

    status = 507
    title = "Data limit reached"
    resp_code = "OOM"
    exit_code = EXIT_NOT_WRITTEN
    outcome = NOT_WRITTEN


class RequestIdLimitReached(DataLimitReached):
    """There is no room to remember a new request id. Lower `request_id_ttl_s`, or raise `max_data_bytes`."""

    title = "Request id limit reached"


class QuorumTimeout(RetinueError):
    """The outcome is unknown: the write timed out or its response was lost. It may be applied, now or later."""

    status = 504
    title = "Outcome unknown"
    resp_code = "UNKNOWN"
    exit_code = EXIT_UNKNOWN
    outcome = UNKNOWN

    @property
    def request_id(self) -> str:
        """The id with which to repeat the write of a Python client; empty for other requests."""
        return str(self.fields.get("request_id", ""))


# --- locks of the Python client ---


class LockError(RetinueError):
    """A lock cannot be used as requested: it is not held, its client is closed, or its TTL is too short."""

    status = 409
    title = "Lock not usable"


class LockTimeout(LockError):
    """Another client held the lock until the timeout, or the lock's key has a value without a TTL."""

    title = "Lock not acquired"


class LockLost(LockError):
    """The lock expired or was taken away before its release, so another holder may have had it."""

    title = "Lock lost"


# --- local failures ---


class SettingsError(RetinueError):
    """A setting is invalid. The message has its name, its value and the remedy."""

    title = "Setting not allowed"
    exit_code = EXIT_USAGE


class StorageError(RetinueError):
    """The store failed."""

    title = "Storage failed"


class DataDirError(StorageError):
    """The data directory cannot be used: not writable, locked by another process, foreign, or damaged."""

    title = "Data directory not usable"
    exit_code = EXIT_USAGE


class StoreDamaged(DataDirError):
    """The files of a data directory are damaged."""

    subtype = "store-damaged"

    @classmethod
    def problem_type(cls) -> str:
        """The type of `DataDirError`, by which scripts already know a damaged store."""
        return DataDirError.problem_type()


class DiskFull(StorageError):
    """A commit ran out of disk space and was rolled back. It may be retried."""

    title = "Disk full"


class SyncFailed(StorageError):
    """An fsync failed. It is unknown what is durable, so the node must stop."""

    title = "Sync failed"


class ClusterError(RetinueError):
    """The local cluster could not be started, stopped or reached."""

    title = "Cluster failed"


def _all_errors(root: type[RetinueError]) -> list[type[RetinueError]]:
    kinds = [root]
    for child in root.__subclasses__():
        kinds.extend(_all_errors(child))
    return kinds


@lru_cache(128)
def _class_of(status: int, problem_type: str, subtype: str) -> type[RetinueError]:
    """The exception class for an HTTP error response with this status, problem type and subtype.

    The result is cached, because a missing key or a failed condition is an everyday response.
    """
    kinds = _all_errors(RetinueError)
    named = [kind for kind in kinds if kind.problem_type() == problem_type]
    exact = [kind for kind in named if (kind.subtype or "") == subtype]
    same_status = [kind for kind in kinds if kind.status == status]
    return (exact or named or same_status or [RetinueError])[0]


def from_problem(status: int, problem: Mapping[str, object]) -> RetinueError:
    """Rebuild the error of an HTTP response: by its `type`, else as the most general error with that status."""
    kind = _class_of(status, str(problem.get("type")), str(problem.get("subtype", "")))
    detail = problem.get("detail") or problem.get("error") or f"The node returned HTTP status {status}."
    known = ("type", "subtype", "title", "status", "detail", "error", "outcome")
    return kind(str(detail), **{name: value for name, value in problem.items() if name not in known})
