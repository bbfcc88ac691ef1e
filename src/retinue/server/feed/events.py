"""Schemas of the events of `GET /events`, shared by nodes, the dashboard and the page.

Timestamps (`t`, `since`) are in ms since 1970, durations in ms. Fields that a node cannot
know have a default, and `retinue dashboard` fills them in. Class docstrings are published in `/openapi.json`, so they
describe the fields.
"""

from typing import Annotated, Literal

import msgspec
from msgspec import UNSET, Meta, UnsetType

from retinue.node.links.network import LinkPatch

CELLS = 128
"""The number of keys on the canvas."""

Cell = Annotated[int, Meta(ge=0, lt=CELLS)]
Shade = Annotated[int, Meta(ge=0, le=3)]
Count = Annotated[int, Meta(ge=0)]
Duration = Annotated[float, Meta(ge=0)]
Bits = Annotated[str, Meta(pattern=f"^[0-9a-f]{{{CELLS // 4}}}$", description="One bit per key, highest bit first.")]
Shades = Annotated[str, Meta(pattern=f"^[0-3]{{{CELLS}}}$", description="One digit per key.")]
Ability = Literal["config", "write", "processes", "load", "promote", "practice"]
State = Literal["up", "quarantined", "unreachable", "paused", "cut", "down", "starting", "unknown"]
Trouble = Literal["too_few_followers", "no_leader", "no_events"]


class MemberAddress(msgspec.Struct):
    """A node's name and URL."""

    name: str
    url: str


class HelloEvent(msgspec.Struct, tag_field="event", tag="hello"):
    """The first event of a stream.

    * `url`: the leader's URL.
    * `page`: the URL of the server that sends this stream.
    * `can`: the client's permissions.
    * `behind`: how far the page must lag, so that it has the events that it shows.
    """

    t: float
    source: Literal["cluster", "simulation"]
    url: str
    page: str
    members: list[MemberAddress]
    can: list[Ability]
    behind: Duration = 90


class Rules(msgspec.Struct):
    """The write quorum and the leader's simulated network. `links` has the per-link overrides."""

    write_quorum: Count
    min_delay_ms: Duration
    max_delay_ms: Duration
    delay_distribution: str
    links: dict[str, LinkPatch]


class NodeState(msgspec.Struct):
    """A node's state, and whether it `counts`, which means that it can acknowledge writes.

    A leader knows only whether a node is `up`, `quarantined` or `unreachable`. The dashboard may know why.
    """

    name: str
    state: State
    counts: bool
    pid: int | None = None


class Tally(msgspec.Struct):
    """Writes by the outcome that clients received. `unknown_saved` counts unknown ones that later committed."""

    acknowledged: Count = 0
    refused: Count = 0
    unknown: Count = 0
    unknown_saved: Count = 0
    lost: Count = 0


class Latencies(msgspec.Struct):
    """Latencies of acknowledged writes: their count, and a uniform sample."""

    count: Count
    ms: Annotated[list[Duration], Meta(max_length=100)]


class TickEvent(msgspec.Struct, tag_field="event", tag="tick"):
    """The state of the whole cluster at time `t`.

    * `trouble`: why no write can be saved, or `no_events` if the dashboard gets no events from the leader.
    * `took`: latencies since the previous tick, if that was sent after `since`.
    * `holds`: for each follower, the keys whose newest version it has acknowledged. A follower is left out if this
      leader knows nothing of its data.
    * `pending`: the keys whose newest version is not committed.

    Only a leader knows `since`, `keys`, `holds` and `pending`, so the dashboard's own ticks lack them.
    """

    t: float
    leader: str | None
    epoch: Count
    config: Rules
    nodes: list[NodeState]
    tally: Tally
    took: Latencies
    trouble: Trouble | None = None
    since: float | UnsetType = UNSET
    keys: Shades | UnsetType = UNSET
    holds: dict[str, Bits] | UnsetType = UNSET
    pending: Bits | UnsetType = UNSET
    lost: Bits | UnsetType = UNSET
    load: Duration | None = None


class WriteEvent(msgspec.Struct, tag_field="event", tag="write"):
    """A traced write, which got version `v` and was sent to the followers at time `t`.

    It is published when it is sent, when its client gets the response, and when all its recipients have acknowledged
    it.

    * `cell`: the index of its key in the tick's `keys`, if any.
    * `value`: its shade.
    * `k`: the write quorum.
    * `drawn`: the simulated delays.
    * `took`: the time until the response.
    """

    v: Count
    t: float
    key: str
    cell: Cell | None
    value: Shade
    k: Count
    drawn: dict[str, Duration]
    acked: dict[str, Duration]
    outcome: Literal["pending", "committed", "accepted", "unknown"] = "pending"
    took: Duration | None = None
    mine: bool = False


class NoteEvent(msgspec.Struct, tag_field="event", tag="note"):
    """A short note about a change of the config or of a node's state."""

    t: float
    text: str


LiveEvent = HelloEvent | TickEvent | WriteEvent | NoteEvent


def trouble_of_leader(nodes: list[NodeState], config: Rules) -> Trouble | None:
    """The `trouble` of a leader's tick with these nodes."""
    return "too_few_followers" if sum(node.counts for node in nodes) < config.write_quorum else None
