"""The wait for a node with damaged files: whether it is healing by itself, or needs an operator."""

from collections.abc import Mapping
from typing import Any

from retinue.plumbing.clock import now_s

NO_SOURCE_S = 4.0
"""How long a damaged node may lack a member to heal from. New processes need this long to call it, and to elect."""


def blocking_damage(status: Mapping[str, Any]) -> Mapping[str, Any] | None:
    """The `damage` of a status, if the node could not load its store."""
    damage = status.get("damage")
    return damage if damage and damage["state"] == "waiting" else None


class HealingDeadline:
    """The deadline for nodes with damaged files to heal. It is renewed for as long as one of them may still heal."""

    def __init__(self) -> None:
        self.renew()

    def renew(self) -> None:
        """Restart the wait, because a member to heal from may be about to appear."""
        self._at_s = now_s() + NO_SOURCE_S

    def has_passed(self, damage: Mapping[str, Any]) -> bool:
        """Whether a node whose status has this `damage` needs an operator."""
        if damage["obstacle"] is None:
            self.renew()
        return damage["obstacle"] not in (None, "no_source") or now_s() >= self._at_s
