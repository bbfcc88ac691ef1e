"""What `GET /events` tells: one shape per event, which nodes, the dashboard and the page share.

docs/http.md describes them for readers. Moments (`t`, `since`) are in ms since 1970, durations in ms. The fields that
a node cannot know have a default, and `retinue dashboard` fills them in.
"""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec
from msgspec import UNSET, Meta, UnsetType

from retinue.links.network import LinkPatch

CELLS = 128
"""How many keys the picture of the data has."""

Cell = Annotated[int, Meta(ge=0, lt=CELLS)]
Shade = Annotated[int, Meta(ge=0, le=3)]
Count = Annotated[int, Meta(ge=0)]
Duration = Annotated[float, Meta(ge=0)]
Bits = Annotated[str, Meta(pattern=f"^[0-9a-f]{{{CELLS // 4}}}$", description="One bit a key, the first one on top.")]
Shades = Annotated[str, Meta(pattern=f"^[0-3]{{{CELLS}}}$", description="One digit a key.")]
Ability = Literal["config", "write", "processes", "load", "promote"]
State = Literal["up", "paused", "cut", "down", "starting", "quarantined"]


class MemberAddress(msgspec.Struct):
    """A node, and where it is reached."""

    name: str
    url: str


class HelloEvent(msgspec.Struct, tag_field="event", tag="hello"):
    """The first event of a stream. `url` is the leader's, `page` that of the server which tells this.

    `can`: what this client may do here. `behind`: how far the page must stay behind, so that it has what it shows.
    """

    t: float
    source: Literal["cluster", "simulation"]
    url: str
    page: str
    members: list[MemberAddress]
    can: list[Ability]
    behind: Duration = 90


class Rules(msgspec.Struct):
    """The write quorum, and the network that the leader simulates; `links` has those with conditions of their own."""

    write_quorum: Count
    min_delay_ms: Duration
    max_delay_ms: Duration
    delay_distribution: str
    links: dict[str, LinkPatch]


class NodeState(msgspec.Struct):
    """A node as the leader sees it: `paused` does not answer. `counts`: it can acknowledge writes now."""

    name: str
    state: State
    counts: bool
    pid: int | None = None


class Tally(msgspec.Struct):
    """What clients were told, in writes. `unknown_saved`: how many of the unknown ones turned out to be committed."""

    acknowledged: Count = 0
    refused: Count = 0
    unknown: Count = 0
    unknown_saved: Count = 0
    lost: Count = 0


class Latencies(msgspec.Struct):
    """How long clients have waited for writes that were acknowledged: how many, and a uniform sample of them."""

    count: Count
    ms: Annotated[list[Duration], Meta(max_length=100)]


class TickEvent(msgspec.Struct, tag_field="event", tag="tick"):
    """The whole cluster at one moment. `took` has what was answered since the last one, if it was sent after `since`.

    `holds`: which keys a follower has as new as the leader; `pending`: which are not committed in their newest version.
    """

    t: float
    leader: str
    epoch: Count
    config: Rules
    nodes: list[NodeState]
    tally: Tally
    took: Latencies
    since: float
    keys: Shades
    holds: dict[str, Bits]
    pending: Bits
    lost: Bits | UnsetType = UNSET
    load: Duration | None = None


class WriteEvent(msgspec.Struct, tag_field="event", tag="write"):
    """One write, from the moment `t` at which it got its version `v` and was sent to the followers.

    It is told when it is sent, when its client is answered, and when all followers that it was sent to have it. `cell`:
    the place of its key in `keys`, if it has one; `value`: its shade there. `k`: the write quorum. `drawn`: the
    simulated delays. `took`: until the answer.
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
    """Something has changed."""

    t: float
    text: str


LiveEvent = HelloEvent | TickEvent | WriteEvent | NoteEvent
