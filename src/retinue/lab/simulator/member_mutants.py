"""Mutants of member changes: one or more for each rule in docs/internals/members.md. See `mutants.py`.

Seeds catch few of them. tests/core/test_members.py has a schedule for each.
"""

from collections.abc import Collection, Mapping

from retinue.core.entries import Configuration
from retinue.core.leader import Leadership
from retinue.core.member_changes import MemberChanges, Newcomer
from retinue.core.membership import Membership
from retinue.core.messages import Promise
from retinue.core.quorum import next_epoch
from retinue.core.reconfiguration import Reconfiguration
from retinue.core.takeover import Takeover
from retinue.lab.simulator.member_faults import draw_members
from retinue.lab.simulator.mutant_registry import mutant


class _CommitsByOneRoster(Reconfiguration):
    index = 0

    def enforced(self, configurations: list[Configuration]) -> list[Configuration]:
        chosen = self.followers_in(configurations[self.index])
        return [each for each in configurations if self.followers_in(each) == chosen]

    def _reconsider(self) -> None:
        super()._reconsider()
        self.is_joint = len(self.followers) > len(next(iter(self.quorums)))  # So that only its members count.


@mutant("a commit needs the write quorum of the new roster", draw_members)
class _CommitsByOldRoster(_CommitsByOneRoster):
    index = 0


@mutant("a commit needs the write quorum of the old roster", draw_members)
class _CommitsByNewRoster(_CommitsByOneRoster):
    index = -1


@mutant("only its own members count for the write quorum of a roster", draw_members)
class _OutsidersAcknowledge(Leadership):
    def is_quorum(self, names: Collection[str]) -> bool:
        return len(names) >= self.quorum


@mutant("a take-over needs the promises of the new roster", draw_members)
class _PromisesOfOldRoster(Takeover):
    def has_promises(self, names: set[str], configurations: list[Configuration]) -> bool:
        return super().has_promises(names, [each for each in configurations if each.roster == configurations[0].roster])


@mutant("a take-over needs the promises of the old roster", draw_members)
class _PromisesOfNewRoster(Takeover):
    def has_promises(self, names: set[str], configurations: list[Configuration]) -> bool:
        return super().has_promises(names, configurations[-1:])


@mutant("a take-over goes by the rosters in the promises", draw_members)
class _PromisesByOwnRoster(Takeover):
    def has_promises(self, names: set[str], configurations: list[Configuration]) -> bool:
        return super().has_promises(names, self.replica.membership.known_configurations())


@mutant("only its own members count for the promises of a roster", draw_members)
class _OutsidersPromise(Takeover):
    def has_promises(self, names: set[str], configurations: list[Configuration]) -> bool:
        return all(len(names) >= self.replica.promises_needed(each) for each in configurations)


@mutant("the write quorum of a new roster holds all earlier versions first", draw_members)
class _RosterWithoutCover(MemberChanges):
    def cover(self) -> int:
        return 0


@mutant("a new member catches up before its entry is proposed", draw_members)
class _AddsBeforeCopy(MemberChanges):
    def has_caught_up(self, newcomer: Newcomer) -> bool:
        return True


@mutant("a new member is still there when its entry gets a version", draw_members)
class _AddsLostNode(MemberChanges):
    def reaches_added(self, configuration: Configuration) -> bool:
        return True


@mutant("an added member votes before it knows of its entry", draw_members)
class _NewcomerMustKnow(Takeover):
    def _added(self, voters: Mapping[str, Promise]) -> dict[str, Promise]:
        return {}


@mutant("a node follows a leader that it has not heard of", draw_members)
class _UnknownLeaderIgnored(Membership):
    def listens_to(self, sender: str) -> bool:
        return sender in self.peers()


@mutant("a leader is in every roster that may be in force", draw_members)
class _LeavingMemberLeads(Takeover):
    def is_member(self, configurations: list[Configuration]) -> bool:
        return True


@mutant("a change is reported when the write quorum trusts it", draw_members)
class _ReportedAtCommit(MemberChanges):
    def is_propagated(self) -> bool:
        return True


@mutant("a roster is saved in the event that trusts it", draw_members)
class _RosterSavedLazily(Membership):
    def save_roster(self, saved_version: int) -> None:
        pass


@mutant("a removed member cannot depose the leader", draw_members)
class _RemovedMemberIsHeard(Membership):
    def is_removed(self, name: str) -> bool:
        return False


@mutant("a seal tells a blank node the roster", draw_members)
class _SealWithoutRoster(Membership):
    def for_blank_nodes(self) -> Configuration | None:
        return None


@mutant("an added member owns epochs that no founder owns", draw_members)
class _NewcomerSharesEpochs(Takeover):
    def next_epoch(self, seen: int) -> int:
        return next_epoch(seen, self.replica.index % self.replica.nodes, self.replica.nodes)


@mutant("the entry that admits a replacement carries its location", draw_members)
class _ReplacementKeepsLocation(MemberChanges):
    def with_locations(self, configuration: Configuration) -> Configuration:
        return configuration
