"""Reply encoding. `protocol` is the RESP version, 2 or 3: they differ in nulls, maps, sets and verbatim strings."""

from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING

from retinue.core.events import Outcome, Reason, Result
from retinue.node.limits import StepLimits
from retinue.node.refusals import write_error

if TYPE_CHECKING:
    from retinue.node.node import Node

OK = b"+OK\r\n"
ZERO = b":0\r\n"
ONE = b":1\r\n"
NULLS = {2: b"$-1\r\n", 3: b"_\r\n"}
NO_LIST = {2: b"*-1\r\n", 3: NULLS[3]}

ERROR_BYTE = ord("-")
"""The first byte of an error. Every reply is tested for it, and an index costs less than a slice."""

WRONG_TYPE = "WRONGTYPE Operation against a key holding the wrong kind of value"


class CommandError(Exception):
    """An error reply: its code and message, in Redis's wording."""


class StepTooLarge(CommandError):
    """An error for a step that exceeds a limit.

    Unlike others, it ends a transaction or script, which writes nothing.
    """


def error(text: str) -> bytes:
    """Encode an error reply. Line breaks in its text become spaces."""
    return b"-%b\r\n" % text.translate(_ONE_LINE).encode("utf-8", "surrogateescape")


_ONE_LINE = {ord("\r"): " ", ord("\n"): " "}


def status(text: str) -> bytes:
    """A simple string."""
    return b"+%b\r\n" % text.encode()


def integer(number: int) -> bytes:
    """An integer."""
    return b":%d\r\n" % number


def bulk(value: bytes) -> bytes:
    """A bulk string."""
    return b"$%d\r\n%b\r\n" % (len(value), value)


def text(value: str) -> bytes:
    """A bulk string in UTF-8."""
    return bulk(value.encode())


def array(items: Sequence[bytes]) -> bytes:
    """An array of replies."""
    return b"*%d\r\n%b" % (len(items), b"".join(items))


def push(protocol: int, items: Sequence[bytes]) -> bytes:
    """A push message for a subscriber; an array in RESP2."""
    return b"%b%d\r\n%b" % (b">" if protocol == 3 else b"*", len(items), b"".join(items))


def strings(values: Iterable[str]) -> bytes:
    """An array of bulk strings."""
    return array([text(value) for value in values])


def mapping(protocol: int, replies: Mapping[str, bytes]) -> bytes:
    """A map of replies by name; a flat array in RESP2."""
    items = b"".join([text(name) + reply for name, reply in replies.items()])
    return b"%%%d\r\n%b" % (len(replies), items) if protocol == 3 else b"*%d\r\n%b" % (2 * len(replies), items)


def statuses(protocol: int, words: Sequence[str]) -> bytes:
    """A set of simple strings; an array in RESP2."""
    return b"%b%d\r\n%b" % (b"~" if protocol == 3 else b"*", len(words), b"".join(map(status, words)))


def page(protocol: int, value: str) -> bytes:
    """A verbatim string; a bulk string in RESP2."""
    raw = value.encode()
    return b"=%d\r\ntxt:%b\r\n" % (len(raw) + 4, raw) if protocol == 3 else bulk(raw)


# --- write outcomes as Redis errors ---

LOADING = "LOADING This node is taking over the leadership: retry shortly."
UNKNOWN = "UNKNOWN The write quorum did not acknowledge in time; the write may still take effect."
LOST = "UNKNOWN This node has lost the leadership; the write may still take effect."
CONTENDED = "BUSY Earlier writes were still pending at the deadline: nothing was written, try again."
OUT_OF_MEMORY = (
    "OOM command not allowed when used memory > 'maxmemory'. Nothing was written: delete keys, or raise max_data_bytes "
    "on every node."
)
NO_ROOM_FOR_RESULTS = (
    "OOM command not allowed when used memory > 'maxmemory'. Nothing was written, and jobs stay in their queues until "
    "their results have room: delete keys, such as old results, or raise max_data_bytes on every node."
)
INTERNAL_ERROR = "ERR internal error, see the log of the node"
UNBLOCKED = "UNBLOCKED force unblock from blocking operation, instance state changed (master -> replica?)"


def leader_address(node: Node) -> tuple[str, int] | None:
    """Where the leader serves the Redis protocol; `None` if no leader is known, or if it does not serve it."""
    return None if node.leader_url() is None else node.redis_addresses().get(node.cluster.leader or "")


def reply_too_large(limits: StepLimits, advice: str) -> StepTooLarge:
    """The error for a reply that exceeds its limit."""
    return StepTooLarge(
        f"ERR the reply has more than {limits.reply_bytes} bytes. Nothing was written: {advice}, or "
        "raise entry_limit_bytes on every node."
    )


def shut_out(node: Node) -> str:
    """The error for a read on a node that is shut out, for example because it was removed or replaced.

    Redis uses its code, `MASTERDOWN`, for a replica that serves no stale data.
    """
    return f"MASTERDOWN {node.exclusion.message}"


def read_only(node: Node, why: str = "You can't write against a read only replica.") -> str:
    """The error for a write on a follower, or for another command that needs the leader."""
    address = leader_address(node)
    if node.exclusion.verdict:
        where = node.exclusion.message
    elif address is not None:
        where = f"The leader is {address[0]}:{address[1]}"
    elif (url := node.leader_url()) is not None:
        where = f"The leader does not serve the Redis protocol; its HTTP address is {url}"
    else:
        where = "No leader is known here."
    return f"READONLY {why} {where}"


def refusal(node: Node, result: Result) -> bytes:
    """The error for a write that did not commit, or is not known to have."""
    reason = result.reason
    if result.outcome is Outcome.UNKNOWN:
        return error(LOST if reason is Reason.LEADERSHIP_LOST else UNKNOWN)
    if reason is Reason.NOT_LEADER:
        return error(read_only(node))
    if reason is Reason.RECOVERING:
        return error(LOADING)
    if reason is Reason.EXPIRED:
        return error(CONTENDED)
    if reason is Reason.DATA_LIMIT:
        return error(NO_ROOM_FOR_RESULTS if node.workers.is_paused else OUT_OF_MEMORY)
    if reason is Reason.TOO_LARGE:
        return error(f"ERR {node.limits.entry_error}")
    if reason is Reason.INTERNAL_ERROR:
        return error(INTERNAL_ERROR)
    failure = write_error(result, "", None, node.naming)
    return error(f"{failure.resp_code} {failure.detail}")
