"""How messages address the operator: by the labels of the members, and with the commands that the setup has."""

from collections.abc import Callable, Iterable
from typing import NamedTuple

from retinue.core.quorum import MAX_MEMBERS, WIDE_EPOCHS


class Naming(NamedTuple):
    """How messages name members and commands. The defaults are for a cluster without labels and homes."""

    name: Callable[[str], str] = str
    """What to call a member: its label, if it has one."""
    is_in_home: bool = False
    """Whether `retinue init` or `join` has set up this node."""

    def names(self, members: Iterable[str], conjunction: str = "and") -> str:
        """Join members as `a, b and c`."""
        *others, last = map(self.name, members)
        return f"{', '.join(others)} {conjunction} {last}" if others else last


def epoch_note(epoch: int) -> str:
    """A sentence for the operator on why epochs jump to `WIDE_EPOCHS`, if `epoch` is the first after that; else ""."""
    if not WIDE_EPOCHS <= epoch < WIDE_EPOCHS + MAX_MEMBERS:
        return ""
    return f"Epochs jump to {WIDE_EPOCHS} when a member that joined later first leads; only their order matters."


UNLABELLED = Naming()

RECOVER = "run `retinue doctor`: it says whether the cluster needs `retinue recover`"
"""The advice for a cluster of homes whose majority is gone for good."""
