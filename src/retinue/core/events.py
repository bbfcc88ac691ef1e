"""In-process types: requests and results, the events that go into the core, and the effects that come out.

None of them is stored or sent to another node. The driver performs effects in order. All times are milliseconds on the
driver's monotonic clock.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping

import msgspec

from retinue.core.entries import (
    Change,
    Entry,
    HardState,
    Row,
    Slice,
)
from retinue.core.messages import (
    Append,
    Message,
    Snapshot,
)

# --- what clients ask, and what they are told ---


class Condition(msgspec.Struct, frozen=True):
    """A condition on the committed state of one key: its version, that it is absent, or that it is present.

    `versions` names several of which one must be the key's; with none named the condition never holds.
    """

    version: int | None = None
    versions: tuple[int, ...] | None = None
    absent: bool = False
    present: bool = False


class Write(msgspec.Struct, frozen=True):
    """A client's write. The driver finds the waiting client by `call_id`; `deadline` is in ms of the driver's clock.

    `acks` asks for that many follower acknowledgements instead of the write quorum (`None`).

    `reads` has the keys whose committed state the write was computed from, each with the version of the value found if
    that value has a TTL, else 0. A key with 0 that the write changes itself may be left out. See `CommitOrder`.
    """

    call_id: int
    change: Change
    deadline: float
    request_id: str = ""
    acks: int | None = None
    reads: Mapping[str, int] | None = None


class Reason(enum.Enum):
    """Why a request ended as it did."""

    OK = "ok"
    NOT_LEADER = "not_leader"
    RECOVERING = "recovering"
    NO_QUORUM = "no_quorum"
    OVERLOADED = "overloaded"
    DISK_LOW = "disk_low"
    CONDITION_FAILED = "condition_failed"
    NOT_FOUND = "not_found"
    REQUEST_ID_REUSED = "request_id_reused"
    EXPIRED = "expired"
    BUSY = "busy"
    TIMEOUT = "timeout"
    LEADERSHIP_LOST = "leadership_lost"
    TOO_FEW_NODES = "too_few_nodes"
    NOT_VOTER = "not_voter"
    NOT_FOLLOWER = "not_follower"
    BEYOND_WINDOW = "beyond_window"
    INTERNAL_ERROR = "internal_error"


class Outcome(enum.Enum):
    """`ACCEPTED`: enough acknowledgements for what the request asked, fewer than a commit needs."""

    COMMITTED = "committed"
    ACCEPTED = "accepted"
    NOT_WRITTEN = "not_written"
    UNKNOWN = "unknown"


class Reach(msgspec.Struct, frozen=True):
    """Which followers a leader can count on now, by name.

    `able` can acknowledge. `missing` cannot be reached, or are in quarantine. `learners` can be reached and have no
    vote yet, because their disks are new.
    """

    able: tuple[str, ...]
    missing: tuple[str, ...]
    learners: tuple[str, ...]


class Result(msgspec.Struct, frozen=True):
    """The answer to a write, a promotion or a change of configuration.

    `acked_by` has (node, ms from assignment to acknowledgement), in order of arrival. `current` is the version that a
    failed condition met. `replayed` marks the answer to a retry. `reach` comes with a refusal for lack of followers.
    For a promotion `required` and `acks` count nodes.
    """

    outcome: Outcome
    reason: Reason
    version: int = 0
    epoch: int = 0
    acks: int = 0
    required: int = 0
    acked_by: tuple[tuple[str, float], ...] = ()
    current: int = 0
    replayed: bool = False
    reach: Reach | None = None


class ReadResult(msgspec.Struct, frozen=True):
    """The answer to a read. `row` is `None` for an absent key.

    `session` is the session token (epoch, version) of this answer; `None` if it may show something uncommitted.
    """

    reason: Reason
    row: Row | None = None
    session: tuple[int, int] | None = None


# --- events ---


class Started(msgspec.Struct, frozen=True):
    """The node is up. `lead`: the settings call it the leader; `cluster_id`: the id to use if it founds a cluster.

    `write_quorum`: that of the settings, if it has changed since the last start.
    """

    lead: bool
    cluster_id: str
    write_quorum: int | None = None


class Joined(msgspec.Struct, frozen=True):
    """This node learned its name and the names of all members. Their order decides which epochs each one owns."""

    name: str
    members: tuple[str, ...]


class Proposed(msgspec.Struct, frozen=True):
    """Writes that waited together: they get their versions in one step."""

    writes: list[Write]


class Received(msgspec.Struct, frozen=True):
    """A message from `sender`."""

    sender: str
    message: Message


class LinkUp(msgspec.Struct, frozen=True):
    """The link that this node opened to `peer` works. The other fields are what the peer says of itself."""

    peer: str
    node_id: str
    cluster_id: str
    promised: int


class LinkDown(msgspec.Struct, frozen=True):
    """The link to `peer` is gone."""

    peer: str


class InboundLinkDown(msgspec.Struct, frozen=True):
    """The link that `peer` had opened to this node is closed. Only nodes that lead, or want to, open links."""

    peer: str


class LinkFull(msgspec.Struct, frozen=True):
    """`peer` does not read what it is sent; what was queued for it has been dropped."""

    peer: str


class RangeCut(msgspec.Struct, frozen=True):
    """The range for the follower `peer` ended at version `upto`: the rest was above the driver's byte limit."""

    peer: str
    upto: int


class SnapshotLeft(msgspec.Struct, frozen=True):
    """The link to `peer` has taken the snapshot of versions up to `trusted`, or the stream broke off (not `whole`)."""

    peer: str
    trusted: int
    whole: bool


class SnapshotArriving(msgspec.Struct, frozen=True):
    """Another part of a snapshot has come from `peer`; the whole of it will be one message."""

    peer: str


class Tick(msgspec.Struct, frozen=True):
    """Time has passed; deadlines and timers are due."""


class StrongRead(msgspec.Struct, frozen=True):
    """Read `key` as committed, once a round started after this event has confirmed the leadership."""

    call_id: int
    key: str
    deadline: float


class SessionRead(msgspec.Struct, frozen=True):
    """Read `key` once this node has all that a client with the token `epoch.version` can have seen.

    Epoch 0 means that the epoch is not known.
    """

    call_id: int
    key: str
    epoch: int
    version: int
    deadline: float


class PromoteRequested(msgspec.Struct, frozen=True):
    """Make this node the leader by the take-over procedure.

    With `accept_loss`, a person says that the nodes which do not answer by the deadline are gone for good. This node
    then leads with fewer promises than safe, and new disks get a vote without the consent of the old ones.
    """

    call_id: int
    accept_loss: bool
    deadline: float


class ConfigureRequested(msgspec.Struct, frozen=True):
    """Change the write quorum."""

    call_id: int
    write_quorum: int
    deadline: float


class Injected(msgspec.Struct, frozen=True):
    """An entry that a client has sent to a follower. It is provisional, because it came from no leader.

    Any leader's entry of the same version replaces it. It is never acknowledged, trusted, or proposed by a take-over.
    """

    call_id: int
    version: int
    change: Change


class DiskLow(msgspec.Struct, frozen=True):
    """The disk is nearly full, or no longer."""

    low: bool


class ForeignMembers(msgspec.Struct, frozen=True):
    """The members that have no link to this node at present because they belong to another cluster."""

    names: tuple[str, ...]


class Paced(msgspec.Struct, frozen=True):
    """How long to wait for an acknowledgement before sending again; it depends on the simulated delays."""

    retransmit_ms: float


Event = (
    Started
    | Joined
    | Proposed
    | Received
    | LinkUp
    | LinkDown
    | InboundLinkDown
    | LinkFull
    | RangeCut
    | SnapshotLeft
    | SnapshotArriving
    | Tick
    | StrongRead
    | SessionRead
    | PromoteRequested
    | ConfigureRequested
    | Injected
    | DiskLow
    | ForeignMembers
    | Paced
)


# --- effects: saves come first in every list, and nothing after them happens before they are durable ---


class SaveEntries(msgspec.Struct, frozen=True):
    """Write these entries (each replaces what its version had) and remove those versions."""

    entries: list[Entry]
    removed: list[int] = []


class SaveEpoch(msgspec.Struct, frozen=True):
    """Record that `epoch` owns versions from `start` on; an existing record stays."""

    epoch: int
    start: int


class SaveState(msgspec.Struct, frozen=True):
    """Write the hard state."""

    hard: HardState


class SaveSlice(msgspec.Struct, frozen=True):
    """Write the next slice of the state at `version`.

    With the last one the checkpoint is complete, and all slices before it may go.
    """

    version: int
    slice: Slice
    is_last: bool


class DropLog(msgspec.Struct, frozen=True):
    """Delete the log up to version `floor`: a complete checkpoint has what it did."""

    floor: int


class Install(msgspec.Struct, frozen=True):
    """Replace the log up to version `trusted`, and all slices, by these."""

    trusted: int
    slices: list[Slice]


class Send(msgspec.Struct, frozen=True):
    """Send without a simulated delay."""

    to: str
    message: Message


class Replicate(msgspec.Struct, frozen=True):
    """Send new entries to these followers; each entry gets its own simulated delay per follower.

    `to` may be empty. The delays are drawn even then, and count from now for followers that get the entries later.
    """

    to: list[str]
    message: Append


class SendRange(msgspec.Struct, frozen=True):
    """Read versions `after + 1` to `upto` from the store and send them to `to`; a simulated delay still applies.

    They go to a follower as an `Append`, to a candidate (`fetched`) as a `Fetched`. The driver may stop early at its
    byte limit. A candidate sees that from the answer; for a follower the driver reports it with a `RangeCut`.
    """

    to: str
    epoch: int
    start: int
    commit: int
    after: int
    upto: int
    fetched: bool = False


class SendSnapshot(msgspec.Struct, frozen=True):
    """Send `head` with the whole `state`, in slices. The driver says with one `SnapshotLeft` when it is done."""

    to: str
    head: Snapshot
    state: Slice


class Reply(msgspec.Struct, frozen=True):
    """Answer the request that waits under `call_id`."""

    call_id: int
    result: Result | ReadResult


class OpenLinks(msgspec.Struct, frozen=True):
    """Open (and keep open) a link to every other member."""


class CloseLinks(msgspec.Struct, frozen=True):
    """Close the links that this node opened: it no longer leads."""


Save = SaveEntries | SaveEpoch | SaveState | SaveSlice | DropLog | Install
Effect = (
    SaveEntries
    | SaveEpoch
    | SaveState
    | SaveSlice
    | DropLog
    | Install
    | Send
    | Replicate
    | SendRange
    | SendSnapshot
    | Reply
    | OpenLinks
    | CloseLinks
)
