"""Telling a node that heals its damaged files after a start from one that needs an operator."""

from collections.abc import Mapping
from typing import Any

from retinue.plumbing.clock import now_s

NO_SOURCE_S = 4.0
"""How long a node may lack a source. Members that have just started need this long to call it, and to elect."""


def blocking_damage(status: Mapping[str, Any]) -> Mapping[str, Any] | None:
    """The `damage` of a status, if the node could not load its store."""
    damage = status.get("damage")
    return damage if damage and damage["state"] == "waiting" else None


class HealingDeadline:
    """The end of the wait for damaged nodes. It is renewed for as long as one of them may heal."""

    def __init__(self) -> None:
        self.renew()

    def renew(self) -> None:
        """Note that a source may be about to appear."""
        self._at_s = now_s() + NO_SOURCE_S

    def has_passed(self, damage: Mapping[str, Any]) -> bool:
        """Whether a node that reports this needs an operator."""
        if damage["obstacle"] is None:
            self.renew()
        return damage["obstacle"] not in (None, "no_source") or now_s() >= self._at_s
