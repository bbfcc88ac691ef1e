"""Reconfiguration: changing the write quorum, the roster (`member_changes.py`), and which disk votes for a member.

A configuration is a log entry. So a take-over recovers a pending one like any write, and requires the largest `P` that
may be in force. The leader enforces the largest `W` until the entry is trusted:

* raising the quorum: first enforce the larger `W`, also for earlier versions, then publish the smaller `P`;
* lowering it: first publish the larger `P`, then enforce the smaller `W`.

One change is in flight at a time. A new write quorum in the settings is such a change too (`apply_setting`). Until the
leader enforces it, writes are refused, so that none is acknowledged with fewer replicas than the operator configured.

A replaced disk
---------------
A follower on a new disk is a *learner*: it replicates but has no vote. Once it holds everything that was in the log
when it promised, the leader admits it by an entry that names its node id. Until that entry is trusted, neither the old
disk nor the new one counts.

Too many replaced disks
-----------------------
Such an entry needs `k` voters itself. If fewer are left, no learner could ever be admitted, so an operator must declare
the old disks lost (`accept_loss`). The leader then writes one entry that names the node ids of all connected followers.
They count as soon as the *surviving voters* hold everything up to that entry: from then on, every take-over that
includes a surviving voter knows that the old disks do not count. Old disks could still elect a leader among themselves,
if enough of them came back in a partition without a surviving voter.

The simulator's mutants override `force_admit` and `survivors_hold_log`, to show that the tests notice when a rule is
missing.
"""

from typing import TYPE_CHECKING

import msgspec

from retinue.core.entries import Configuration, Entry, Kind
from retinue.core.events import ConfigureRequested, MetadataRequested, Outcome, Reason, Result
from retinue.core.log import decode_configuration
from retinue.core.member_changes import MemberChanges
from retinue.core.progress import Progress

if TYPE_CHECKING:
    from retinue.core.leader import Leadership


# Timeout of the configuration change after an accepted loss, in retransmit intervals.
FORCE_ADMIT_ROUNDS = 3


class Transition(msgspec.Struct):
    """A configuration change in flight."""

    configuration: Configuration
    call_id: int | None
    deadline: float
    cover: int = 0
    """The version up to which enough followers must hold the log before this change gets its entry.

    Only then may the entry publish a smaller `P`.
    """
    version: int = 0
    """The version of this change's configuration entry; 0 until one is assigned."""
    from_settings: bool = False
    """The change applies the write quorum of the settings, and no client has requested it."""


class Reconfiguration:
    """The configuration changes of one leadership."""

    member_changes_class = MemberChanges

    def __init__(self, leadership: Leadership, merged: list[Entry]) -> None:
        self.leadership = leadership
        self.change: Transition | None = None
        """The configuration change in flight, if any."""
        self.pending = {entry.version: decode_configuration(entry) for entry in merged if entry.kind == Kind.CONFIG}
        """The configurations above the trusted prefix, by version."""
        self.quorum = 0
        """The write quorum that the leader currently enforces."""
        self.quorums: dict[frozenset[str], int] = {}
        """The write quorum among the followers of each roster that may be in force; `quorum` is the largest."""
        self.is_joint = False
        """Whether several rosters may be in force."""
        self.followers: list[Progress] = []
        """The followers in any roster that may be in force."""
        self.members = self.member_changes_class(self)
        self._reconsider()

    @property
    def trusted(self) -> Configuration:
        """The configuration at the trusted prefix."""
        configuration = self.leadership.log.configuration
        assert configuration is not None, "a node without a configuration cannot have been sealed"
        return configuration

    def _reconsider(self) -> None:
        """Recompute the write quorum to enforce, and the followers that count towards it.

        The quorum is the largest of the trusted configuration, the pending ones, and the change in flight.
        """
        in_flight = [] if self.change is None else [self.change.configuration]
        configurations, progress = [self.trusted, *self.pending.values(), *in_flight], self.leadership.progress
        self.quorums = {}
        for each in self.enforced(configurations):
            followers = self.followers_in(each)
            self.quorums[followers] = max(self.quorums.get(followers, 0), each.write_quorum)
        self.leadership.lease.reconsider([(self.followers_in(each), each.write_quorum) for each in configurations])
        self.quorum, self.is_joint = max(self.quorums.values()), len(self.quorums) > 1
        names = self.leadership.replica.membership.others_in(configurations)
        self.followers = [progress.get(name) or progress.setdefault(name, Progress(name)) for name in names]
        for name, follower in progress.items():
            follower.is_member = name in names

    def enforced(self, configurations: list[Configuration]) -> list[Configuration]:
        """Select from the configurations that may be in force those whose write quorum a commit needs: all of them.

        It is a method so that a mutant can override it.
        """
        return configurations

    def followers_in(self, configuration: Configuration) -> frozenset[str]:
        """The other members of a configuration."""
        return frozenset(self.leadership.replica.membership.others_in([configuration]))

    # --- the write quorum ---

    def configure(self, request: ConfigureRequested) -> None:
        """Change the write quorum. Unless it is refused, the request overrides that of the settings."""
        leadership, trusted, change = self.leadership, self.trusted, self.change
        if change and change.from_settings and not change.version and request.write_quorum == trusted.write_quorum:
            self.change = None
            self._reconsider()
            leadership.recount()
        required = max(self.quorum, request.write_quorum)
        if request.write_quorum != trusted.write_quorum and self._able() < required:
            # The entry could not commit, and would block all later changes.
            leadership.reply(request.call_id, leadership.refusal(Reason.NO_QUORUM, required))
        elif not leadership.recovered or self.change is not None or self.members.joining is not None:
            reason = Reason.BUSY if leadership.recovered else Reason.RECOVERING
            leadership.reply(request.call_id, leadership.refusal(reason, self.quorum))
        elif request.write_quorum == trusted.write_quorum:
            leadership.replica.wanted_quorum = None
            self.report(request.call_id, leadership.log.configuration_version)
        else:
            leadership.replica.wanted_quorum = None
            self._begin(self._transition_to(request.write_quorum, request.call_id, request.deadline))

    def _transition_to(self, write_quorum: int, call_id: int | None, deadline: float) -> Transition:
        cover = self.leadership.log.last if write_quorum > self.trusted.write_quorum else 0
        return Transition(self.trusted.changed(write_quorum=write_quorum), call_id, deadline, cover)

    def apply_setting(self) -> None:
        """If the settings ask for a new write quorum, begin the configuration change to it, once that can commit.

        Only followers that have promised count: another may be a learner, whose admission the change would block.
        """
        leadership, replica = self.leadership, self.leadership.replica
        wanted = replica.wanted_quorum
        if wanted is None or not leadership.recovered or self.change is not None or self.members.joining is not None:
            return
        voters = sum(progress.reachable and progress.promised for progress in self.followers)
        # A follower's settings do not know the number of nodes, and no node's settings know a roster.
        if wanted == self.quorum or wanted >= replica.nodes or self.trusted.roster:
            replica.wanted_quorum = None
        elif voters >= max(self.quorum, wanted):
            change = self._transition_to(wanted, None, float("inf"))
            change.from_settings = True
            self._begin(change)

    def set_metadata(self, request: MetadataRequested) -> None:
        """Replace the metadata, unless it has changed since the request read it."""
        leadership = self.leadership
        if not leadership.recovered:
            reason = Reason.RECOVERING
        elif self._able() < self.quorum:
            reason = Reason.NO_QUORUM
        elif self.change is not None or request.before != self.trusted.metadata:
            reason = Reason.BUSY
        else:
            for name in request.locations.keys() & leadership.progress.keys() - self.members.replacing.keys():
                leadership.progress[name].new_location = None  # An added member keeps the one at which it joined.
            roster = {name: request.locations.get(name, each) for name, each in self.trusted.roster.items()}
            self.propose(self.trusted.changed(metadata=request.after, roster=roster), request.call_id, request.deadline)
            return
        leadership.reply(request.call_id, leadership.refusal(reason, self.quorum))

    def _able(self) -> int:
        """How many followers could acknowledge a configuration now."""
        leadership = self.leadership
        learners = len(leadership.reach.learners) if leadership.needs_every_follower else 0
        return leadership.reachable + learners

    def report(self, call_id: int, version: int) -> None:
        """Reply that a change is in force."""
        leadership = self.leadership
        acks = len(leadership.holders(version)) if version else 0
        done = Result(Outcome.COMMITTED, Reason.OK, version, leadership.epoch, acks, self.quorum)
        leadership.reply(call_id, done)

    # --- one change at a time ---

    def propose(self, configuration: Configuration, call_id: int | None, deadline: float, cover: int = 0) -> None:
        """Begin the change to this configuration. No other configuration change may be in flight."""
        self._begin(Transition(configuration, call_id, deadline, cover))

    def _begin(self, change: Transition) -> None:
        assert self.change is None, "one change is in flight at a time"
        self.change = change
        self._reconsider()
        self.advance()

    def advance(self) -> None:
        """Admit the learners that have caught up, and put the change in flight into the log once that is safe."""
        leadership = self.leadership
        # Learners first, because the change in flight may need the acknowledgement of one.
        for progress in self.admitted():
            leadership.admit(progress)
            leadership.commit_ready(leadership.pending.all())
        change = self.change
        if change is None:
            self._admit_first()
            if self.change is None and self.members.is_busy:
                self.members.advance()
        elif not change.version and self._covered(change) and self.members.reaches_added(change.configuration):
            assert self.quorum >= change.configuration.write_quorum, "a quorum is enforced before it is published"
            value = msgspec.json.encode(change.configuration)
            change.version = leadership.log.last + 1
            self.pending[change.version] = change.configuration
            leadership.append(Entry(change.version, leadership.epoch, Kind.CONFIG, "", value))

    def _covered(self, change: Transition) -> bool:
        holders = sum(
            progress.voter and not progress.diverged and progress.contiguous >= change.cover
            for progress in map(self.leadership.progress.__getitem__, self.followers_in(change.configuration))
        )
        return change.cover == 0 or holders >= change.configuration.write_quorum

    def in_force(self, entry: Entry) -> None:
        """Apply a configuration entry that has become trusted."""
        del self.pending[entry.version]
        done = None
        if self.change is not None and self.change.version == entry.version:
            done, self.change = self.change, None
        was_joint = self.is_joint
        self._reconsider()
        if done is not None and done.call_id is not None:
            if was_joint and not self.members.is_propagated():
                self.members.propagating = done.call_id, done.deadline
            else:
                self.report(done.call_id, entry.version)

    def give_up(self) -> bool:
        """Time out the request for the configuration change in flight, if its deadline has passed.

        Returns whether the change itself is abandoned. That happens only if its entry has no version yet.
        """
        change = self.change
        replica = self.leadership.replica
        if change is None or change.call_id is None or change.deadline > replica.long_steps.due_ms(replica.now):
            return False
        self._release_waiter(change, Reason.TIMEOUT)
        if change.version:
            return False
        self.change = None
        self._reconsider()
        return True

    def _release_waiter(self, change: Transition, reason: Reason) -> None:
        if change.call_id is not None:
            leadership = self.leadership
            outcome = Outcome.UNKNOWN if change.version else Outcome.NOT_WRITTEN
            leadership.reply(change.call_id, Result(outcome, reason, change.version, leadership.epoch, 0, self.quorum))
            change.call_id = None

    def end(self, reason: Reason) -> None:
        """Report an unknown outcome at the end of the leadership: the next leader may or may not recover the change."""
        self.members.end(reason)
        if self.change is not None and self.change.call_id is not None:
            leadership = self.leadership
            leadership.reply(self.change.call_id, Result(Outcome.UNKNOWN, reason, epoch=leadership.epoch))

    # --- who may vote ---

    def known_as(self, name: str, node_id: str) -> bool:
        """Whether the configuration gives the member's vote to the data directory with this node id.

        The configuration in force and all that may follow it must agree, as for the votes of a take-over.
        """
        first, *later = self._configurations()
        known = first.members.get(name) or self.leadership.replica.first_node_ids.get(name)
        return known in (None, node_id) and all(each.members.get(name, node_id) == node_id for each in later)

    def _configurations(self) -> list[Configuration]:
        """The trusted configuration and the pending ones, any of which may come into force.

        A configuration that accepts a loss voids all earlier ones, once its surviving voters hold its entry.
        """
        found = [self.trusted]
        for version, configuration in self.pending.items():
            if configuration.surviving_voters and self.survivors_hold_log(version, configuration):
                found = []
            found.append(configuration)
        return found

    def survivors_hold_log(self, version: int, configuration: Configuration) -> bool:
        """Whether the surviving voters of an accepted loss all hold the log up to `version`, the entry that accepts it.

        From then on, none of them elects a lost node.
        """
        leadership = self.leadership
        followers = [
            leadership.progress[name] for name in configuration.surviving_voters if name in leadership.progress
        ]
        return all(
            follower.node_id == configuration.members[follower.name]
            and follower.contiguous >= version
            and not follower.diverged
            for follower in followers
        )

    def admitted(self) -> list[Progress]:
        """The learners that may become voters now: they have caught up, and a configuration names their disk.

        That is the configuration in force or, for an added member, the first one whose roster has it.
        """
        found = [*self._configurations(), *([] if self.change is None else [self.change.configuration])]
        is_added = self.leadership.replica.membership.is_added
        return [
            each
            for each in self._caught_up()
            if found[0].members.get(each.name) == each.node_id or is_added(found, each.name, each.node_id)
            if self.known_as(each.name, each.node_id)
        ]

    def _caught_up(self) -> list[Progress]:
        return [progress for progress in self.followers if progress.has_caught_up]

    def _admit_first(self) -> None:
        """Propose the entry that gives a vote to the first learner that has caught up, if that entry can commit.

        The entry is a configuration that names the learner's node id.
        """
        learners = self._caught_up()
        if learners and self.leadership.recovered and self._able() >= self.quorum:
            admitting = self.trusted.changed(members=self.trusted.members | {learners[0].name: learners[0].node_id})
            self.propose(self.members.with_locations(admitting), None, float("inf"))

    def force_admit(self, call_id: int) -> None:
        """Make all connected followers voters, to complete a promotion in which the operator has accepted a loss."""
        self.admit_connected(call_id)

    def admit_connected(self, call_id: int | None) -> None:
        """Make all connected followers voters, after an operator has declared the other data directories lost.

        This replaces any other change in flight, which may be waiting for the acknowledgement of a lost node.
        """
        replica, followers = self.leadership.replica, self.followers
        if self.change is not None:
            self._release_waiter(self.change, Reason.BUSY)
            self.change = None
        latest = [self.trusted, *self.pending.values()][-1]
        connected = {progress.name: progress.node_id for progress in followers if progress.is_active}
        surviving_voters = (
            replica.name,
            *(progress.name for progress in followers if progress.is_active and progress.voter),
        )
        members = latest.members | connected | {replica.name: replica.node_id}
        deadline = replica.now + FORCE_ADMIT_ROUNDS * replica.retransmit_ms
        admitting = latest.changed(members=members, surviving_voters=surviving_voters)
        self.propose(self.members.with_locations(admitting), call_id, deadline)
