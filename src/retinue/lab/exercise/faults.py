"""The faults that solutions of the exercise have, each with its usual cause and its cure."""

from __future__ import annotations

from typing import NamedTuple

from retinue.checking import diagnosis


class Fault(NamedTuple):
    """A fault. One that the exercise does not rule out is only a note."""

    name: str
    cause: str
    cure: str
    is_demanded: bool = True


def _diagnosed(name: str, diagnosed: str) -> Fault:
    fault = diagnosis.NamedFault(diagnosed, "")
    return Fault(name, fault.cause, fault.cure)


WRITES_FAIL = Fault(
    "writes fail",
    "an exception in the write handler, or the leader cannot reach its followers",
    "read the leader's log, and compare the followers' addresses and route with those that the leader uses",
)
LOST_SENDS = _diagnosed("lost sends", diagnosis.LOST_SENDS)
OLD_VALUE_WINS = _diagnosed("old value wins", diagnosis.LAST_ARRIVAL)
DELETE_NOT_SENT = Fault(
    "delete not sent",
    "the delete is applied only on the leader",
    "replicate a delete like a write, with a version and the same quorum",
)
DELETE_COMES_BACK = _diagnosed("delete comes back", diagnosis.RESURRECTED)
FOLLOWER_TAKES_WRITES = Fault(
    "follower takes writes",
    "the write route does not look at the node's role",
    "let a follower refuse clients' writes, or forward them to the leader",
)
ONE_BY_ONE = Fault(
    "sends one by one",
    "the leader calls its followers in a loop, and waits for each",
    "start all sends first, each in its own task or thread, then wait for the quorum",
)
POOL = Fault(
    "sends queue in a pool",
    "a few shared threads or queues sleep the delay, so the sends of concurrent writes wait for each other",
    "give each send its own task or thread, or size the pool for all concurrent writes times all followers",
)
REQUESTS_QUEUE = Fault(
    "requests queue",
    "the leader holds a lock or blocks its event loop while it replicates, or has too few server threads",
    "lock only to store and number the write, and wait for followers without blocking other requests",
)
DELAY_NOT_RANDOM = Fault(
    "delay not random",
    "the delay is constant, or is drawn once for all followers",
    "draw a new delay between the smallest and the largest for each send",
)
DELAY_IN_FOLLOWER = Fault(
    "delay in the follower",
    "the follower sleeps in its replication handler",
    "sleep on the leader, before each send",
)
WAITS_FOR_ALL = Fault(
    "waits for all",
    "the handler gathers all sends, or leaves a `with` block that joins its thread pool",
    "respond at the last confirmation that the quorum needs, and let the other sends finish in the background",
)
WAITS_FOR_TOO_MANY = Fault(
    "waits for too many",
    "the count of confirmations must exceed the quorum, where it should reach it",
    "respond when the confirmations equal the quorum",
)
WAITS_FOR_FIXED = Fault(
    "waits for fixed followers",
    "the handler waits for the followers in the order of its list, not for the fastest",
    "count confirmations as they arrive, from any follower",
)
DEAD_FOLLOWER = Fault(
    "a dead follower fails writes",
    "a failed send counts as one of the awaited responses, or its exception ends the wait",
    "count only confirmations, and fail a write only when the quorum can no longer be reached",
)
LEADER_COUNTED = Fault(
    "leader counted",
    "the leader counts itself as a confirmation",
    "begin the count at 0: the quorum is a number of followers",
)
QUORUM_IGNORED = Fault(
    "quorum ignored",
    "the code reads another variable, or has the quorum as a constant",
    "take the quorum from the variable that the compose file sets",
)
SUCCESS_WITHOUT_QUORUM = Fault(
    "success without quorum",
    "the response does not depend on the number of confirmations, or failed sends count as confirmations",
    "wait for the quorum, and respond with an error such as 503 when it is missed",
)
FAILURE_IN_BODY = Fault(
    "failure only in the body",
    "the handler returns its error without a status, so clients take it for success",
    "respond with an error status such as 503 when the quorum is missed",
)
SHARED_CONTAINER = Fault(
    "followers share a container",
    "one service starts several followers, so none can fail alone",
    "give each follower a service of its own",
)
VERSIONS_RESTART = Fault(
    "versions restart",
    "the leader's version counter lives in memory, so after a restart followers take new writes for old ones",
    "store the counter, or put the leader's start time in front of each version",
    is_demanded=False,
)
FAILED_WRITE_VISIBLE = Fault(
    "failed write is visible",
    "the leader stores a write before it has the quorum",
    "the exercise allows it: say so in your report, or expose a write only once it is confirmed",
    is_demanded=False,
)

FAULTS = {fault.name: fault for fault in tuple(globals().values()) if isinstance(fault, Fault)}
"""All faults by name, in the order of reports."""
