"""The defects that solutions of the exercise have, each with its usual cause and its cure."""

from typing import NamedTuple

from retinue.lab.histories import diagnosis

_SEPARATE = "One leader and five followers run in separate containers."
_ONLY_LEADER = "Only the leader takes writes."
_CONCURRENT = "Every node handles requests concurrently."
_AS_SOON = "A write succeeds as soon as that many followers have confirmed it, whichever they are."
_NOT_BEFORE = "With fewer confirmations it does not succeed; the leader's own copy is no confirmation."
_VARIABLE = "An environment variable sets the write quorum."
_AT_ONCE = "The leader sends each write to all followers at once, and no send waits for another."
_DELAYED = "Before each send, the leader waits for a new random delay between `MIN_DELAY` and `MAX_DELAY`."
_AGREE = (
    "In the end every follower has the leader's data, after every operation that the store offers, deletes included."
)


class Defect(NamedTuple):
    """A defect. One that the exercise does not rule out is only a note."""

    name: str
    expected: str
    """What a solution without this defect does. It is the probe's title wherever the defect was not found."""
    quote: str
    """The sentence of the exercise that the defect breaks; empty for a defect that is only a note."""
    cause: str
    cure: str

    @property
    def is_demanded(self) -> bool:
        """Whether the exercise rules this defect out."""
        return bool(self.quote)


def _diagnosed(name: str, expected: str, diagnosed: str) -> Defect:
    defect = diagnosis.NamedDefect(diagnosed, "")
    return Defect(name, expected, _AGREE, defect.cause, defect.cure)


WRITES_FAIL = Defect(
    "writes fail",
    "writes succeed",
    _AS_SOON,
    "an exception in the write handler, the leader cannot reach its followers, or they refuse an overtaken write",
    "read the leader's log, check the followers' addresses and route, and let a follower confirm a write that it "
    "ignores as old",
)
LOST_SENDS = _diagnosed("lost sends", "every follower gets every write", diagnosis.LOST_SENDS)
OLD_VALUE_WINS = _diagnosed("old value wins", "replicas agree after concurrent writes", diagnosis.LAST_ARRIVAL)
DELETE_NOT_SENT = Defect(
    "delete not sent",
    "deletes reach the followers",
    _AGREE,
    "the delete is applied only on the leader",
    "replicate a delete like a write, with a version and the same quorum",
)
DELETE_COMES_BACK = _diagnosed("delete comes back", "deleted keys stay deleted", diagnosis.RESURRECTED)
FOLLOWER_TAKES_WRITES = Defect(
    "follower takes writes",
    "only the leader takes writes",
    _ONLY_LEADER,
    "the write route does not look at the node's role",
    "let a follower refuse clients' writes, or forward them to the leader",
)
ONE_BY_ONE = Defect(
    "sends one by one",
    "the sends of a write are concurrent",
    _AT_ONCE,
    "the leader calls its followers in a loop, and waits for each",
    "start all sends first, each in its own task or thread, then wait for the quorum",
)
POOL = Defect(
    "sends queue in a pool",
    "the sends of different writes are concurrent",
    _AT_ONCE,
    "a few shared threads or queues sleep the delay, so the sends of concurrent writes wait for each other",
    "give each send its own task or thread",
)
REQUESTS_QUEUE = Defect(
    "requests queue",
    "the leader handles requests concurrently",
    _CONCURRENT,
    "the leader holds a lock or blocks its event loop while it replicates, or has too few server threads",
    "lock only to store and number the write, and wait for followers without blocking other requests",
)
DELAY_NOT_RANDOM = Defect(
    "delay not random",
    "each send has its own random delay",
    _DELAYED,
    "the delay is constant, or is drawn once for all followers",
    "draw a new delay between the smallest and the largest for each send",
)
DELAY_IN_FOLLOWER = Defect(
    "delay in the follower",
    "the delay is on the leader",
    _DELAYED,
    "the follower sleeps in its replication handler",
    "sleep on the leader, before each send",
)
WAITS_FOR_ALL = Defect(
    "waits for all",
    "a write does not wait for the last follower",
    _AS_SOON,
    "the handler gathers all sends, or leaves a `with` block that joins its thread pool",
    "respond at the last confirmation that the quorum needs, and let the other sends finish in the background",
)
WAITS_FOR_TOO_MANY = Defect(
    "waits for too many",
    "the quorum is enough",
    _AS_SOON,
    "the count of confirmations must exceed the quorum, where it should reach it",
    "respond when the confirmations equal the quorum",
)
WAITS_FOR_FIXED = Defect(
    "waits for fixed followers",
    "any followers can make the quorum",
    _AS_SOON,
    "the handler waits for the followers in the order of its list, not for the fastest",
    "count confirmations as they arrive, from any follower",
)
DEAD_FOLLOWER = Defect(
    "a dead follower fails writes",
    "writes survive dead followers",
    _AS_SOON,
    "a failed send counts as one of the awaited responses, or its exception ends the wait",
    "count only confirmations, and fail a write only when the quorum can no longer be reached",
)
LEADER_COUNTED = Defect(
    "leader counted",
    "only followers count as confirmations",
    _NOT_BEFORE,
    "the leader counts itself as a confirmation",
    "begin the count at 0: the quorum is a number of followers",
)
QUORUM_IGNORED = Defect(
    "quorum ignored",
    "the quorum follows its variable",
    _VARIABLE,
    "the code reads another variable, or has the quorum as a constant",
    "take the quorum from the variable that the compose file sets",
)
SUCCESS_WITHOUT_QUORUM = Defect(
    "success without quorum",
    "success needs the quorum",
    _NOT_BEFORE,
    "the response does not depend on the number of confirmations, or failed sends count as confirmations",
    "wait for the quorum, and respond with an error such as 503 when it is missed",
)
FAILURE_IN_BODY = Defect(
    "failure only in the body",
    "a failed write has an error status",
    "",
    "the handler returns its error without a status, so clients take it for success",
    "respond with an error status such as 503 when the quorum is missed",
)
SHARED_CONTAINER = Defect(
    "followers share a container",
    "each follower has its own container",
    _SEPARATE,
    "one service starts several followers, so none can fail alone",
    "give each follower a service of its own",
)
VERSIONS_RESTART = Defect(
    "versions restart",
    "overwrites survive a restart of the leader",
    "",
    "the leader's version counter lives in memory, so after a restart followers take new writes for old ones",
    "store the counter, or put the leader's start time in front of each version",
)
FAILED_WRITE_VISIBLE = Defect(
    "failed write is visible",
    "a failed write cannot be read",
    "",
    "the leader stores a write before it has the quorum",
    "the exercise allows it: say so in your report, or expose a write only once it is confirmed",
)

DEFECTS = {defect.name: defect for defect in tuple(globals().values()) if isinstance(defect, Defect)}
"""All defects by name, in the order of reports."""
