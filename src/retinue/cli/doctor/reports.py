"""What `retinue doctor` reads from a node. Fields that an earlier release lacks have defaults."""

from __future__ import annotations

from typing import Any

from msgspec import Struct


class Member(Struct, frozen=True):
    """A member, as a node lists it."""

    name: str
    url: str
    label: str = ""


class Link(Struct, frozen=True):
    """The leader's link to a follower."""

    refused: str = ""
    unreachable: str = ""


class Follower(Struct, frozen=True):
    """A follower, as the leader sees it."""

    name: str
    state: str
    lag_versions: int
    lag_ms: float | None = None
    link: Link | None = None


class Tolerance(Struct, frozen=True):
    """The failures that the cluster survives."""

    warning: str | None = None


class Status(Struct, frozen=True):
    """The body of `GET /status`."""

    node: str
    cluster_id: str
    node_type: str
    leader: str | None
    epoch: int
    trusted: int
    voter: bool
    quarantined: bool
    disk_low: bool
    write_quorum: int
    takeover_quorum: int
    members: list[Member]
    followers: list[Follower]
    without_vote: list[str]
    no_leader: str | None
    why_not_serving: str | None
    last_version: int = 0
    writable: bool = False
    shut_out: str | None = None
    rotation: str | None = None
    caught_up: bool = True
    removed: bool = False
    failures_survivable: Tolerance | None = None
    data_bytes: int = 0
    max_data_bytes: int = 0
    disk_free_bytes: int | None = None
    release: str | None = None
    peer_protocol: int | None = None
    time_ms: float | None = None
    certificate_expiry_s: float | None = None

    @property
    def is_shut_out(self) -> bool:
        """Whether the node knows that it is no member. An earlier release reports only its removal."""
        return bool(self.shut_out or self.removed)

    @property
    def own_url(self) -> str:
        """The URL that the node advertises; empty if it is not among its members."""
        return next((member.url for member in self.members if member.name == self.node), "")

    @property
    def own_label(self) -> str:
        """The operator's name for the node, or else the cluster's."""
        return next((member.label for member in self.members if member.name == self.node), "") or self.node

    @property
    def release_name(self) -> str:
        """The release, for a sentence."""
        return f"release {self.release}" if self.release else "an earlier release"


class Probe(Struct, frozen=True):
    """An item of `GET /links`."""

    name: str
    peer_address: str
    problem: str


class Links(Struct, frozen=True):
    """The body of `GET /links`."""

    links: list[Probe]


class Report(Struct, frozen=True):
    """What one node says of itself."""

    url: str
    status: Status
    settings: dict[str, Any]
    probes: list[Probe]
    asked_ms: float
    responded_ms: float
    """The node read its clock between `asked_ms` and this time, both by the local clock."""


class Failure(Struct, frozen=True):
    """An address that gave no report."""

    url: str
    reason: str
    cure: str = ""
    """Empty if the node is down or silent."""
    is_silent: bool = False


class Machine(Struct, frozen=True):
    """What this machine's home tells of its node."""

    label: str
    url: str
    """Where this machine reaches the node."""
    listed_url: str
    """Where others do."""
    is_running: bool
    is_joining: bool
    lost_address: str
    """The node's address, if the machine no longer has it."""
    home_option: str = ""
    """What a command on this machine needs to find the home."""
