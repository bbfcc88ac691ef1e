"""Membership: who belongs to the cluster, as far as one node knows. `member_changes.py` has the leader's part.

A cluster begins with its *founders*. From the first change on, each configuration has a *roster* of the members. A
member's name contains its number, which is never used again: so a name below `next_number` that the roster lacks was
removed for good.

The simulator's mutants override methods of `Membership`, to show that the tests notice when a rule is missing.
"""

from collections.abc import Collection, Iterable, Sequence
from typing import TYPE_CHECKING

from retinue.core.entries import Configuration, Location
from retinue.core.quorum import is_member_name, number_of

if TYPE_CHECKING:
    from retinue.core.replica import Replica


def lacks(configuration: Configuration, name: str) -> bool:
    """Whether a configuration shows that this member was removed."""
    return is_member_name(name) and number_of(name) < configuration.next_number and name not in configuration.roster


class Membership:
    """One node's view of the members."""

    def __init__(self, replica: Replica) -> None:
        self.replica = replica

    def names_in(self, configuration: Configuration) -> Collection[str]:
        """The members of a configuration."""
        return configuration.roster or self.replica.members

    @property
    def names(self) -> Collection[str]:
        """The members of the trusted configuration."""
        return self.names_in(self.replica.trusted_configuration)

    @property
    def is_member(self) -> bool:
        """Whether this node is a member of the trusted configuration."""
        return self.replica.name in self.names

    def known_configurations(self) -> list[Configuration]:
        """The trusted configuration, and those that this node holds above it."""
        above = self.replica.log.configurations_above
        return [self.replica.trusted_configuration, *(above[version] for version in sorted(above))]

    def others_in(self, configurations: Iterable[Configuration]) -> list[str]:
        """The other members of any of these configurations, by number."""
        names = {name for each in configurations for name in self.names_in(each)}
        return sorted(names - {self.replica.name}, key=number_of)

    def is_added(self, configurations: Sequence[Configuration], name: str, node_id: str) -> bool:
        """Whether `name` is no founder, and was added to the cluster with the disk `node_id`.

        The first of `configurations` whose roster has the name decides. Such a disk votes even before it knows that.
        """
        first = next((each for each in configurations if name in each.roster), None)
        return name not in self.replica.members and first is not None and first.members.get(name) == node_id

    def is_removed(self, name: str) -> bool:
        """Whether the trusted configuration shows that this member was removed."""
        return lacks(self.replica.trusted_configuration, name)

    def listens_to(self, sender: str) -> bool:
        """Whether this node handles the messages of `sender`, which is not a founder.

        An added member may lead before this node has heard of it.
        """
        return bool(self.replica.members) and is_member_name(sender)

    def save_roster(self, saved_version: int) -> None:
        """Save a roster in the event that makes it trusted, because the leader relies on this node's report of that."""
        log = self.replica.log
        if log.configuration_version > saved_version and self.replica.trusted_configuration.roster:
            self.replica.save_state()

    @property
    def next_name(self) -> str:
        """The name that a new member gets."""
        return f"follower{self.replica.trusted_configuration.next_number or self.replica.nodes}"

    def for_blank_nodes(self) -> Configuration | None:
        """The roster and write quorum that a seal carries, so that a blank node learns who the members are.

        It is `None` if the members are still the founders. Without it, a founder that starts late would apply the
        present write quorum to the founders.
        """
        trusted = self.replica.trusted_configuration
        if not trusted.roster:
            return None
        return Configuration(trusted.write_quorum, roster=trusted.roster, next_number=trusted.next_number)

    def peers(self) -> dict[str, Location | None]:
        """The nodes that this node dials as a leader or candidate, each with its location.

        The location of a founder is `None` as long as the cluster has no roster.
        """
        leadership, takeover = self.replica.leadership, self.replica.takeover
        configurations = self.known_configurations()
        if takeover is not None and takeover.promises:
            configurations += takeover.configurations()
        locations = {name: location for each in configurations for name, location in each.roster.items()}
        if leadership is None:
            return {name: locations.get(name) for name in self.others_in(configurations)}
        return {name: each.new_location or locations.get(name) for name, each in leadership.progress.items()}
