"""What `retinue doctor` reads from a node."""

from typing import Any

from msgspec import Struct

from retinue.plumbing.status import Probe, RefusedPeer, Status


class NodeReport(Struct, frozen=True):
    """One node's responses to `GET /status`, `/config` and `/links`."""

    url: str
    status: Status
    settings: dict[str, Any]
    probes: list[Probe]
    asked_ms: float
    responded_ms: float
    """The node read its clock between `asked_ms` and this time, both by the local clock."""
    refused: list[RefusedPeer] = []

    @property
    def is_waiting(self) -> bool:
        """Whether damage has left the node without data, so that its status says nothing of the data or the leader."""
        damage = self.status.damage
        return damage is not None and (damage.state == "waiting" or not self.status.cluster_id)


class Failure(Struct, frozen=True):
    """An address that gave no report."""

    url: str
    reason: str
    cure: str = ""
    """What to do about this failure; empty if the node is down or silent."""
    is_silent: bool = False
    is_damaged: bool = False
    """Whether the node cannot check the token because its store is damaged."""
    is_too_old: bool = False
    """Whether the node's release is so old that nodes of this release refuse its links."""


class Machine(Struct, frozen=True):
    """What this machine knows of its own node, from the home, the process and the network interfaces."""

    label: str
    url: str
    """The URL at which this machine reaches the node."""
    listed_url: str
    """The URL at which other machines reach the node."""
    is_running: bool
    is_joining: bool
    lost_address: str
    """The node's address, if the machine no longer has it."""
    home_option: str = ""
    """The `--home` option that a command on this machine needs to find the home; empty if it needs none."""
