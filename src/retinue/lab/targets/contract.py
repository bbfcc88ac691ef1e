"""The contract between an experiment and the cluster that it measures.

An experiment sees nothing but a `Target`. Three parts are optional, and `None` where a cluster lacks them: `settings`,
`network` and `faults`. An experiment checks that the target has the parts that it needs.

An experiment runs in an event loop and takes the time from `Target.now_ms`; to wait it uses `asyncio.sleep`. On a
simulated target both are virtual, so the same code takes seconds there instead of minutes.
"""

from __future__ import annotations

import enum
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple, Protocol

import msgspec

from retinue.checking.replicas import Cell
from retinue.core.events import Outcome
from retinue.errors import EXIT_USAGE, RetinueError
from retinue.lab.options import Delivery, NetworkConditions

if TYPE_CHECKING:
    from retinue.lab.targets.redis import RedisConnection


class Unsuitable(RetinueError):
    """The target cannot do what an experiment needs."""

    status = 400
    title = "Not possible here"
    exit_code = EXIT_USAGE


class Acknowledgement(NamedTuple):
    """A follower that confirmed the write before it was answered, and how many ms after the version was assigned."""

    node: str
    ms: float


class Written(msgspec.Struct, frozen=True, kw_only=True):
    """The answer to a write (a put or a delete), with the times on the target's clock. `None`, 0 and "": not told.

    `outcome`: never `ACCEPTED`, and `NOT_WRITTEN` only if the write certainly had no effect.
    `absent`: there was no key to delete, which counts as committed.
    `acked_by`: in order of arrival. `delays_ms`: the simulated delay that was drawn for each follower.
    `session`: the token with which a read sees this write. `detail`: what a failure said, one sentence.
    `status`: the HTTP status of the response.
    """

    outcome: Outcome
    begun_ms: float
    ended_ms: float
    version: int = 0
    absent: bool = False
    acked_by: tuple[Acknowledgement, ...] = ()
    delays_ms: Mapping[str, float] | None = None
    session: str = ""
    detail: str = ""
    status: int = 0

    @property
    def latency_ms(self) -> float:
        """What the client waited."""
        return self.ended_ms - self.begun_ms


class Seen(msgspec.Struct, frozen=True, kw_only=True):
    """The answer to a read. `cell` is `None` for an absent key; `answered` is false when the node gave no answer.

    `session`: the token with which later reads see at least this, where the target has sessions.
    `status`: the HTTP status of a failure.
    """

    begun_ms: float
    ended_ms: float
    answered: bool
    cell: Cell | None = None
    session: str = ""
    detail: str = ""
    status: int = 0


class Action(enum.Enum):
    """What can be done to a node. Each value is the word for it in tables and pictures.

    `KILL` ends the process at once, `START` starts it again on its data. `PAUSE` stops the process without ending it,
    `RESUME` lets it go on. `CUT_OFF` lets nothing pass between the node and all others, `HEAL` ends that. `PROMOTE`
    makes the node the leader.
    """

    KILL = "kill"
    START = "start"
    PAUSE = "pause"
    RESUME = "resume"
    CUT_OFF = "cut off"
    HEAL = "heal"
    PROMOTE = "promote"


class QuorumControl(Protocol):
    """The part `settings`: the target's own write quorum can be changed."""

    async def set_quorum(self, quorum: int) -> None:
        """From now on, answer a write when `quorum` followers have it."""


class DelayControl(Protocol):
    """The part `network`: the simulated network can be changed."""

    async def simulate(self, conditions: NetworkConditions) -> None:
        """Simulate this network from now on."""


class FaultControl(Protocol):
    """The part `faults`: nodes can be broken and mended."""

    @property
    def actions(self) -> frozenset[Action]:
        """The actions that the target has."""

    async def do(self, action: Action, node: str) -> None:
        """Do this to a node. A started node may not serve yet when this returns."""


class Target(ABC):
    """A cluster as its clients see it.

    `write` and `read` never raise: what goes wrong is in the answer. The others raise a `RetinueError` with one
    sentence: `ClusterError` when the cluster cannot be reached (any more), `Unsuitable` for what it cannot do.

    What it is:

    * `description`: one line for the report, such as "6 local processes, in memory".
    * `nodes`: the names of all nodes. `leader` tells which of them leads.
    * `quorums`: the write quorums that a write can ask for now; empty where the only one is not known.
    * `conditions`: the simulated network in force; `None` where the target cannot tell.
    * `virtual`: time is virtual. `deletes`: keys can be deleted. `sessions`: reads heed a session token.
    * `idempotent`: a write that is sent again under its `request_id` takes effect only once.
    * `hides_undecided`: a follower shows a write only when it has heard that the write is committed.

    The optional parts:

    * `settings` changes the write quorum, if this client may.
    * `network` changes the simulated network, if there is one and this client may.
    * `faults` breaks nodes, in a cluster that was started for the experiment.
    * `redis` opens a connection to the leader's Redis-protocol door, if it has one.
    """

    description: str
    nodes: tuple[str, ...]
    quorums: Sequence[int]
    conditions: NetworkConditions | None = None
    virtual = False
    deletes = False
    sessions = False
    idempotent = False
    hides_undecided = False
    settings: QuorumControl | None = None
    network: DelayControl | None = None
    faults: FaultControl | None = None
    redis: Callable[[], Awaitable[RedisConnection]] | None = None

    @property
    def delivery(self) -> Delivery:
        """How the links deliver, as far as `conditions` tell."""
        return Delivery.under(self.conditions)

    @property
    def pieces(self) -> int | None:
        """What the proxies of a foreign engine have passed on to one replica so far; `None` without such proxies.

        Several writes may share a piece, so the delay of links in order depends on the pieces a second, not the writes.
        """
        return None

    @abstractmethod
    def now_ms(self) -> float:
        """The clock of all answers."""

    @abstractmethod
    async def leader(self) -> str | None:
        """The node that leads now; `None` when no node says so."""

    @abstractmethod
    async def write(
        self,
        key: str,
        value: str | None,
        quorum: int | None = None,
        timeout_ms: float | None = None,
        request_id: str = "",
    ) -> Written:
        """Put a value, or delete the key (`None`), and wait for `quorum` followers; `None`: the quorum in force."""

    @abstractmethod
    async def read(self, node: str, key: str, *, session: str = "", level: str = "") -> Seen:
        """Read at one node: what it has, or (with `session`) what it has once it knows the token's write.

        `level`: `committed` or `strong`, where the target has levels; empty is the node's own choice.
        """

    @abstractmethod
    async def dump(self, node: str) -> dict[str, Cell]:
        """Everything one node has."""
