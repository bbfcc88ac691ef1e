"""The target interface between an experiment and the cluster that it measures.

An experiment sees only a `Target`. Three parts are optional, and `None` if a cluster lacks them: `settings`, `network`
and `faults`. An experiment checks for the parts that it needs.

An experiment runs in an event loop, reads the time from `Target.now_ms` and waits with `asyncio.sleep`. On a simulated
target both are virtual, so the same code takes seconds instead of minutes.
"""

import math
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple, Protocol

import msgspec

from retinue.client.exchange import Response
from retinue.cluster.local.faults import Action
from retinue.core.events import Outcome
from retinue.errors import EXIT_USAGE, RetinueError
from retinue.lab.histories.replicas import Cell
from retinue.lab.options import Delivery, NetworkConditions
from retinue.plumbing.polling import Polls

if TYPE_CHECKING:
    from retinue.client.redis_connection import RedisConnection


class Unsuitable(RetinueError):
    """The target cannot do what an experiment needs."""

    status = 400
    title = "Not possible here"
    exit_code = EXIT_USAGE


class Acknowledgement(NamedTuple):
    """A follower that acknowledged a write before the response, and how many ms after the version was assigned."""

    node: str
    ms: float


class Written(msgspec.Struct, frozen=True, kw_only=True):
    """The result of a put or delete, with times on the target's clock. `None`, 0 and "" mean not reported."""

    outcome: Outcome
    """The outcome: never `ACCEPTED`, and `NOT_WRITTEN` only if the write certainly had no effect."""
    begun_ms: float
    ended_ms: float
    version: int = 0
    absent: bool = False
    """Whether a delete found no key, which counts as committed."""
    acked_by: tuple[Acknowledgement, ...] = ()
    """The followers' acknowledgements, in order of arrival."""
    delays_ms: Mapping[str, float] | None = None
    """The simulated delay drawn for each follower."""
    session: str = ""
    """The session token that a later read must send to be sure to see this write."""
    detail: str = ""
    """The error message of a failure."""
    status: int = 0
    """The HTTP status of the response."""
    response: Response | None = None
    """The response itself, from a server other than retinue."""

    @property
    def latency_ms(self) -> float:
        """The latency that the client observed."""
        return self.ended_ms - self.begun_ms


class Seen(msgspec.Struct, frozen=True, kw_only=True):
    """The result of a read."""

    begun_ms: float
    ended_ms: float
    responded: bool
    """Whether the read succeeded."""
    cell: Cell | None = None
    """The value and version that were read; `None` for an absent key."""
    session: str = ""
    """The session token with which later reads see at least this, if the target has sessions."""
    detail: str = ""
    status: int = 0
    """The HTTP status of a failure."""


class QuorumControl(Protocol):
    """`Target.settings`: changes the target's write quorum."""

    async def set_quorum(self, quorum: int) -> None:
        """From now on, acknowledge a write once `quorum` followers have it."""


class DelayControl(Protocol):
    """`Target.network`: changes the simulated network."""

    async def simulate(self, conditions: NetworkConditions) -> None:
        """Simulate this network from now on."""


class FaultControl(Protocol):
    """`Target.faults`: injects and heals faults."""

    async def do(self, action: Action, node: str) -> None:
        """Perform any action but `WIPE` on a node. A started node may not serve yet when this returns."""

    def is_running(self, node: str) -> bool:
        """Whether the node's process exists, even if paused."""


class Target(ABC):
    """A cluster as its clients see it.

    `write` and `read` never raise: failures are in the result. The other methods raise a `RetinueError`: `ClusterError`
    if the cluster is unreachable, `Unsuitable` for what it does not support.
    """

    description: str
    """One line for the report, such as "6 local processes, in memory"."""
    nodes: tuple[str, ...]
    """The names of all nodes; `leader` returns the one that leads."""
    quorums: Sequence[int]
    """The write quorums that a write can request now; empty if the only one is unknown."""
    conditions: NetworkConditions | None = None
    """The current simulated network; `None` if the target does not report it."""
    memory: bool | None = None
    """Whether the leader keeps everything in memory; `None` if the target does not report it."""
    virtual = False
    """Whether the target runs on virtual time."""
    deletes = False
    """Whether the target can delete keys."""
    key_prefix = ""
    """The prefix that every key of a run must have, so that the target can delete those keys at the end."""
    sessions = False
    """Whether reads honour session tokens."""
    idempotent = False
    """Whether a write that is retried with the same `request_id` takes effect only once."""
    hides_undecided = False
    """Whether a read at a follower returns a write only after the follower has learned that the write is committed."""
    unreadable = ""
    """Why some nodes cannot be read, if that is known beforehand."""
    settings: QuorumControl | None = None
    """Changes the write quorum, if this client may."""
    network: DelayControl | None = None
    """Changes the simulated network, if there is one and this client may."""
    faults: FaultControl | None = None
    """Injects faults, in a cluster that was started for the experiment."""
    redis: Callable[[], Awaitable[RedisConnection]] | None = None
    """Opens a connection to the leader's RESP server, if it has one."""

    @property
    def delivery(self) -> Delivery:
        """The delivery order of the links, according to `conditions`."""
        return Delivery.under(self.conditions)

    @property
    def chunks(self) -> int | None:
        """How many chunks of data the delay proxies of another engine have forwarded to one replica so far.

        `None` without proxies. Several writes may share a chunk, so the delay of in-order links depends on the chunk
        rate, not the write rate.
        """
        return None

    @abstractmethod
    def now_ms(self) -> float:
        """The current time on the target's clock, which all results use."""

    def polls(self, interval_s: float, timeout_ms: float = math.inf) -> Polls:
        """The turns of a loop that polls, with a timeout on the target's clock."""
        return Polls(interval_s, timeout_ms / 1000, now_s=lambda: self.now_ms() / 1000)

    @abstractmethod
    async def leader(self) -> str | None:
        """The current leader; `None` if no node claims to lead."""

    @abstractmethod
    async def write(
        self,
        key: str,
        value: str | None,
        quorum: int | None = None,
        timeout_ms: float | None = None,
        request_id: str = "",
    ) -> Written:
        """Put a value, or delete the key (`None`), and wait for `quorum` followers; `None` is the current quorum."""

    @abstractmethod
    async def read(self, node: str, key: str, *, session: str = "", level: str = "") -> Seen:
        """Read at one node. With `session`, the node first waits until it has the token's write.

        `level`: `committed` or `strong`, if the target has read levels; empty for the node's default.
        """

    @abstractmethod
    async def dump(self, node: str) -> dict[str, Cell]:
        """All keys of one node."""
